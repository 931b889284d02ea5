//! The read path for metadata and chunks.
//!
//! 1. [`ReadPath::barrier`] confirms that this node leads and has applied every change acknowledged before
//!    the call (ReadIndex, Raft dissertation section 6.4). [`ReadPath::query`] then reads one consistent
//!    view.
//! 2. [`ReadPath::chunk`] reads a range of a chunk and checks its block CRCs. A corrupt replica is never
//!    served: it is quarantined and repaired, and the data comes from a peer. A chunk that this node lacks is
//!    also fetched from a peer, which is not an error. If no peer has it, a quarantined replica is retried.
//!
//! With a layout table, a search of the peers waits for silent ones. If it fails, the status tells the client
//! what to do:
//!
//! - `NOT_FOUND`: no file references the chunk, or every member denies having it. The client queries the
//!   extents again once most of the nodes that it asked agree.
//! - `UNAVAILABLE`: this node cannot reach a majority of the voters, or a member in maintenance, or the chunk
//!   may be on a disk that is still opening. The client retries without a limit.
//! - `CORRUPT`: a replica is corrupt or, with `holders_unreachable`, some members cannot be reached. The
//!   client retries for 5 s, and then fails with EIO.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorumfs_leases::shown::ShownInodes;
use quorumfs_proto::query::PastQuery;
use quorumfs_proto::query::Space;
use quorumfs_proto::snapshot::{Schedule, SnapshotList};
use quorumfs_proto::{ChunkId, ChunkRange, FsError, Member, NodeId, Query, Refusal, Reply};
use quorumfs_wire::{ChunkStatus, GetChunkResponse};
use tokio::time::timeout;
use tracing::{debug, error, warn};

use quorumfs_content::ContentError;
use quorumfs_metadata::{Failure, StorageFault, TokenId, View};
use quorumfs_node_cluster::integrity::repair::Repair;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::messages::{get_error, get_response};
use quorumfs_node_cluster::replication::peers::{FetchError, PROGRESS_TIMEOUT};
use quorumfs_node_cluster::replication::recovery::Recovery;
use quorumfs_node_cluster::replication::space::SpaceMonitor;
use quorumfs_node_storage::disk_reads::DiskReads;

/// Time after which the next peer is queried as well, unless bytes are arriving. A client gives this node two
/// seconds.
const NEXT_PEER_AFTER: Duration = Duration::from_millis(500);
/// Maximum time to search peers for an unreferenced chunk. Such a chunk has almost always been deleted, and a
/// powered-off peer would never respond. If this node is merely behind, the client finds the chunk on another
/// node.
const UNREFERENCED_SEARCH_TIME: Duration = Duration::from_millis(100);

/// A query's result, the log index that it reflects, and the inodes that it shows.
type QueryResult = (Result<Reply, FsError>, u64, Option<ShownInodes>);

/// The read path of a node.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct ReadPath {
    /// The log, the stores and the other members.
    pub context: Arc<Context>,
    /// Separate threads for metadata reads, so that bulk reads do not delay lookups.
    pub query_reads: DiskReads,
    /// Fetches missing chunks.
    pub recovery: Arc<Recovery>,
    /// Repairs corrupt replicas.
    pub repair: Arc<Repair>,
    /// The space of the cluster.
    pub space: Arc<SpaceMonitor>,
    /// Whether a cluster without a snapshot schedule is about to get the default one.
    pub begins_schedule: bool,
}

impl ReadPath {
    /// Executes a query against this node's metadata, which the caller must know to be current (P5). Returns
    /// the result, the log index that it reflects, and the inodes that it shows. A query that the mount
    /// `token` does not permit shows none.
    ///
    /// # Errors
    /// [`Refusal`] if the metadata cannot be read.
    #[quorumfs_macros::compiled_once]
    pub async fn query(&self, query: &Query, token: Option<TokenId>) -> Result<QueryResult, Refusal> {
        let unreadable = |fault: StorageFault| {
            error!(%fault, "cannot read the metadata for a query");
            self.context.consensus.unreadable(&fault);
            Refusal::unavailable(fault)
        };
        let view = self.context.view();
        if let Some(token) = token
            && let Err(error) = Failure::split(view.check_query(token, query)).map_err(unreadable)?
        {
            return Ok((Err(error), view.index(), None));
        }
        let as_of = view.index();
        let passed = view.passed_by(query);
        let answer = self.answer_from(view, query, token).await.map_err(unreadable)?;
        let shown = ShownInodes::by_query(query, answer.as_ref().ok(), passed);
        Ok((answer, as_of, Some(shown)))
    }

    /// Refers the caller to the leader, unless this node believes that it leads.
    pub fn must_lead(&self) -> Result<(), Refusal> {
        if self.context.consensus.is_leader() {
            Ok(())
        } else {
            Err(Refusal::not_leader(self.context.consensus.leader()))
        }
    }

    /// Waits until this node is confirmed as leader and has applied everything that was acknowledged before
    /// the call.
    ///
    /// # Errors
    /// [`Refusal`] if it cannot be confirmed.
    #[quorumfs_macros::compiled_once]
    pub async fn barrier(&self) -> Result<(), Refusal> {
        self.must_lead()?;
        Ok(self.context.consensus.barrier().await?)
    }

    async fn answer_from(
        &self,
        view: View,
        query: &Query,
        token: Option<TokenId>,
    ) -> Result<Result<Reply, FsError>, StorageFault> {
        if matches!(query, Query::Space) {
            let (capacity_bytes, available_bytes) = self.space.usable_bytes(&view)?;
            return Ok(Ok(Reply::Space(Space {
                capacity_bytes,
                available_bytes,
                inodes: view.inode_count(),
            })));
        }
        if self.begins_schedule
            && *query == Query::Past(PastQuery::List)
            && matches!(view.schedule(), Ok(None))
        {
            // Report the upcoming default. A client that changes one setting sends the others back, and would
            // otherwise zero them.
            return Ok(Ok(Reply::Snapshots(SnapshotList {
                snapshots: view.snapshots().cloned().collect(),
                schedule: Schedule::USUAL,
            })));
        }
        let answer = move |view: &View, query: &Query| match token {
            Some(token) => view.answer_scoped(token, query),
            None => view.answer(query),
        };
        if !view.is_long(query) {
            return Failure::split(answer(&view, query));
        }
        let query = query.clone();
        match self.query_reads.run(move || answer(&view, &query)).await {
            Ok(answer) => Failure::split(answer),
            Err(unfinished) => std::panic::resume_unwind(Box::new(unfinished)),
        }
    }

    /// Serves a client's read of a range of a chunk, widened to whole blocks; from a peer if this node
    /// cannot.
    #[quorumfs_macros::compiled_once]
    pub async fn chunk(&self, id: ChunkId, offset: u32, length: u32) -> GetChunkResponse {
        self.context.peers.note_foreground_work(length as usize);
        let mut responded = Vec::new();
        let result = self.read_anywhere(id, offset, length, &mut responded).await;
        let is_opening = |(_, error): &&(NodeId, FetchError)| matches!(error, FetchError::Opening { .. });
        if result.is_err()
            && let Some((_, error)) = responded.iter().find(is_opening)
            && self.is_referenced(id)
        {
            return get_error(ChunkStatus::Unavailable, error.to_string());
        }
        // With a table, most members lack any given chunk, and clients take a majority of `NotFound` for a
        // deleted chunk.
        if matches!(result, Err(ContentError::NotFound { .. }))
            && self.context.placement.table().is_some()
            && self.is_referenced(id)
            && let Some(response) = self.inconclusive_response(&responded)
        {
            return response;
        }
        get_response(result)
    }

    /// Returns the response to a read whose search failed, unless all peers have `responded` that they lack
    /// the chunk.
    fn inconclusive_response(&self, responded: &[(NodeId, FetchError)]) -> Option<GetChunkResponse> {
        let (voters, members) = self.context.consensus.voters_and_members();
        let is_reached = |node: &NodeId| {
            *node == self.context.consensus.id() || responded.iter().any(|(peer, _)| peer == node)
        };
        let unreached = Vec::from_iter(
            members
                .iter()
                .filter(|node| !is_reached(node))
                .map(|node| node.slot),
        );
        let detail = format!("the chunk may be on the nodes {unreached:?}, which cannot be reached");
        let table = self.context.placement.table()?;
        let mut records = unreached.iter().filter_map(|slot| table.members.get(slot));
        // Without a quorum, calls wait instead of failing (P6). They also wait for a member whose return has
        // been announced.
        if !voters.is_quorum(is_reached) || records.any(|record| record.maintenance_until_s.is_some()) {
            return Some(get_error(ChunkStatus::Unavailable, detail));
        }
        if let Some((_, error)) = responded
            .iter()
            .find(|(_, error)| matches!(error, FetchError::Corrupt { .. }))
        {
            return Some(get_error(ChunkStatus::Corrupt, error.to_string()));
        }
        (!unreached.is_empty()).then(|| GetChunkResponse {
            holders_unreachable: true,
            ..get_error(ChunkStatus::Corrupt, detail)
        })
    }

    /// Reads like [`ReadPath::chunk`], but other work does not yield to it.
    pub(super) async fn chunk_in_background(
        &self,
        id: ChunkId,
        offset: u32,
        length: u32,
    ) -> Result<ChunkRange, ContentError> {
        self.read_anywhere(id, offset, length, &mut Vec::new()).await
    }

    /// Reads a range from this node or a peer, and adds the peers that report a missing or corrupt replica,
    /// or an opening disk, to `responded`.
    async fn read_anywhere(
        &self,
        id: ChunkId,
        offset: u32,
        length: u32,
        responded: &mut Vec<(NodeId, FetchError)>,
    ) -> Result<ChunkRange, ContentError> {
        let reason = match self.context.content.read_async(id, offset, length).await {
            Ok(range) => return Ok(range),
            Err(reason) => reason,
        };
        match &reason {
            ContentError::NotFound { .. } | ContentError::Opening { .. } => {}
            bad if bad.is_corruption() => self.repair.report_corrupt(id, reason.to_string()).await,
            // The replica is not known to be corrupt, so keep it and read from a peer.
            ContentError::Io { .. } => {
                warn!(chunk = %id, %reason, "cannot read the local replica; fetching the chunk from a peer")
            }
            _ => return Err(reason),
        }
        let was_referenced = self.is_referenced(id);
        let found = self
            .fetch_from_peers(id, offset, length, was_referenced, responded)
            .await;
        // The peers come first, because a failing disk is slow.
        if found.is_none()
            && matches!(reason, ContentError::NotFound { .. })
            && self.repair.retry_quarantined(id).await
        {
            return self.context.content.read_async(id, offset, length).await;
        }
        match &found {
            // Only a chunk that exists elsewhere is worth recovering; a chunk that no node has may be dead.
            Some(_) => {
                let recovery = self.recovery.clone();
                drop(quorumfs_runtime::blocking(move || recovery.request_fetch(id)));
            }
            None if matches!(reason, ContentError::Opening { .. }) => {}
            // A node that was behind has searched only briefly, which proves nothing.
            None if was_referenced && self.is_referenced(id) => {
                warn!(chunk = %id, %reason, "no reachable node holds a requested chunk")
            }
            // The file has changed since the client read its extents. The client will read them again.
            None => debug!(chunk = %id, "a requested chunk is not part of any file"),
        }
        found.ok_or(reason)
    }

    /// Whether a file refers to the chunk; also true if that cannot be found out.
    fn is_referenced(&self, id: ChunkId) -> bool {
        !matches!(self.context.view().chunk(id), Ok(None))
    }

    /// Whether `member` has been silent for as long as a fetch would wait. Without a table, a quorum always
    /// includes a holder, so a read never has to give up on one.
    fn is_down(&self, member: &Member) -> bool {
        self.context.placement.view.silence_of(member.id) >= Some(PROGRESS_TIMEOUT)
            && self.context.placement.table().is_some()
    }

    async fn fetch_from_peers(
        &self,
        id: ChunkId,
        offset: u32,
        length: u32,
        is_referenced: bool,
        responded: &mut Vec<(NodeId, FetchError)>,
    ) -> Option<ChunkRange> {
        let order = self.context.placement.fetch_order(id);
        let mut asked = FuturesUnordered::new();
        let mut members = order.iter();
        let patience = if is_referenced {
            NEXT_PEER_AFTER
        } else {
            UNREFERENCED_SEARCH_TIME / 4
        };
        let search = async move {
            let mut is_next_due = true;
            let mut latest = None;
            let mut pending = Vec::new();
            let is_quiet = |member: &Member| self.context.peers.fetch_silence(member) >= patience / 2;
            loop {
                while is_next_due && let Some(member) = members.next() {
                    asked.push(async move {
                        (
                            member.id,
                            self.context.peers.fetch(member, id, offset, length).await,
                        )
                    });
                    latest = Some(member);
                    pending.push(member);
                    is_next_due = self.is_down(member);
                }
                is_next_due = match timeout(patience, asked.next()).await {
                    Ok(Some((_, Ok(range)))) => return Some(range),
                    Ok(Some((node, Err(error)))) => {
                        pending.retain(|member| member.id != node);
                        debug!(chunk = %id, %error, "a peer could not serve a chunk");
                        if !matches!(error, FetchError::Refused { .. } | FetchError::Unreachable { .. }) {
                            responded.push((node, error));
                        }
                        true
                    }
                    Ok(None) => return None,
                    // The client would give up on this node before these fetches time out, and so never learn
                    // the result.
                    Err(_)
                        if members.as_slice().is_empty()
                            && pending
                                .iter()
                                .all(|member| self.is_down(member) && is_quiet(member)) =>
                    {
                        return None;
                    }
                    // A peer whose bytes keep arriving is slow rather than stuck, and a second fetch would
                    // only compete for the link.
                    Err(_) => !is_referenced || latest.is_none_or(is_quiet),
                };
            }
        };
        if is_referenced {
            search.await
        } else {
            timeout(UNREFERENCED_SEARCH_TIME, search).await.ok().flatten()
        }
    }
}
