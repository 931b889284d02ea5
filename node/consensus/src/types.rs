//! The types with which openraft is instantiated. Their encodings are released formats, pinned by
//! `tests/encodings.rs`.
//!
//! Leader IDs follow standard Raft, so each term has at most one leader, as [`super::Consensus::term`]
//! guarantees.

use std::collections::BTreeMap;

use bytes::Bytes;
use derive_more::Display;
use quorumfs_proto::{Addresses, ChunkBody, Command, Member, NewChunk, NodeId};
use serde::{Deserialize, Serialize};

use quorumfs_metadata::{ApplyResult, LogBody, LogCommand, LogPoint, level};

/// [`NodeId`] for openraft. It is a separate type because openraft's storage suite makes ids from numbers,
/// which only tests may do.
#[derive(
    Clone, Copy, Debug, Default, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct VoterId(pub NodeId);

#[cfg(test)]
impl From<u64> for VoterId {
    fn from(number: u64) -> VoterId {
        VoterId(NodeId {
            slot: number as u16,
            incarnation: number,
        })
    }
}

openraft::declare_raft_types!(
    /// The type configuration of openraft.
    pub TypeConfig:
        D = LogCommand,
        R = ApplyResult,
        NodeId = VoterId,
        Node = Addresses,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, VoterId>,
);

/// Term and index of a log entry.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// The leader that made a log entry, identified by its term.
pub type CommittedLeader = openraft::alias::CommittedLeaderIdOf<TypeConfig>;
/// A node's Raft vote: the term, and the candidate or leader that the node supports in it.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// A log entry.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// The members, and the entry that set them.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// The entries that a snapshot covers.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// Returns the term and the index of `id`.
pub fn point_of(id: LogId) -> LogPoint {
    LogPoint {
        term: id.leader_id.term,
        index: id.index,
    }
}

/// Creates a member from the two parts that openraft stores.
pub fn member(id: VoterId, addresses: &Addresses) -> Member {
    Member {
        id: id.0,
        addresses: addresses.clone(),
    }
}

/// Logs, under `requests=debug`, that the client commands among `entries` have reached `step` on this node.
pub fn trace_requests<'a>(entries: impl IntoIterator<Item = &'a Entry>, step: &str) {
    if !tracing::enabled!(target: "requests", tracing::Level::DEBUG) {
        return;
    }
    for entry in entries {
        let request = body_of(entry).and_then(|body| match body {
            LogBody::Refuse { request, .. } => Some(request),
            body => body.mutation().map(|mutation| &mutation.request),
        });
        if let Some(request) = request {
            let _request =
                tracing::debug_span!(target: "requests", parent: None, "request", id = %request).entered();
            tracing::debug!(target: "requests", index = entry.log_id.index, "{step}");
        }
    }
}

/// Returns the feature level that begins with `entry`, if this version does not know it.
pub fn unknown_feature_level(entry: &Entry) -> Option<u32> {
    match body_of(entry)? {
        LogBody::RaiseFeatureLevel { level } if *level > level::NEWEST => Some(*level),
        _ => None,
    }
}

/// Returns the inline chunks of a client's command with their data. Those of `Rewrite` and `Relocate` are not
/// returned.
pub fn inline_chunks(entry: &Entry) -> impl Iterator<Item = (&NewChunk, &Bytes)> {
    let chunks = command_of(entry).into_iter().flat_map(|command| &command.chunks);
    chunks.filter_map(|chunk| match &chunk.body {
        ChunkBody::Inline(payload) => Some((chunk, payload)),
        ChunkBody::Stored => None,
    })
}

/// Returns what `entry` asks of the state machine, unless it is one of Raft's own entries.
pub fn body_of(entry: &Entry) -> Option<&LogBody> {
    match &entry.payload {
        openraft::EntryPayload::Normal(command) => Some(&command.body),
        _ => None,
    }
}

/// Returns the client's command in `entry`.
pub fn command_of(entry: &Entry) -> Option<&Command> {
    Some(&body_of(entry)?.mutation()?.command)
}

/// Returns `members` as openraft stores them.
pub fn nodes_of(members: Vec<Member>) -> BTreeMap<VoterId, Addresses> {
    members
        .into_iter()
        .map(|member| (VoterId(member.id), member.addresses))
        .collect()
}
