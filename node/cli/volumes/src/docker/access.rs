//! Decides whether a volume is single or shared, and changes that.
//!
//! The marks decide. A volume without one, such as a directory that somebody has made, is shared if several
//! workers already use it, and otherwise single.
//!
//! Invariant: a decision only adds marks, and ends no mount.

use anyhow::{bail, ensure};
use quorumfs_api::access::TokenView;
use quorumfs_api_client::unless;
use quorumfs_runtime::this_machine::host_name;

use super::single::{MOVED, NO_SPACE, Volume};
use crate::csi::drafts::Drafts;
use crate::request::Access;

/// The workers that have created or mounted a volume.
enum Users {
    Nobody,
    /// One worker, which has this token.
    One(Box<TokenView>),
    Several,
}

impl Users {
    /// Returns the access that an unmarked volume with these users gets.
    fn access(&self) -> Access {
        match self {
            Users::Nobody | Users::One(_) => Access::Single,
            Users::Several => Access::Shared,
        }
    }
}

impl Volume<'_> {
    fn users(&self) -> anyhow::Result<Users> {
        let all = self.cluster.tokens()?.into_iter().map(|(token, _)| token);
        let mut tokens = all.filter(|token| self.is_shared_token(token));
        let Some(first) = tokens.next() else {
            return Ok(Users::Nobody);
        };
        if tokens.any(|token| token.machine() != first.machine()) {
            return Ok(Users::Several);
        }
        Ok(Users::One(Box::new(first)))
    }

    /// Returns the access that the volume has, or would get from [`Volume::decide`].
    pub fn access(&self) -> anyhow::Result<Access> {
        match self.marks().read()? {
            Some(access) => Ok(access),
            None => Ok(self.users()?.access()),
        }
    }

    /// Returns the access, and marks the volume if there is space. The caller has the volume's turn.
    pub fn decide(&self, drafts: &Drafts) -> anyhow::Result<Access> {
        let marks = self.marks();
        if let Some(access) = marks.read()? {
            unless(NO_SPACE, marks.add(access))?;
            return Ok(access);
        }
        let users = self.users()?;
        if let Users::One(user) = &users {
            self.make_holder(user, drafts)?;
        }
        unless(NO_SPACE, marks.add(users.access()))?;
        // Another worker may have decided meanwhile.
        Ok(marks.read()?.unwrap_or(users.access()))
    }

    /// Makes the only `user` of an unmarked volume its holder, because it may have a mount. No other worker
    /// may do that for it, because the hold would then seem to be left over.
    fn make_holder(&self, user: &TokenView, drafts: &Drafts) -> anyhow::Result<()> {
        if user.machine() != host_name()? {
            let refusal = self.refusal(user);
            bail!("{refusal}. If that worker runs no container with the volume, restart its plugin");
        }
        if !self.is_held_here()? {
            self.take(drafts)?;
        }
        Ok(())
    }

    /// Fails if the volume has become single. A shared mount calls this once it has its token, and
    /// [`Volume::change`] lists the tokens after marking, so one of the two notices the other.
    pub fn require_not_single(&self) -> anyhow::Result<()> {
        ensure!(
            self.marks().read()? != Some(Access::Single),
            "{MOVED}, since a moment ago; start again"
        );
        Ok(())
    }

    /// Changes the access. The holder, if any, keeps its mount.
    pub fn change(&self, access: Access) -> anyhow::Result<()> {
        if access == Access::Shared {
            return self.marks().replace(access);
        }
        let holder = self.holding().holder()?;
        if let Some(token) = self.shared_mount_except(holder.as_deref())? {
            bail!(
                "the volume is in use on {}; stop its containers there first",
                token.machine()
            );
        }
        self.marks().replace(access)?;
        // A worker that is cut off may still have a mount.
        self.end_shared_mounts(|worker| holder.as_deref() != Some(worker))
    }
}
