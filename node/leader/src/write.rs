//! The write path: data goes to f + 1 members first, and then the command goes to the log.
//!
//! 1. [`WritePath::put_chunk`] replicates a chunk (`chain`). It returns once a quorum (`Placement::quorum`) has the chunk
//!    on disk, and remembers the holders. With more nodes than replicas, a client may instead send the chunk to one of its holders
//!    ([`WritePath::stand_in`]) and report that to the leader, which checks with the holders ([`WritePath::verify_put`]).
//! 2. [`WritePath::mutate`] proposes a command only if a quorum has confirmed each of its chunks to this node in the current term
//!    (P2). A new leader queries its peers, and the client resends any chunks that they do not confirm. The quorum is checked again
//!    when the command is admitted to the log.
//!
//! Every result comes from the log, including ENOSPC: when space is short, the leader proposes a rejection in place of the command.
//! The retry of a command that was already applied thus gets its original result (P4).

mod admission;
mod chain;
mod holders;
mod targets;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use quorumfs_flow::Activity;
use quorumfs_proto::call::{Mutation, SessionState};
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::limits::SESSION_DESCRIPTION_BYTES_MAX;
use quorumfs_proto::measure::Ending;
use quorumfs_proto::{
    Chunk, ChunkBody, ChunkId, ClientResponse, FsError, Member, NodeId, Refusal, SessionId, Timestamp,
};
use tracing::{debug, warn};

use self::admission::Grant;
use self::chain::{Head, ReplicaError, Replicator};
use self::holders::Holders;
use super::leases::Leases;
use super::support::{Support, support_of};
use crate::metrics::Metrics;
use quorumfs_consensus::ProposeError;
use quorumfs_metadata::{ApplyResult, LogBody, LogCommand, SessionKey, Token, TokenId, TooFragmented, level};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::peers::STALL_TIME;
use quorumfs_node_cluster::replication::recovery::Recovery;
use quorumfs_node_cluster::replication::space::SpaceMonitor;

/// Maximum time to wait for peers to report their chunks, while fewer than a quorum have responded.
const HELD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time, on a fast link, for a holder to confirm a chunk that a stand-in replicated. After that, the client sends the chunk
/// to the leader.
const VERIFY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum number of times that a put is admitted, and then finds that other puts have taken the space.
const PUT_ATTEMPTS_MAX: u32 = 16;

/// The write path of a node.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct WritePath {
    context: Arc<Context>,
    /// Advances while writes wait for space, and counts as progress of pushes too.
    pub waiting: Activity,
    replicator: Arc<Replicator>,
    space: Arc<SpaceMonitor>,
    leases: Arc<Leases>,
    metrics: Arc<Metrics>,
    holders: Mutex<Holders>,
}

/// Why a chunk is not on a quorum.
#[derive(Debug, thiserror::Error)]
pub enum PutError {
    /// This node does not lead.
    #[error("this node is not the leader")]
    NotLeader(Option<Member>),
    /// Fewer than f + 1 members have space.
    #[error("no space left on a quorum of nodes")]
    NoSpace,
    /// Too few members stored the chunk.
    #[error("{0}")]
    Unavailable(String),
}

impl WritePath {
    /// Creates the write path.
    pub fn new(
        context: &Arc<Context>,
        recovery: &Arc<Recovery>,
        space: &Arc<SpaceMonitor>,
        leases: &Arc<Leases>,
        metrics: &Arc<Metrics>,
    ) -> Arc<WritePath> {
        Arc::new(WritePath {
            context: context.clone(),
            waiting: context.peers.push_progress().part(),
            replicator: Replicator::new(context, recovery, metrics),
            space: space.clone(),
            leases: leases.clone(),
            metrics: metrics.clone(),
            holders: Mutex::new(Holders::default()),
        })
    }

    /// Stores a chunk whose checksums have been verified. `place` is its position in a file, if known. The chunk is durable on f + 1
    /// members when this returns, and the remaining replicas are completed in the background.
    pub async fn put_chunk(&self, chunk: Chunk, place: Option<FilePlace>) -> Result<(), PutError> {
        // A session must not be evicted while it waits for space.
        let mut work = self.leases.begin_work(chunk.id().session);
        for _ in 0..PUT_ATTEMPTS_MAX {
            self.admit(chunk.id(), chunk.length(), place).await?;
            let put = self.put_admitted(chunk.clone()).await;
            // If the disks have filled since their last report, wait for space.
            if !matches!(put, Err(PutError::NoSpace)) {
                work.has_succeeded = put.is_ok();
                return put;
            }
        }
        Err(PutError::NoSpace)
    }

    /// Like [`WritePath::put_chunk`], but leaves it to the disks to decide whether there is space.
    pub(super) async fn put_admitted(&self, chunk: Chunk) -> Result<(), PutError> {
        let (id, term) = (chunk.id(), self.context.consensus.term());
        // The chunk may already be stored, if the client is retrying after a lost response.
        if !self.not_on_quorum(&[id]).is_empty() {
            let holders = self.replicate(chunk, Head::Leader).await?;
            self.holders.lock().remember(id, term, holders);
        }
        Ok(())
    }

    /// Replicates a chunk in place of the leader, and returns the quorum that holds it. No command can reference the chunk until the
    /// leader has verified those holders.
    ///
    /// # Errors
    /// [`PutError`]; the client then sends the chunk to the leader.
    pub async fn stand_in(&self, chunk: Chunk) -> Result<BTreeSet<NodeId>, PutError> {
        if !self.space.own().has_space() || !self.space.quorum_has_space() {
            return Err(PutError::NoSpace);
        }
        self.replicate(chunk, Head::StandIn).await
    }

    /// Admits a chunk of `length` bytes that a client sent to a stand-in, and returns whether a quorum of the `claimed` holders
    /// confirms it. An empty `claimed` list is only a progress report: the chunk is still in transit.
    pub async fn verify_put(
        &self,
        id: ChunkId,
        length: u32,
        place: Option<FilePlace>,
        claimed: &[NodeId],
    ) -> Result<bool, PutError> {
        let mut work = self.leases.begin_work(id.session);
        self.context.peers.note_foreground_work(length as usize);
        if claimed.is_empty() {
            work.has_succeeded = true;
            return Ok(false);
        }
        self.admit(id, length, place).await?;
        let term = self.context.consensus.term();
        let confirm = async |member: Member| {
            let holds = if member.id == self.context.consensus.id() {
                self.context.content.holds(id)
            } else {
                let answer = tokio::time::timeout(
                    self.context.peers.patience(VERIFY_TIMEOUT),
                    self.context.peers.ask_for_receipt(&member, id, false),
                );
                // After a timeout the client sends the chunk here, and should not wait for the same node again.
                let answer = answer.await.inspect_err(|_| self.replicator.suspect(member.id));
                matches!(answer, Ok(Ok(Some(_))))
            };
            holds.then_some(member.id)
        };
        let mut members = self.context.consensus.members();
        members.retain(|member| claimed.contains(&member.id));
        let confirmed = futures::future::join_all(members.into_iter().map(confirm)).await;
        self.holders
            .lock()
            .remember(id, term, confirmed.into_iter().flatten().collect());
        work.has_succeeded = self.not_on_quorum(&[id]).is_empty();
        Ok(work.has_succeeded)
    }

    /// Checks that this node leads and that the cluster has space for a new chunk.
    async fn admit(&self, id: ChunkId, length: u32, place: Option<FilePlace>) -> Result<(), PutError> {
        // Checking the first byte is enough here. The command that references the chunk is checked for the full range.
        let written = place.map(|place| (place.inode, place.offset..place.offset.saturating_add(1)));
        if !self
            .gets_space(id.session, 0, || self.space.has_reserved(written.as_slice()))
            .await
        {
            return Err(PutError::NoSpace);
        }
        if !self.context.consensus.is_leader() {
            return Err(PutError::NotLeader(self.context.consensus.leader()));
        }
        self.space.accept(u64::from(length));
        Ok(())
    }

    async fn replicate(&self, chunk: Chunk, head: Head) -> Result<BTreeSet<NodeId>, PutError> {
        let replicated = self.replicator.replicate(chunk, head).await;
        replicated.map_err(|refusals| self.put_error(&refusals))
    }

    /// Applies a mutation exactly once, however often it is retried.
    ///
    /// # Errors
    /// [`TooFragmented`] if it would replace too many extents. Nothing was changed, and it can be retried after compaction.
    pub async fn mutate(&self, mutation: Mutation) -> Result<ClientResponse, TooFragmented> {
        let session = mutation.request.session;
        let within_bounds = mutation
            .command
            .validate(session)
            .and_then(|()| mutation.command.validate_bytes());
        if let Err(error) = within_bounds {
            return Ok(ClientResponse::Refused(Refusal::Invalid {
                reason: format!("the command is out of bounds: {error}"),
            }));
        }
        let support = support_of(&mutation.command, self.context.placement.feature_level());
        if support == Support::Later {
            return Ok(Refusal::unavailable("not all members are known to run this version yet").into());
        }
        let stored = stored_chunks(&mutation);
        let refuse = |verdict| LogBody::Refuse {
            request: mutation.request,
            verdict,
        };
        if support == Support::None {
            return Ok(self.propose(refuse(FsError::NotSupported)).await);
        }
        let refusal = refuse(FsError::NoSpace);
        let has_reserved = || {
            let written = mutation.command.written_ranges();
            written.is_some_and(|written| self.space.has_reserved(&written))
        };
        let reserved_bytes = self.space.newly_reserved_bytes(&mutation.command);
        // Snapshots must not give way to a reservation that would then fail.
        if reserved_bytes > 0
            && reserved_bytes > self.space.cluster_bytes().1
            && self.space.exceeds_quota(&mutation.command, reserved_bytes)
        {
            return Ok(self.propose(refuse(FsError::QuotaExceeded)).await);
        }
        let grant = if (mutation.command.frees_space() && reserved_bytes == 0)
            || (mutation.command.restore_source().is_some() && self.space.quorum_has_metadata_reserve())
        {
            Grant::FreeSpace
        } else {
            self.grant(&mutation, reserved_bytes, has_reserved).await
        };
        let result = if grant == Grant::Nothing {
            self.propose(refusal).await
        } else {
            let unconfirmed = self.unconfirmed(&stored).await;
            if !unconfirmed.is_empty() {
                return Ok(ClientResponse::Refused(Refusal::PutAgain { chunks: unconfirmed }));
            }
            // Only the log knows whether a rename needs space.
            let spare = (!self.context.consensus.has_room()).then(|| Box::new(mutation.clone()));
            match self.decide_with(grant, LogBody::Call(mutation), &stored).await {
                Ok(ApplyResult::TooFragmented(fragmented)) => return Err(fragmented),
                // Usually a confirmation has only expired. Then no chunk is listed, and the client repeats just the command.
                Err(ProposeError::Overtaken) => ClientResponse::Refused(Refusal::PutAgain {
                    chunks: self.unconfirmed(&stored).await,
                }),
                Err(ProposeError::NoSpace) if self.space.quorum_has_space() => Refusal::unavailable(
                    "the disk of the leader is full and others have space: leadership is being transferred",
                )
                .into(),
                Err(ProposeError::NoSpace) if !self.space.quorum_keeps_free(0) => {
                    Box::pin(self.wait_for_log(spare, refusal)).await
                }
                Err(ProposeError::NoSpace) => self.propose(refusal).await,
                decided => reply_to(decided),
            }
        };
        if matches!(result, ClientResponse::Outcome(_)) {
            self.holders.lock().forget(&stored);
        }
        Ok(result)
    }

    /// Waits for space for a mutation that the log has rejected. Without a copy of the mutation, the client must repeat it first.
    async fn wait_for_log(&self, mutation: Option<Box<Mutation>>, refusal: LogBody) -> ClientResponse {
        let repeat = ClientResponse::Refused(Refusal::PutAgain { chunks: Vec::new() });
        let Some(mutation) = mutation else { return repeat };
        match self.grant(&mutation, 0, || false).await {
            Grant::Nothing => self.propose(refusal).await,
            Grant::FreeSpace => repeat,
            grant @ Grant::MetadataReserve => {
                match self.decide_with(grant, LogBody::Call(*mutation), &[]).await {
                    Err(ProposeError::NoSpace) => repeat,
                    decided => reply_to(decided),
                }
            }
        }
    }

    /// Commits an internal command that references `chunk`, which was stored through this node.
    pub async fn commit_with_chunk(
        &self,
        body: LogBody,
        chunk: ChunkId,
    ) -> Result<ApplyResult, ProposeError> {
        if !self.unconfirmed(&[chunk]).await.is_empty() {
            return Err(ProposeError::Overtaken);
        }
        let decided = self.decide(body, &[chunk]).await;
        self.holders.lock().forget(&[chunk]);
        decided
    }

    /// Commits a maintenance command that references no chunks.
    pub async fn housekeep(&self, body: LogBody) -> Result<ApplyResult, ProposeError> {
        self.decide(body, &[]).await
    }

    /// Returns the timestamp that a change would get now, which is at least that of every earlier change. Returns `None` until the
    /// clock has been compared with a majority.
    pub fn time(&self) -> Option<Timestamp> {
        self.context.stamps.told()
    }

    /// Opens a session. If `key` is given, it is stored to authenticate the session's client. A session with a mount `token` needs
    /// a key.
    pub async fn open_session(
        &self,
        session: SessionId,
        mut description: String,
        key: Option<SessionKey>,
        token: Option<TokenId>,
    ) -> ClientResponse {
        // Limit the length: the description is only informational, and must be stored even on a full disk.
        description.truncate(description.floor_char_boundary(SESSION_DESCRIPTION_BYTES_MAX));
        let has_keys = self.context.placement.feature_level() >= level::BOUNDED_WORK;
        let body = match (key, token) {
            (Some(key), Some(token)) => LogBody::OpenScopedSession {
                session,
                description,
                key,
                token,
            },
            (None, Some(_)) => {
                let reason = String::from("a session with a mount token needs a secret");
                return Refusal::Invalid { reason }.into();
            }
            (Some(key), None) if has_keys => LogBody::OpenSessionWithKey {
                session,
                description,
                key,
            },
            (_, None) => LogBody::OpenSession { session, description },
        };
        match self.propose(body).await {
            ClientResponse::Outcome(Err(FsError::NoSpace)) => {
                let reason = String::from(
                    "too many mounts use this mount token, or mount tokens in general: unmount some, or wait a minute if \
                     some have ended",
                );
                Refusal::Invalid { reason }.into()
            }
            reply => reply,
        }
    }

    /// Sets the number of replicas of each chunk. The effective number is limited by the number of nodes that store data.
    pub async fn set_replicas(&self, replicas: u8) -> ClientResponse {
        // Below this level the command has no effect.
        if self.context.placement.feature_level() < level::AUDITS {
            return Refusal::unavailable("not all members are known to support chunk placement yet").into();
        }
        self.propose(LogBody::SetReplicas { replicas }).await
    }

    /// Creates, replaces or revokes an HTTP API token.
    pub async fn set_token(&self, id: TokenId, token: Option<Token>) -> ClientResponse {
        if self.context.placement.feature_level() < level::TOKENS {
            return Refusal::unavailable("not all members are known to support tokens yet").into();
        }
        self.propose(LogBody::SetToken { id, token }).await
    }

    /// Fails a mutation with `verdict`, unless it has been applied before.
    pub async fn reject(&self, request: quorumfs_proto::RequestId, verdict: FsError) -> ClientResponse {
        self.propose(LogBody::Refuse { request, verdict }).await
    }

    /// Ends a session.
    pub async fn end_session(&self, session: SessionId) -> ClientResponse {
        self.propose(LogBody::EndSession { session }).await
    }

    async fn propose(&self, body: LogBody) -> ClientResponse {
        reply_to(self.decide(body, &[]).await)
    }

    fn decide(
        &self,
        body: LogBody,
        stored: &[ChunkId],
    ) -> impl Future<Output = Result<ApplyResult, ProposeError>> {
        self.decide_with(Grant::FreeSpace, body, stored)
    }

    /// Timestamps and commits a command, provided that the `stored` chunks are still on a quorum when it is proposed.
    async fn decide_with(
        &self,
        grant: Grant,
        body: LogBody,
        stored: &[ChunkId],
    ) -> Result<ApplyResult, ProposeError> {
        let stamp = self.context.stamps.stamp().await;
        let inline_bytes = match &body {
            LogBody::Call(mutation) => mutation.command.inline_bytes() as u64,
            _ => 0,
        };
        let began = Instant::now();
        let command = LogCommand { stamp, body };
        // The holders may have been replaced while the command waited for admission.
        let still_held = || stored.is_empty() || self.not_on_quorum(stored).is_empty();
        let decided = self
            .context
            .consensus
            .propose_if(command, grant == Grant::MetadataReserve, still_held)
            .await;
        let ending = Ending::of(&decided);
        self.metrics.commits.record(ending, 0, began.elapsed());
        if inline_bytes > 0 && ending == Ending::Done {
            self.space.accept(inline_bytes);
            let counted = &self.metrics.replication.inline_bytes;
            counted.fetch_add(inline_bytes, Ordering::Relaxed);
        }
        decided
    }

    /// Returns the error for the client when too few replicas were made.
    fn put_error(&self, refusals: &[(NodeId, ReplicaError)]) -> PutError {
        for (node, refusal) in refusals {
            if refusal.is_full() {
                self.space.note_disk_full(*node);
            }
        }
        if !self.space.quorum_has_space() {
            return PutError::NoSpace;
        }
        if refusals.is_empty() {
            return PutError::Unavailable(String::from("too many nodes are stalled or slow"));
        }
        let reasons: Vec<String> = refusals
            .iter()
            .map(|(node, refusal)| format!("node {}: {refusal}", node.slot))
            .collect();
        warn!(reasons = reasons.join("; "), "a chunk did not reach a quorum");
        PutError::Unavailable(reasons.join("; "))
    }

    /// Returns the chunks that are not known to be on a quorum, after querying the peers about them.
    async fn unconfirmed(&self, stored: &[ChunkId]) -> Vec<ChunkId> {
        if stored.is_empty() {
            return Vec::new();
        }
        let term = self.context.consensus.term();
        let unknown = self.not_on_quorum(stored);
        if unknown.is_empty() {
            return unknown;
        }
        debug!(
            chunks = unknown.len(),
            "asking the peers which chunks of another term they hold"
        );
        let own = self.context.consensus.id();
        let mut holders: HashMap<ChunkId, BTreeSet<NodeId>> = HashMap::new();
        for id in &unknown {
            let here = self.context.content.holds(*id).then_some(own);
            holders.insert(*id, here.into_iter().collect());
        }
        let others: Vec<Member> = self
            .context
            .consensus
            .members()
            .into_iter()
            .filter(|member| member.id != own)
            .collect();
        let ask = |member| {
            self.context
                .peers
                .held(member, &unknown)
                .map(move |answer| (member, answer))
        };
        let mut answers = FuturesUnordered::from_iter(others.iter().map(ask));
        let (quorum, mut answered) = (self.context.placement.quorum(), BTreeSet::from([own]));
        let is_quorum = |nodes: &BTreeSet<NodeId>| quorum.is_enough(|node| nodes.contains(node));
        while !holders.values().all(is_quorum) {
            // The previous leader may never respond. Resending the chunks is faster than waiting for the full timeout.
            let patience = if is_quorum(&answered) {
                self.context.peers.patience(STALL_TIME)
            } else {
                HELD_TIMEOUT
            };
            let next = tokio::time::timeout(patience, answers.next());
            let Ok(Some((member, answer))) = next.await else {
                break;
            };
            let Ok(held) = answer else { continue };
            answered.insert(member.id);
            for (id, _) in unknown.iter().zip(held).filter(|(_, held)| *held) {
                holders.entry(*id).or_default().insert(member.id);
            }
        }
        {
            let mut known = self.holders.lock();
            for (id, nodes) in holders {
                known.remember(id, term, nodes);
            }
        }
        self.not_on_quorum(&unknown)
    }

    /// Returns the chunks that are not known to be on a quorum.
    fn not_on_quorum(&self, stored: &[ChunkId]) -> Vec<ChunkId> {
        let (term, quorum) = (self.context.consensus.term(), self.context.placement.quorum());
        let known = self.holders.lock();
        known.not_on_quorum(stored, term, &quorum, Instant::now())
    }
}

/// Converts the result of a proposal into a client response.
fn reply_to(decided: Result<ApplyResult, ProposeError>) -> ClientResponse {
    match decided {
        Ok(ApplyResult::Outcome(outcome)) => ClientResponse::Outcome(outcome),
        Ok(ApplyResult::Done) => ClientResponse::Session(SessionState::default()),
        Ok(ApplyResult::UnknownSession) => ClientResponse::Refused(Refusal::UnknownSession),
        Ok(ApplyResult::WrongKey) => ClientResponse::Refused(Refusal::Invalid {
            reason: String::from("another client has opened a session with this id"),
        }),
        Ok(ApplyResult::StaleSequence) => ClientResponse::Refused(Refusal::StaleSequence),
        Ok(ApplyResult::TooFragmented(fragmented)) => {
            let inode = fragmented.inode;
            Refusal::unavailable(format!(
                "inode {inode} has too many extents to be overwritten by one command"
            ))
            .into()
        }
        Ok(ApplyResult::NeverDecided) => ClientResponse::Refused(Refusal::NeverDecided),
        Err(error) => Refusal::from(error).into(),
    }
}

fn stored_chunks(mutation: &Mutation) -> Vec<ChunkId> {
    let stored = mutation
        .command
        .chunks
        .iter()
        .filter(|chunk| matches!(chunk.body, ChunkBody::Stored));
    stored.map(|chunk| chunk.id).collect()
}
