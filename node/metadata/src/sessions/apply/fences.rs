//! Sets *mount fences*, and maintains the records of absent mounts.
//!
//! Invariants:
//! - A fenced mount has no live session, and opens none. Every change, lock and lease needs one.
//! - The records are bounded: besides those of sessions that are still remembered, there are at most
//!   [`FORGOTTEN_MAX`] and [`FENCES_MAX`]. Only a new fence displaces an old one, so no client can cause
//!   that.

use quorumfs_proto::{MachineId, MountId, SessionId, Timestamp};

use crate::apply::writer::RowWriter;
use crate::command::ApplyResult;
use crate::fault::{Failure, StorageFault};
use crate::limits::level;
use crate::sessions::mounts::{AbsentMount, AbsentMounts, FENCED, Successors};
use crate::store::overlay::KeyRange;
use crate::tables::Sessions;

/// Maximum number of fenced mounts.
const FENCES_MAX: usize = if cfg!(test) { 3 } else { 10_000 };
/// Maximum number of absent mounts whose sessions have been forgotten.
const FORGOTTEN_MAX: usize = if cfg!(test) { 3 } else { 1024 };
/// Maximum number of earlier sessions in a mount's record.
const EARLIER_SESSIONS_MAX: usize = 8;

impl RowWriter {
    /// Applies [`crate::LogBody::FenceMount`].
    pub(crate) fn fence_mount(&mut self, session: SessionId) -> Result<(), Failure> {
        self.require_level(level::FAILOVER)?;
        let id = self.mount_of(session)?;
        for living in self.sessions_of(id)? {
            self.end_session(living, false)?;
        }
        // The mount was unmounted, or its session ended below this level.
        if !self.contains::<AbsentMounts>(&id)? {
            self.note_absence(session)?;
        }
        let mut mount = self
            .get::<AbsentMounts>(&id)?
            .ok_or_else(|| StorageFault::inconsistent(format!("mount {id} has no row")))?;
        // Ending a session again drops its dormant locks.
        for ended in mount.sessions() {
            self.end_session(ended, false)?;
        }
        mount.fenced = Some(self.now);
        self.put::<AbsentMounts>(&id, &mount);
        self.limit_fences(Some(id))
    }

    /// Fences the present and absent mounts of a machine. Each record moves to the identity of its start, so
    /// that a mount with an identity file works again once the machine's fence has ended.
    pub(crate) fn fence_starts_on(&mut self, machine: MachineId) -> Result<(), Failure> {
        for session in self.sessions_on(machine)? {
            self.end_session(session, false)?;
            if let Some((id, mount)) = self.unfenced_mount(session)? {
                self.fence_start(machine, id, mount)?;
            }
        }
        for (id, mount) in self.mount_records()? {
            self.fence_start(machine, id, mount)?;
        }
        // A later start with the same identity file may have replaced the record of one that has a saved
        // queue.
        if self.summary.feature_level >= level::RESUMPTION {
            for (session, record) in self.collect::<Sessions>(KeyRange::ALL, usize::MAX)? {
                if record
                    .client
                    .origin
                    .is_some_and(|origin| origin.machine == machine)
                {
                    self.put::<Successors>(&session, &FENCED);
                }
            }
        }
        self.limit_fences(None)
    }

    fn fence_start(
        &mut self,
        machine: MachineId,
        id: MountId,
        mut mount: AbsentMount,
    ) -> Result<(), Failure> {
        let origin = mount.record.client.origin;
        if let Some(origin) = origin.filter(|origin| origin.machine == machine && mount.fenced.is_none()) {
            for ended in mount.sessions() {
                self.end_session(ended, false)?;
            }
            mount.fenced = Some(self.now);
            self.remove::<AbsentMounts>(&id);
            self.put::<AbsentMounts>(&origin.start, &mount);
        }
        Ok(())
    }

    /// Ends the oldest fences beyond the limit, but not that of `newest`.
    fn limit_fences(&mut self, newest: Option<MountId>) -> Result<(), Failure> {
        let others = self
            .mount_records()?
            .into_iter()
            .filter(|(other, _)| Some(*other) != newest);
        let fences = others.filter_map(|(other, mount)| Some((mount.fenced?, other)));
        self.keep_newest(fences.collect(), FENCES_MAX - usize::from(newest.is_some()));
        Ok(())
    }

    /// Applies [`crate::LogBody::CloseSession`].
    pub(crate) fn close_session(&mut self, session: SessionId) -> Result<ApplyResult, Failure> {
        let result = self.end_session(session, false)?;
        if let Some((id, _)) = self.unfenced_mount(session)? {
            self.remove::<AbsentMounts>(&id);
        }
        Ok(result)
    }

    /// Records the mount of `session`, which has ended.
    pub(super) fn note_absence(&mut self, session: SessionId) -> Result<(), StorageFault> {
        if self.summary.feature_level >= level::FAILOVER
            && let Some(record) = self.get::<Sessions>(&session)?
            && let Some(id) = record.client.identity
        {
            let before = self.get::<AbsentMounts>(&id)?;
            let earlier = before.iter().flat_map(AbsentMount::sessions);
            let mount = AbsentMount {
                session,
                record,
                token: self.session_token(session),
                earlier: earlier.take(EARLIER_SESSIONS_MAX).collect(),
                fenced: before.and_then(|mount| mount.fenced),
            };
            self.put::<AbsentMounts>(&id, &mount);
        }
        Ok(())
    }

    /// Makes room for the record that will outlive `session`, which is about to be forgotten.
    pub(super) fn limit_absences(&mut self, session: SessionId) -> Result<(), StorageFault> {
        if self
            .unfenced_mount(session)?
            .is_none_or(|(_, mount)| mount.session != session)
        {
            return Ok(());
        }
        let mut forgotten = Vec::new();
        for (id, mount) in self.mount_records()? {
            if mount.fenced.is_none() && !self.contains::<Sessions>(&mount.session)? {
                forgotten.push((mount.record.ended.unwrap_or_default(), id));
            }
        }
        self.keep_newest(forgotten, FORGOTTEN_MAX - 1);
        Ok(())
    }

    fn unfenced_mount(&self, session: SessionId) -> Result<Option<(MountId, AbsentMount)>, StorageFault> {
        let Some(id) = self.identity_of(session)? else {
            return Ok(None);
        };
        let mount = self.get::<AbsentMounts>(&id)?;
        Ok(mount
            .filter(|mount| mount.fenced.is_none())
            .map(|mount| (id, mount)))
    }

    fn keep_newest(&mut self, mut mounts: Vec<(Timestamp, MountId)>, count: usize) {
        mounts.sort_unstable();
        for (_, id) in mounts.iter().rev().skip(count) {
            self.remove::<AbsentMounts>(id);
        }
    }
}
