//! Decides what WebDAV locks mean for a restore: they stop everybody but an administrator.
//!
//! Invariant: an administrator's restore ends only the locks on what it may change, and only once nothing
//! else can refuse it.

use quorumfs_api::snapshots::EndedLock;
use quorumfs_proto::path_lock::{LockedPath, PathLockAction, PathUse};
use quorumfs_proto::{FileKind, Name, Operation};

use crate::dav::{describe_lock_conflict, lock_holder, locks_around};
use crate::files::access::{Access, fs_result, if_present};
use crate::files::conditional::unlocked;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::display_names;
use crate::files::pairs::is_unchanged;

/// Fails with the file and the holder of a lock that forbids the replacement of `to`.
pub(super) async fn require_none(access: &Access, to: &[Name]) -> Result<(), ApiError> {
    let condition = unlocked(to.to_vec(), PathUse::Replaces);
    match access.apply(vec![condition]).await.map_err(ApiError::from) {
        Err(error) if error.code == ErrorCode::Locked => {
            Err(describe_lock_conflict(access, &[to.to_vec()], error).await)
        }
        applied => applied.map(drop),
    }
}

/// The locks that an administrator's restore overrides.
#[derive(Default)]
pub(crate) struct Overridden(Vec<LockedPath>);

impl Overridden {
    /// Finds the locks at and below `to`, except on the files that are the same below `source`.
    pub(super) async fn of(access: &Access, source: &[Name], to: &[Name]) -> Result<Overridden, ApiError> {
        let mut locks = Vec::new();
        for locked in locks_around(access, to).await? {
            let Some(below) = locked.path.strip_prefix(to) else {
                continue;
            };
            let then = fs_result(access.resolve(&[source, below].concat()).await)?.ok();
            let now = fs_result(access.resolve(&locked.path).await)?.ok();
            if !then.is_some_and(|then| then.kind != FileKind::Directory && is_unchanged(&then, now.as_ref()))
            {
                locks.push(locked);
            }
        }
        Ok(Overridden(locks))
    }

    /// Finds the locks at and below `to` that cover one of `files`.
    pub(crate) async fn on(
        access: &Access,
        to: &[Name],
        files: &[Vec<Name>],
    ) -> Result<Overridden, ApiError> {
        let mut locks = locks_around(access, to).await?;
        locks.retain(|LockedPath { path, lock }| {
            let covers = |file: &Vec<Name>| file == path || (lock.covers_below && file.starts_with(path));
            path.starts_with(to) && files.iter().any(covers)
        });
        Ok(Overridden(locks))
    }

    /// Ends the locks, so that their holders cannot save over the restored files with them.
    pub(crate) async fn end(&self, access: &Access) -> Result<(), ApiError> {
        for LockedPath { path, lock } in &self.0 {
            let release = Operation::LockPath {
                path: path.clone(),
                action: PathLockAction::Release { token: lock.token },
            };
            if_present(access.apply(vec![release]).await)?;
        }
        Ok(())
    }

    pub(crate) fn describe(&self, access: &Access) -> Vec<EndedLock> {
        Vec::from_iter(self.0.iter().map(|locked| EndedLock {
            path: display_names(&locked.path),
            holder: lock_holder(access, &locked.lock),
        }))
    }
}
