//! Combines the members' lists of lost chunks. Only the holders of a chunk notice that no node has it, but an administrator expects
//! every node to list all lost files.
//!
//! Invariant: a node believes other members only about chunks that it should not hold itself, because their reports are older.

use std::collections::BTreeSet;

use quorumfs_api::nodes::NodeSummary;
use quorumfs_proto::{ChunkId, NodeId};
use quorumfs_wire as wire;

use super::placement::PlacementSnapshot;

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
    /// Adds the `reports` of the other members to the `ids` that the node `own` has found itself.
    pub fn combine(
        (own, ids): (NodeId, BTreeSet<ChunkId>),
        reports: impl Iterator<Item = NodeSummary>,
        placement: &PlacementSnapshot,
    ) -> LostChunks {
        let mut all = LostChunks { ids, has_more: false };
        for report in reports {
            for id in report.lost.iter() {
                if !placement.should_hold(*id, own) {
                    all.ids.insert(*id);
                    all.has_more |= report.has_more_lost;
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

impl From<wire::LostChunks> for LostChunks {
    fn from(report: wire::LostChunks) -> LostChunks {
        LostChunks {
            ids: report.chunks.into_iter().map(ChunkId::from).collect(),
            has_more: report.has_more,
        }
    }
}
