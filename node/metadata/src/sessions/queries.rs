//! Looks up the live sessions, their silences and their keys.

use quorumfs_proto::SessionId;

use crate::command::SessionKey;
use crate::fault::Failure;
use crate::tables::SessionKeys;
use crate::view::View;

impl View {
    /// Returns the live sessions.
    pub fn living_sessions(&self) -> impl ExactSizeIterator<Item = SessionId> + '_ {
        self.summary.sessions.living()
    }

    /// Returns the number of live sessions.
    pub fn living_count(&self) -> usize {
        self.summary.sessions.living.len()
    }

    /// Returns how long a live session was silent at the leader's last check, in milliseconds; 0 if it was
    /// not.
    pub fn silence_ms(&self, session: SessionId) -> u64 {
        self.summary.sessions.silences.get(&session).copied().unwrap_or(0)
    }

    /// Returns the sessions that were silent at the leader's last check, each with the duration in
    /// milliseconds.
    pub fn silences(&self) -> imbl::OrdMap<SessionId, u64> {
        self.summary.sessions.silences.clone()
    }

    /// Returns the key of a session; `None` if its ID alone identifies it.
    pub fn session_key(&self, session: SessionId) -> Result<Option<SessionKey>, Failure> {
        Ok(self.get::<SessionKeys>(&session)?)
    }
}
