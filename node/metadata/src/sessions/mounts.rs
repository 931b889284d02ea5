//! The records of mounts that have lost a session without being unmounted, and may therefore return unless
//! they are fenced.
//!
//! A record outlives the mount's sessions, so that a machine can be fenced after any absence. There are none
//! below [`level::FAILOVER`], and none for mounts that predate [`MountId`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::{FsError, MountId, SessionClient, SessionId, level};

pub use super::absent::AbsentMount;
use crate::fault::{Failure, StorageFault};
use crate::machines::tables::MachineFences;
use crate::store::overlay::KeyRange;
use crate::tables::{LockSessions, Rows as _, Sessions, rows_of_meta};
use crate::view::View;

rows_of_meta! {
    /// A row stays when its mount returns, because the earlier sessions still name that mount.
    AbsentMounts(b"absent_mount", MountId, AbsentMount),
    /// The session that has resumed a session. The row is removed when the earlier one is forgotten.
    Successors(b"successor", SessionId, SessionId),
}

/// The successor of the sessions of a fenced machine.
pub(crate) const FENCED: SessionId = SessionId(0);

impl View {
    /// Returns the mounts that have no live session, including fenced ones.
    pub fn absent_mounts(&self) -> Result<Vec<AbsentMount>, Failure> {
        let mut mounts = BTreeMap::from_iter(self.mount_records()?);
        for session in self.living_sessions() {
            if let Some(id) = self.identity_of(session)? {
                mounts.remove(&id);
            }
        }
        Ok(mounts.into_values().collect())
    }

    /// Returns at most `max` ended sessions whose mounts may still come for their locks and results. The last
    /// session of every mount has priority over the earlier ones, and then the most recent absence.
    ///
    /// A mount with a live session counts too, because it opens that before it asks for either.
    pub fn awaited_sessions(&self, max: usize) -> Result<BTreeSet<SessionId>, Failure> {
        let mut ranked = Vec::new();
        for (session, record) in self.sessions()? {
            let Some(ended) = record.ended else { continue };
            let rank = if let Some(id) = record.client.identity {
                let mount = self
                    .get::<AbsentMounts>(&id)?
                    .filter(|mount| mount.fenced.is_none());
                // Only the record of a resumed session can stop a copy of its mount.
                let is_resumed = self
                    .get::<Successors>(&session)?
                    .is_some_and(|next| next != FENCED);
                let own = mount.and_then(|mount| mount.sessions().position(|own| own == session));
                own.or(is_resumed.then_some(usize::MAX))
            } else {
                // Only its locks show that an older mount may return.
                let locked = self.collect_keys::<LockSessions>(KeyRange::prefix(&session), 1)?;
                (!locked.is_empty()).then_some(0)
            };
            ranked.extend(rank.map(|rank| (rank, Reverse(ended), session)));
        }
        ranked.sort_unstable();
        Ok(ranked
            .into_iter()
            .take(max)
            .map(|(.., session)| session)
            .collect())
    }

    /// Returns the mount that has or had `session`.
    ///
    /// # Errors
    /// [`FsError::NotSupported`] if the session has no identity, and [`FsError::NotFound`] if it is unknown.
    pub fn mount_of(&self, session: SessionId) -> Result<MountId, Failure> {
        if self.contains::<Sessions>(&session)? {
            return Ok(self.identity_of(session)?.ok_or(FsError::NotSupported)?);
        }
        let mut mounts = self.mount_records()?.into_iter();
        let found = mounts.find(|(_, mount)| mount.sessions().any(|own| own == session));
        Ok(found.ok_or(FsError::NotFound)?.0)
    }

    /// Returns the live sessions of a mount. It has several after a restart, until the older ones expire.
    pub fn sessions_of(&self, id: MountId) -> Result<Vec<SessionId>, Failure> {
        let mut sessions = Vec::new();
        for session in self.living_sessions() {
            if self.identity_of(session)? == Some(id) {
                sessions.push(session);
            }
        }
        Ok(sessions)
    }

    /// Whether `client` is a fenced mount, or runs on a fenced machine.
    pub(crate) fn is_fenced(&self, client: &SessionClient) -> Result<bool, StorageFault> {
        let origin = client
            .origin
            .filter(|_| self.summary.feature_level >= level::MACHINES);
        let start = origin.map(|origin| origin.start);
        for id in client.identity.into_iter().chain(start) {
            if self
                .get::<AbsentMounts>(&id)?
                .is_some_and(|mount| mount.fenced.is_some())
            {
                return Ok(true);
            }
        }
        origin.map_or(Ok(false), |origin| {
            self.contains::<MachineFences>(&origin.machine)
        })
    }

    pub(crate) fn identity_of(&self, session: SessionId) -> Result<Option<MountId>, StorageFault> {
        let record = self.get::<Sessions>(&session)?;
        Ok(record.and_then(|record| record.client.identity))
    }

    pub(crate) fn mount_records(&self) -> Result<Vec<(MountId, AbsentMount)>, StorageFault> {
        self.collect::<AbsentMounts>(KeyRange::prefix(AbsentMounts::PREFIX), usize::MAX)
    }
}
