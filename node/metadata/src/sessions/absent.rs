//! The record of a mount that has lost a session. [`super::mounts`] keeps and queries these records.

use quorumfs_proto::{SessionId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::tables::SessionRecord;
use crate::tokens::TokenId;

/// What is known of a mount after the end of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsentMount {
    /// The session that ended last.
    pub session: SessionId,
    /// The record of that session.
    pub record: SessionRecord,
    /// The mount token of that session.
    pub token: Option<TokenId>,
    /// The last few sessions before it, newest first.
    pub(crate) earlier: Vec<SessionId>,
    /// When the mount was fenced.
    pub fenced: Option<Timestamp>,
}

impl AbsentMount {
    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        std::iter::once(self.session).chain(self.earlier.iter().copied())
    }
}
