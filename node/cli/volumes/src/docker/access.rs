//! Records whether a volume is single or shared, and decides that for one without a mark.
//!
//! An empty directory marks a volume's inode, and outlasts a rename. A single volume also has one for its
//! name, which outlasts a restore. Each mount repairs the other. A shared volume has none, because the next
//! directory with its name may be a database.
//!
//! Invariants: a single mark overrides a shared one, as it does for the workers of 0.5.0, which know only the
//! former. A decision only adds marks, and ends no mount.

use anyhow::{bail, ensure};
use itertools::Itertools as _;
use quorumfs_api::access::TokenView;
use quorumfs_api::machines::named_after;
use quorumfs_api_client::files::ATTACHMENTS;
use quorumfs_api_client::unless;
use quorumfs_runtime::this_machine::host_name;

use super::single::{MOVED, NO_SPACE, Volume};
use crate::csi::drafts::Drafts;
use crate::request::Access;

impl Volume<'_> {
    pub fn inode_mark(&self, access: Access) -> String {
        format!("{ATTACHMENTS}/.{access}-{}", self.id.key())
    }

    /// Returns the marks of `access`, if the directory is or will be at `path`.
    fn marks(&self, path: &str, access: Access) -> Vec<String> {
        let (parent, name) = path.rsplit_once('/').unwrap_or_default();
        let mut marks = vec![self.inode_mark(access)];
        marks.extend((access == Access::Single).then(|| format!("{parent}/.single/{name}")));
        marks
    }

    pub fn marked(&self) -> anyhow::Result<Option<Access>> {
        for access in [Access::Single, Access::Shared] {
            for mark in self.marks(&self.path, access) {
                if self.cluster.exists(&mark)? {
                    return Ok(Some(access));
                }
            }
        }
        Ok(None)
    }

    /// Adds the marks that are missing.
    pub fn mark(&self, path: &str, access: Access) -> anyhow::Result<()> {
        for mark in self.marks(path, access) {
            if !self.cluster.exists(&mark)? {
                self.cluster.make_directories(&mark)?;
            }
        }
        Ok(())
    }

    /// Adds the marks of `access`, and removes the others.
    pub fn replace_marks(&self, path: &str, access: Access) -> anyhow::Result<()> {
        self.mark(path, access)?;
        let other = match access {
            Access::Single => Access::Shared,
            Access::Shared => Access::Single,
        };
        let marks = self.marks(path, other);
        marks.iter().try_for_each(|mark| self.cluster.remove_tree(mark))
    }

    /// Returns a token of each worker that has created or mounted the volume.
    fn users(&self) -> anyhow::Result<Vec<TokenView>> {
        let tokens = self.cluster.tokens()?.into_iter().map(|(token, _)| token);
        let tokens = tokens.filter(|token| self.is_shared_token(token));
        Ok(tokens.unique_by(|token| token.name.clone()).collect())
    }

    /// Returns the access that the volume has, or would get from [`Volume::decide`].
    pub fn access(&self) -> anyhow::Result<Access> {
        match self.marked()? {
            Some(access) => Ok(access),
            None => Ok(access_for(&self.users()?)),
        }
    }

    /// Returns the access, and marks the volume if there is space. The caller has the volume's turn.
    ///
    /// The only user of an unmarked volume may have a mount, so it becomes the holder. No other worker can
    /// decide for it: a plugin of 0.5.0 would then end that mount.
    pub fn decide(&self, drafts: &Drafts) -> anyhow::Result<Access> {
        if let Some(access) = self.marked()? {
            return unless(NO_SPACE, self.mark(&self.path, access)).map(|_| access);
        }
        let users = self.users()?;
        if let [user] = &users[..] {
            if named_after(&user.name) != host_name()? {
                let refusal = self.refusal(user);
                bail!("{refusal}. If that worker runs no container with the volume, upgrade it");
            } else if !self.is_held_here()? {
                self.take(drafts)?;
            }
        }
        unless(NO_SPACE, self.mark(&self.path, access_for(&users)))?;
        // Another worker may have decided meanwhile.
        Ok(self.marked()?.unwrap_or(access_for(&users)))
    }

    /// Fails if the volume has become single. A shared mount calls this once it has its token, and
    /// [`Volume::change`] lists the tokens after marking, so one of the two notices the other.
    pub fn require_not_single(&self) -> anyhow::Result<()> {
        ensure!(
            self.marked()? != Some(Access::Single),
            "{MOVED}, since a moment ago; start again"
        );
        Ok(())
    }

    /// Changes the access. The holder, if any, keeps its mount.
    pub fn change(&self, access: Access) -> anyhow::Result<()> {
        if access == Access::Shared {
            return self.replace_marks(&self.path, access);
        }
        let holder = self.holder()?;
        let is_other = |worker: &str| holder.as_deref() != Some(worker);
        for (token, is_used) in self.cluster.tokens()? {
            let worker = named_after(&token.name);
            if is_used && self.is_shared_token(&token) && is_other(worker) {
                bail!("the volume is in use on {worker}; stop its containers there first");
            }
        }
        self.replace_marks(&self.path, access)?;
        // A worker that is cut off may still have a mount.
        self.end_shared_mounts(is_other)
    }
}

fn access_for(users: &[TokenView]) -> Access {
    if users.len() > 1 {
        Access::Shared
    } else {
        Access::Single
    }
}
