//! An in-memory index of the live sessions' reply marks. Each is the log index up to which a session has
//! reported the unlinked inodes that it holds. The index is loaded from [`crate::tables::Marks`] when the
//! database is opened.
//!
//! Cloning is cheap, which matters because every command clones the summary. Finding the lowest mark takes
//! O(log n).

use imbl::{OrdMap, OrdSet};
use quorumfs_proto::SessionId;

/// The marks by session.
#[derive(Clone, Default)]
pub(super) struct MarkTable {
    by_session: OrdMap<SessionId, u64>,
    in_order: OrdSet<(u64, SessionId)>,
    unmarked: OrdSet<SessionId>,
}

impl MarkTable {
    /// Adds a live session.
    pub(super) fn opened(&mut self, session: SessionId, mark: Option<u64>) {
        match mark {
            Some(mark) => self.set(session, mark),
            None => {
                self.unmarked.insert(session);
            }
        }
    }

    /// Records that the session has reported the unlinked inodes that it holds, up to the log index `mark`.
    pub(super) fn set(&mut self, session: SessionId, mark: u64) {
        self.remove(session);
        self.by_session.insert(session, mark);
        self.in_order.insert((mark, session));
    }

    /// Removes a session.
    pub(super) fn remove(&mut self, session: SessionId) {
        self.unmarked.remove(&session);
        if let Some(mark) = self.by_session.remove(&session) {
            self.in_order.remove(&(mark, session));
        }
    }

    /// Returns the index up to which the session has replied; `None` if it is queried about each inode
    /// separately.
    pub(super) fn of(&self, session: SessionId) -> Option<u64> {
        self.by_session.get(&session).copied()
    }

    /// Returns the index up to which all sessions with a mark have replied, or `u64::MAX` if no session has a
    /// mark.
    pub(super) fn lowest(&self) -> u64 {
        self.in_order.get_min().map_or(u64::MAX, |(mark, _)| *mark)
    }

    /// Returns the sessions that are queried about each inode separately.
    pub(super) fn unmarked(&self) -> OrdSet<SessionId> {
        self.unmarked.clone()
    }

    /// Returns the sessions that have not replied up to `index`.
    pub(super) fn below(&self, index: u64) -> impl Iterator<Item = SessionId> {
        let behind = self.in_order.iter().take_while(move |(mark, _)| *mark < index);
        behind.map(|(_, session)| *session)
    }
}
