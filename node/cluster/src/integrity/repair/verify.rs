//! Verifies one file on demand. Every node reads its replicas of the file's chunks from disk, and the request
//! waits for corrupt or missing replicas to be repaired.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorumfs_api::healing::{ChunkVerdict, FileResult, FileState, NodeResult, ReplicaResult, ReplicaState};
use quorumfs_proto::{Attributes, ChunkId, InodeNumber, Member, Name, NodeId};
use quorumfs_runtime::Retry;
use tracing::debug;

use super::Repair;
use crate::replication::ReplicaCheck;
use crate::replication::peers::{VERIFY_IDS_MAX, confirmed};
use quorumfs_metadata::Failure;

/// Maximum number of chunks per request, which cover up to 2 GiB. For a file with more chunks, the response
/// says where to continue.
const CHUNKS_MAX: usize = 2048;
/// Extents looked up per query.
const EXTENTS_PAGE: u32 = 1024;
/// Maximum wait for the repairs that a request caused.
const REPAIR_WAIT: Duration = Duration::from_secs(15);
/// Interval between checks for completed repairs.
const REPAIR_TICK: Duration = Duration::from_millis(200);

/// Why a file was not verified.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// No file has this path, or the metadata cannot be read.
    #[error(transparent)]
    Metadata(#[from] Failure),
    /// A task was cancelled or panicked.
    #[error("{0}")]
    Internal(String),
}

/// The file according to the metadata.
struct Wanted {
    attributes: Attributes,
    /// The ID, file offset and length of each chunk, ordered by offset.
    chunks: Vec<(ChunkId, u64, u32)>,
    known_to: u64,
}

/// What a member has said about a replica, or why it could not be asked.
type Verdict = Result<ReplicaCheck, String>;

impl Repair {
    /// Makes every member verify its replicas of the file at `path`, starting at offset `from`, and waits for
    /// any repairs. `shown` is the path to display in the result.
    #[quorumfs_macros::compiled_once]
    pub async fn verify_file(
        self: &Arc<Self>,
        path: Vec<Name>,
        shown: &str,
        from: u64,
    ) -> Result<FileResult, VerifyError> {
        // The replicas on a disk that takes longer to open are reported as not checked.
        let _ = tokio::time::timeout(REPAIR_WAIT, self.context.content.opened()).await;
        // Catch up, so that a newly created file is found. Without a leader, fall back to the local state.
        if let Err(reason) = self.context.catch_up().await {
            debug!(reason, "verifying a file with the state of this node alone");
        }
        let repair = Arc::clone(self);
        let wanted = quorumfs_runtime::blocking(move || repair.chunks_of(&path, from))
            .await
            .map_err(|panic| VerifyError::Internal(panic.to_string()))??;
        let members = self.context.consensus.members();
        let snapshot = self.context.placement.snapshot();
        // A file lacks no replica just because a rebalance has not reached it yet.
        let belongs =
            |id: ChunkId, node: NodeId| snapshot.should_hold(id, node) && !snapshot.is_moving_to(id, node);
        let ids: Vec<ChunkId> = wanted.chunks.iter().map(|(id, _, _)| *id).collect();
        let said = join_all(members.iter().map(|member| self.ask(member, &ids))).await;
        let repaired = join_all(members.iter().zip(&said).map(|(member, verdicts)| {
            let awaited = ids
                .iter()
                .zip(verdicts)
                .filter(|(id, _)| belongs(**id, member.id));
            self.wait_for_repairs(member, awaited)
        }))
        .await;
        Ok(file_result(shown, &wanted, &members, &said, &repaired, belongs))
    }

    /// Verifies this node's replicas, quarantines corrupt ones, and requests replacements for corrupt and
    /// missing ones. Blocking work runs on other threads.
    #[quorumfs_macros::compiled_once]
    pub async fn verify_own(self: &Arc<Self>, ids: Vec<ChunkId>) -> Vec<ReplicaCheck> {
        let count = ids.len();
        let repair = Arc::clone(self);
        let looked = quorumfs_runtime::blocking(move || {
            let look = |id| {
                let check = repair.vouch_for(id);
                if check == ReplicaCheck::Missing {
                    repair.recovery.request_fetch(id);
                }
                check
            };
            ids.into_iter().map(look).collect()
        });
        looked
            .await
            .unwrap_or_else(|panic| vec![ReplicaCheck::Unknown(panic.to_string()); count])
    }

    /// Queries `member` for the state of its replicas of `ids`.
    async fn ask(self: &Arc<Self>, member: &Member, ids: &[ChunkId]) -> Vec<Verdict> {
        let mut verdicts = Vec::with_capacity(ids.len());
        for page in ids.chunks(VERIFY_IDS_MAX) {
            if member.id == self.context.consensus.id() {
                verdicts.extend(self.verify_own(page.to_vec()).await.into_iter().map(Ok));
                continue;
            }
            match self.context.peers.verify(member, page).await {
                Ok(said) => verdicts.extend(said.into_iter().map(Ok)),
                Err(error) => {
                    // Skip the remaining pages, which would fail too.
                    verdicts.resize(ids.len(), Err(error));
                    return verdicts;
                }
            }
        }
        verdicts
    }

    /// Waits a limited time for `member` to repair its corrupt or missing replicas. Returns those that were
    /// repaired.
    async fn wait_for_repairs(
        self: &Arc<Self>,
        member: &Member,
        said: impl Iterator<Item = (&ChunkId, &Verdict)>,
    ) -> BTreeSet<ChunkId> {
        let bad =
            said.filter(|(_, check)| matches!(check, Ok(ReplicaCheck::Missing | ReplicaCheck::Corrupt(_))));
        let mut open = Vec::from_iter(bad.map(|(id, _)| *id));
        let mut repaired = BTreeSet::new();
        let retry = Retry::every(REPAIR_TICK).within(REPAIR_WAIT);
        while !open.is_empty() && retry.again().await {
            let held = if member.id == self.context.consensus.id() {
                open.iter().map(|id| self.context.content.holds(*id)).collect()
            } else {
                match self.context.peers.held(member, &open).await {
                    Ok(held) => held,
                    Err(error) => {
                        debug!(%error, "cannot ask a node whether it has repaired its replicas");
                        return repaired;
                    }
                }
            };
            // A corrupt replica no longer counts as held, so a held replica must be its replacement, which
            // was verified on arrival.
            repaired.extend(confirmed(&open, held));
            open.retain(|id| !repaired.contains(id));
            let lost = self.recovery.lost();
            if open.iter().all(|id| lost.contains(id)) {
                break;
            }
        }
        repaired
    }

    fn chunks_of(&self, path: &[Name], from: u64) -> Result<Wanted, Failure> {
        let view = self.context.view();
        let attributes = view.resolve(InodeNumber::ROOT, path)?;
        let mut wanted = Wanted {
            known_to: attributes.size,
            chunks: Vec::new(),
            attributes,
        };
        let mut seen = BTreeSet::new();
        let mut at = from;
        loop {
            let page = view.extents(wanted.attributes.inode, at, wanted.attributes.size, EXTENTS_PAGE)?;
            for extent in &page.extents {
                if seen.len() == CHUNKS_MAX && !seen.contains(&extent.chunk) {
                    wanted.known_to = extent.file_offset;
                    return Ok(wanted);
                }
                if seen.insert(extent.chunk) {
                    let length = view.chunk(extent.chunk)?.map_or(0, |record| record.length);
                    wanted.chunks.push((extent.chunk, extent.file_offset, length));
                }
            }
            if page.known_to >= wanted.attributes.size || page.known_to <= at {
                return Ok(wanted);
            }
            at = page.known_to;
        }
    }
}

fn file_result(
    shown: &str,
    wanted: &Wanted,
    members: &[Member],
    said: &[Vec<Verdict>],
    repaired: &[BTreeSet<ChunkId>],
    belongs: impl Fn(ChunkId, NodeId) -> bool,
) -> FileResult {
    let mut nodes: Vec<NodeResult> = members
        .iter()
        .map(|member| NodeResult {
            slot: member.id.slot,
            ..NodeResult::default()
        })
        .collect();
    let (mut not_healthy, mut not_repaired, mut damaged) = (false, false, false);
    let mut chunks = Vec::with_capacity(wanted.chunks.len());
    for (at, (id, file_offset, length)) in wanted.chunks.iter().enumerate() {
        let mut replica_results = Vec::with_capacity(members.len());
        let mut good = false;
        let mut may_be_good = false;
        for (((member, verdicts), repaired), node) in members.iter().zip(said).zip(repaired).zip(&mut nodes) {
            let repaired = repaired.contains(id);
            let belongs = belongs(*id, member.id);
            let (state, detail) = match &verdicts[at] {
                Ok(ReplicaCheck::Healthy) => {
                    node.healthy += 1;
                    (ReplicaState::Healthy, None)
                }
                Ok(ReplicaCheck::Missing) if !belongs => (ReplicaState::Elsewhere, None),
                Ok(ReplicaCheck::Missing) => {
                    node.missing += 1;
                    (ReplicaState::Missing, None)
                }
                Ok(ReplicaCheck::Corrupt(what)) => {
                    node.corrupt += 1;
                    (ReplicaState::Corrupt, Some(what.clone()))
                }
                Ok(ReplicaCheck::Unknown(why)) | Err(why) => {
                    node.unknown += 1;
                    node.error = Some(why.clone());
                    (ReplicaState::Unknown, node.error.clone())
                }
            };
            let is_good = state == ReplicaState::Healthy || repaired;
            node.repaired += u64::from(repaired);
            // If the chunk is assigned to other nodes, its corrupt replica has been removed and needs no
            // replacement.
            not_healthy |= repaired || matches!(state, ReplicaState::Missing | ReplicaState::Corrupt);
            not_repaired |= belongs && !is_good;
            good |= is_good;
            // A node that responds but cannot tell, as while a disk opens, is no evidence of damage.
            may_be_good |= matches!(verdicts[at], Ok(ReplicaCheck::Unknown(_)));
            replica_results.push(ReplicaResult {
                slot: member.id.slot,
                state,
                detail,
                repaired,
            });
        }
        not_repaired |= !good;
        damaged |= !good && !may_be_good;
        chunks.push(ChunkVerdict {
            chunk: id.to_string(),
            file_offset: *file_offset,
            length: *length,
            replica_results,
        });
    }
    let state = if damaged {
        FileState::Damaged
    } else if not_repaired {
        FileState::Degraded
    } else if not_healthy {
        FileState::Repaired
    } else {
        FileState::Healthy
    };
    FileResult {
        file_path: shown.to_string(),
        inode: wanted.attributes.inode.0,
        size: wanted.attributes.size,
        state,
        verified_to: wanted.known_to,
        nodes,
        chunks,
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::{Addresses, FileKind, NodeId, SessionId, Timestamp};

    use super::*;

    fn member(slot: u16) -> Member {
        Member {
            id: NodeId { slot, incarnation: 1 },
            addresses: Addresses {
                grpc: String::new(),
                http: String::new(),
            },
        }
    }

    fn wanted(chunks: u64) -> Wanted {
        let id = |counter| ChunkId {
            session: SessionId(1),
            counter,
        };
        Wanted {
            attributes: Attributes {
                inode: InodeNumber(5),
                kind: FileKind::File,
                mode: 0,
                uid: 0,
                gid: 0,
                links: 1,
                size: chunks * 10,
                allocated_bytes: chunks * 10,
                rdev: 0,
                atime: Timestamp::default(),
                mtime: Timestamp::default(),
                ctime: Timestamp::default(),
                birth_time: Timestamp::default(),
                content_version: 1,
                xattr_count: 0,
                has_capability: false,
                parent: InodeNumber::ROOT,
            },
            chunks: (0..chunks).map(|n| (id(n), n * 10, 10)).collect(),
            known_to: chunks * 10,
        }
    }

    #[test]
    fn a_file_is_as_good_as_its_worst_chunk() {
        let members = [member(1), member(2), member(3)];
        let wanted = wanted(2);
        let first = wanted.chunks[0].0;
        let healthy = Ok(ReplicaCheck::Healthy);
        let corrupt = Ok(ReplicaCheck::Corrupt("a block".into()));
        let missing = Ok(ReplicaCheck::Missing);
        let unknown = Err("down".to_string());
        let opening = Ok(ReplicaCheck::Unknown("opening".into()));
        let assess = |second: [Verdict; 2], of_first: &Verdict, repaired: bool| {
            let third = vec![missing.clone(); 2];
            let said = [vec![of_first.clone(), healthy.clone()], second.to_vec(), third];
            let repaired = [
                BTreeSet::new(),
                BTreeSet::from_iter(repaired.then_some(first)),
                BTreeSet::new(),
            ];
            file_result("f", &wanted, &members, &said, &repaired, |_, node| node.slot < 3)
        };
        let fine = assess([healthy.clone(), healthy.clone()], &healthy, false);
        assert_eq!(
            fine.state,
            FileState::Healthy,
            "the third is to hold nothing of it"
        );
        assert_eq!(fine.chunks[0].replica_results[2].state, ReplicaState::Elsewhere);
        let repaired = assess([corrupt.clone(), healthy.clone()], &healthy, true);
        assert_eq!(repaired.state, FileState::Repaired);
        assert_eq!((repaired.nodes[1].corrupt, repaired.nodes[1].repaired), (1, 1));
        assert_eq!(repaired.chunks[0].replica_results[1].state, ReplicaState::Corrupt);
        let degraded = assess([unknown.clone(), unknown.clone()], &healthy, false);
        assert_eq!(degraded.state, FileState::Degraded);
        assert_eq!(degraded.nodes[1].error.as_deref(), Some("down"));
        let damaged = assess([corrupt.clone(), healthy.clone()], &missing, false);
        assert_eq!(damaged.state, FileState::Damaged);
        for (second, expected) in [(unknown, FileState::Damaged), (opening, FileState::Degraded)] {
            assert_eq!(assess([second, healthy.clone()], &missing, false).state, expected);
        }
    }
}
