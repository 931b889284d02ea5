//! Keeps a user's mount token within that user's access, as the browser is.
//!
//! Invariant: these limits follow from the user's record at the time of each request, so a newer token sees
//! the same past as an older one. Other mount tokens have none of them.

use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{FsError, level};

use super::TokenId;
use crate::fault::{Failure, StorageFault};
use crate::people::records::Holding;
use crate::view::View;

impl View {
    /// Whether `snapshot` was taken before the user of `token` got the folder that it mounts.
    pub(super) fn predates_access(&self, token: TokenId, snapshot: &Snapshot) -> Result<bool, StorageFault> {
        let holder = self.summary.people.holder(token);
        let Some((_, user, Holding::Mount(group))) =
            holder.filter(|_| self.feature_level() >= level::LAPTOPS)
        else {
            return Ok(false);
        };
        let since = match group {
            Some(group) => user.groups.get(group).and_then(|membership| membership.since),
            None => user.home.since,
        };
        // A membership from before the upgrade has no start of its own.
        let account = self.credential(user.account)?;
        let start = since
            .zip(account)
            .map(|(since, account)| since.max(account.created));
        Ok(start.is_none_or(|start| snapshot.time < start))
    }

    /// Fails if `token` is for a part of a team's folder that has left that folder. A token follows its
    /// directory, which a colleague may have moved into a home.
    pub(crate) fn require_part_in_place(&self, token: TokenId) -> Result<(), Failure> {
        let people = &self.summary.people;
        let (Some((_, user, Holding::Mount(Some(name)))), Some(mount)) =
            (people.holder(token), self.mount_token(token))
        else {
            return Ok(());
        };
        let (Some(membership), Some(group)) = (user.groups.get(name), people.groups.get(name)) else {
            return Ok(());
        };
        let root = mount.scope.root;
        let whole = group.directory.as_ref().and_then(|folder| folder.anchor.inode());
        // Without an anchor, the team's folder is unknown. A mount of all of it costs no reads.
        if membership.part.is_none() && whole.is_none_or(|whole| whole == root) {
            return Ok(());
        }
        let is_in_place = match self.locate_membership(group, membership)? {
            Some(reach) => {
                reach.inode == root
                    || self
                        .directory_path(root, &mount.directory)?
                        .is_none_or(|path| path.starts_with(&reach.path))
            }
            None => false,
        };
        if !is_in_place {
            return Err(FsError::AccessDenied.into());
        }
        Ok(())
    }
}
