//! Combines the members' lists of lost chunks. Only the holders of a chunk notice that no node has it, but an
//! administrator expects every node to list all lost files.
//!
//! Invariant: a node believes other members only about chunks that it should not hold itself, because their
//! reports are older.

use std::collections::BTreeSet;

use quorumfs_proto::{ChunkId, NodeId};
use quorumfs_wire as wire;

use super::placement::PlacementSnapshot;
use super::report::MemberState;

/// Maximum number of chunks in a status report, which is sent every few seconds.
const REPORTED_MAX: usize = 256;

/// Referenced chunks that no node has.
#[derive(Clone, Debug, Default)]
pub struct LostChunks {
    /// The known chunks.
    pub ids: BTreeSet<ChunkId>,
    /// Whether a member has left some out of its report.
    pub has_more: bool,
}

impl LostChunks {
    /// Adds the reports of the other `members` to the `ids` that the node `own` has found itself.
    pub fn combine(
        own: NodeId,
        ids: BTreeSet<ChunkId>,
        members: &[MemberState],
        placement: &PlacementSnapshot,
    ) -> LostChunks {
        let mut all = LostChunks { ids, has_more: false };
        let reports = members.iter().flat_map(|member| &member.report);
        for lost in reports.flat_map(|report| &report.said.lost) {
            for id in lost.chunks.iter().map(|id| ChunkId::from(*id)) {
                if !placement.should_hold(id, own) {
                    all.ids.insert(id);
                    all.has_more |= lost.has_more;
                }
            }
        }
        all
    }

    /// Returns a node's report about the `ids` that it has found, if the other members need one.
    pub fn report(ids: &BTreeSet<ChunkId>, placement: &PlacementSnapshot) -> Option<wire::LostChunks> {
        (!ids.is_empty() && !placement.is_everywhere()).then(|| wire::LostChunks {
            chunks: ids.iter().take(REPORTED_MAX).map(|id| (*id).into()).collect(),
            has_more: ids.len() > REPORTED_MAX,
        })
    }
}
