//! Moves and renames as the snapshots see them: the versions that a file has under earlier names, and the
//! record of a move that was carried out by copying.
//!
//! Invariant: a version under another path is shown only if the request could read it by that path.

use quorumfs_proto::fate::{WITHDRAWALS_MAX, Withdrawal};
use quorumfs_proto::permissions::READ;
use quorumfs_proto::snapshot::{FormerVersion, Version};
use quorumfs_proto::{FileKind, FsError, Name, Operation, Query};

use super::{Access, if_visible};
use crate::files::error::CallError;

impl Access {
    /// Records that each original has moved to its copy, so that its earlier versions follow the permissions
    /// and the place of that copy. Call it once the copies have their names, and before the originals are
    /// removed. The top of a tree stands for all that is removed with it.
    pub(crate) async fn withdraw(&self, moved: &[Withdrawal]) -> Result<(), CallError> {
        for some in moved.chunks(WITHDRAWALS_MAX) {
            let recorded = self.apply_unchecked(vec![Operation::Withdraw(some.to_vec())]);
            if_upgraded(recorded.await)?;
        }
        Ok(())
    }

    /// Like [`Access::versions`], but where a snapshot lacks the path of a file, it has the version that the
    /// file had under an earlier name.
    pub(crate) async fn history(&self, path: &[Name], depth: usize) -> Result<Vec<Version>, CallError> {
        let mut versions = self.versions(path, depth).await?;
        let mut former = self.former_versions(path, depth, &versions).await?;
        for version in versions.iter_mut().filter(|version| version.found.is_none()) {
            let same = former
                .iter_mut()
                .find(|former| former.version.snapshot.id == version.snapshot.id);
            version.found = same.and_then(|former| former.version.found.take());
        }
        Ok(versions)
    }

    /// Returns the versions under earlier names that fill the gaps in `versions`, which are those of `path`.
    pub(crate) async fn former_versions(
        &self,
        path: &[Name],
        depth: usize,
        versions: &[Version],
    ) -> Result<Vec<FormerVersion>, CallError> {
        let mut found = versions.iter().map(|version| version.found.as_ref());
        let newest = found.clone().flatten().next();
        if newest.is_some_and(|newest| newest.kind == FileKind::Directory) || found.all(|one| one.is_some()) {
            return Ok(Vec::new());
        }
        // The result would tell which file has a name that the request cannot look up.
        if newest.is_none() && if_visible(self.resolve(path).await)?.is_none() {
            return Ok(Vec::new());
        }
        let rights = &self.caller.rights;
        let depth = depth.max(rights.top_depth(path).min(path.len()));
        let all = if_upgraded(self.ask(Query::renamed(path.to_vec(), depth as u16)).await)?;
        let mut readable = Vec::new();
        for former in all.unwrap_or_default() {
            let is_within_reach = former.path.starts_with(&rights.home)
                && rights.top_depth(&former.path) <= former.version.depth.into();
            if is_within_reach
                && let Some(found) = if_visible(self.resolve(&former.version.path(&former.path)).await)?
                && former.version.found.as_ref().map(|then| then.inode) == Some(found.inode)
                && self.may(&found, READ).await?
            {
                readable.push(former);
            }
        }
        Ok(readable)
    }
}

/// Converts the error of a cluster that does not have places yet into `None`.
fn if_upgraded<T>(result: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match result {
        Err(CallError::Rejected(FsError::NotSupported)) => Ok(None),
        result => result.map(Some),
    }
}
