//! Reads the recorded write leases. The rules are in `sessions::apply::write_leases`.

use quorumfs_proto::lease::Tenure;
use quorumfs_proto::{InodeNumber, SessionId};

use crate::fault::StorageFault;
use crate::tables::{Evictions, WriteLeases};
use crate::view::View;

/// Inodes on which a session may hold write leases.
pub type RecordedLeases = (SessionId, Vec<InodeNumber>);

impl View {
    /// Returns the recorded write leases, oldest first. If several sessions are recorded for an inode, only
    /// the last can hold its lease.
    pub fn write_leases(&self) -> Result<Vec<RecordedLeases>, StorageFault> {
        let mut rows = self.layers.all::<WriteLeases, Vec<_>>()?;
        rows.sort_by_key(|((_, index), _)| *index);
        Ok(Vec::from_iter(
            rows.into_iter().map(|((session, _), inodes)| (session, inodes)),
        ))
    }

    /// Returns the inodes that the log entry at `index` has recorded for `session`, unless they were replaced
    /// since.
    pub fn write_leases_at(&self, session: SessionId, index: u64) -> Result<Vec<InodeNumber>, StorageFault> {
        Ok(self.get::<WriteLeases>(&(session, index))?.unwrap_or_default())
    }

    /// Whether `session` is open.
    pub fn is_living(&self, session: SessionId) -> bool {
        self.summary.sessions.living.contains_key(&session)
    }

    /// Returns the current tenure of a live session: its ID and the number of times that it was evicted.
    pub fn tenure(&self, session: SessionId) -> Result<Tenure, StorageFault> {
        let evictions = self.get::<Evictions>(&session)?.unwrap_or(0);
        Ok(Tenure { session, evictions })
    }
}
