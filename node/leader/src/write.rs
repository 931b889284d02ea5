//! The write path: data goes to f + 1 members first, and then the command goes to the log.
//!
//! 1. [`WritePath::put_chunk`] replicates a chunk (`chain`). It returns once a quorum (`Placement::quorum`)
//!    has the chunk on disk, and remembers the holders. With more nodes than replicas, a client may instead
//!    send the chunk to one of its holders ([`WritePath::relay`]) and report that to the leader, which
//!    checks with the holders ([`WritePath::verify_put`]).
//! 2. [`WritePath::mutate`] proposes a command only if a quorum has confirmed each of its chunks to this node
//!    in the current term (P2). A new leader queries its peers, and the client resends any chunks that they
//!    do not confirm. The quorum is checked again when the command is admitted to the log.
//!
//! Every result comes from the log, including ENOSPC: when space is short, the leader proposes a rejection in
//! place of the command. The retry of a command that was already applied thus gets its original result (P4).
//!
//! A write that does not fit waits for as long as space is being freed. The wait counts as progress, so its
//! client neither suspects the leader nor times out. It ends as soon as the node loses its leadership or its
//! quorum.

mod chain;
mod declared;
mod holders;
mod targets;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use quorumfs_flow::Activity;
use quorumfs_proto::call::{Mutation, SessionState};
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::command::NameUse;
use quorumfs_proto::journal::Attribution;
use quorumfs_proto::limits::{HELD_ASKED_MAX, QUEUE_BYTES_MAX};
use quorumfs_proto::measure::Ending;
use quorumfs_proto::session_client::sentence;
use quorumfs_proto::{
    Chunk, ChunkBody, ChunkId, ClientResponse, Command, FsError, InodeNumber, Member, NodeId, Operation,
    Refusal, SessionClient, SessionId, level,
};
use quorumfs_wire::ClientFacts;
use tracing::{debug, warn};

use self::chain::{Head, Replicator};
use self::holders::Holders;
use super::footprint;
use super::leases::Leases;
use crate::metrics::Metrics;
use quorumfs_consensus::ProposeError;
use quorumfs_metadata::{ApplyResult, LogBody, LogCommand, SessionKey, Token, TokenId, TooFragmented};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::peers::STALL_TIME;
use quorumfs_node_cluster::replication::recovery::Recovery;
use quorumfs_node_cluster::replication::space::SpaceMonitor;

/// Maximum time to wait for peers to report their chunks, while fewer than a quorum have responded.
const HELD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time, on a fast link, for a holder to confirm a chunk that a relay replicated. After that, the
/// client sends the chunk to the leader.
const VERIFY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum number of times that a put is admitted, and then finds that other puts have taken the space.
const PUT_ATTEMPTS_MAX: u32 = 16;
/// Intervals at which a waiting write checks the free space, and scans the deleted files that its session
/// holds.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
const HOLDS_INTERVAL: Duration = Duration::from_millis(200);
/// The most data that a command may bring into the metadata reserve.
const RESERVE_DATA_BYTES_MAX: usize = 64 << 10;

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

/// What a write needs space for.
#[derive(Clone, Copy)]
enum Need<'a> {
    /// A command with all its data.
    Log,
    /// Chunks that are stored before their command.
    Chunks,
    /// The ranges that a command reserves.
    Reservation(&'a Command),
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
            holders: Mutex::default(),
        })
    }

    /// Stores a chunk whose checksums have been verified. `place` is its position in a file, if known. The
    /// chunk is durable on f + 1 members when this returns, and the remaining replicas are completed in the
    /// background.
    #[quorumfs_macros::compiled_once]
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
        let id = chunk.id();
        let term = self.context.consensus.term();
        // The chunk may already be stored, if the client is retrying after a lost response.
        if !self.not_on_quorum(&[id]).is_empty() {
            let holders = self.replicate(chunk, Head::Leader).await?;
            self.holders.lock().remember(id, term, holders);
        }
        Ok(())
    }

    /// Replicates a chunk in place of the leader, and returns the quorum that holds it. No command can
    /// reference the chunk until the leader has verified those holders.
    ///
    /// # Errors
    /// [`PutError`]; the client then sends the chunk to the leader.
    #[quorumfs_macros::compiled_once]
    pub async fn relay(&self, chunk: Chunk) -> Result<BTreeSet<NodeId>, PutError> {
        if !self.space.own().has_space() || !self.space.quorum_has_space() {
            return Err(PutError::NoSpace);
        }
        self.replicate(chunk, Head::Relay).await
    }

    /// Admits a chunk of `length` bytes that a client sent to a relay, and returns whether a quorum of the
    /// `claimed` holders confirms it. An empty `claimed` list is only a progress report: the chunk is still
    /// in transit.
    #[quorumfs_macros::compiled_once]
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
        let mut members = self.context.consensus.members();
        members.retain(|member| claimed.contains(&member.id));
        let confirming = members.into_iter().map(|member| self.confirm_holder(member, id));
        let confirmed = futures::future::join_all(confirming).await;
        self.holders
            .lock()
            .remember(id, term, confirmed.into_iter().flatten().collect());
        work.has_succeeded = self.not_on_quorum(&[id]).is_empty();
        Ok(work.has_succeeded)
    }

    /// Returns the ID of `member` if it confirms in time that it holds the chunk `id`.
    async fn confirm_holder(&self, member: Member, id: ChunkId) -> Option<NodeId> {
        let holds = if member.id == self.context.consensus.id() {
            self.context.content.holds(id)
        } else {
            let answer = tokio::time::timeout(
                self.context.peers.patience(VERIFY_TIMEOUT),
                self.context.peers.ask_for_receipt(&member, id, false),
            );
            // After a timeout the client sends the chunk here, and should not wait for the same node
            // again.
            let answer = answer.await.inspect_err(|_| self.replicator.suspect(member.id));
            matches!(answer, Ok(Ok(Some(_))))
        };
        holds.then_some(member.id)
    }

    /// Checks that this node leads and that the cluster has space for a new chunk.
    async fn admit(&self, id: ChunkId, length: u32, place: Option<FilePlace>) -> Result<(), PutError> {
        // Checking the first byte is enough here. The command that references the chunk is checked for the
        // full range.
        let written = place.map(|place| (place.inode, place.offset..place.offset.saturating_add(1)));
        if !self
            .gets_space(id.session, Need::Chunks, || {
                self.space.has_reserved(written.as_slice())
            })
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

    /// Applies a mutation exactly once, however often it is retried.
    ///
    /// # Errors
    /// [`TooFragmented`] if it would replace too many extents. Nothing was changed, and it can be retried
    /// after compaction.
    #[quorumfs_macros::compiled_once]
    pub async fn mutate(
        &self,
        mutation: Mutation,
        by: &Attribution,
    ) -> Result<ClientResponse, TooFragmented> {
        let request = mutation.request;
        let command = &mutation.command;
        let within_bounds = command
            .validate(request.session)
            .and_then(|()| command.validate_bytes());
        if let Err(error) = within_bounds {
            return Ok(ClientResponse::Refused(Refusal::Invalid {
                reason: format!("the command is out of bounds: {error}"),
            }));
        }
        // Callers pass this error on, until the last member has been upgraded.
        let level = self.context.feature_level();
        if command.signatures().any(|signature| signature.level > level) {
            return Ok(self.reject(request, FsError::NotSupported).await);
        }
        let stored = stored_chunks(&mutation);
        let reserved_bytes = self.space.newly_reserved_bytes(command);
        let has_reserved = || {
            let written = command.written_ranges();
            written.is_some_and(|written| self.space.has_reserved(&written))
        };
        // Snapshots must not give way to a reservation that would then fail.
        if reserved_bytes > 0
            && reserved_bytes > self.space.cluster_bytes().1
            && self.space.exceeds_quota(command, reserved_bytes)
        {
            return Ok(self.reject(request, FsError::QuotaExceeded).await);
        }
        let mut is_on_reserve = false;
        let grant = if is_deletion(command) && !Box::pin(self.gets_history_space(&mutation)).await {
            Grant::Nothing
        } else if (command.frees_space() && reserved_bytes == 0)
            || (command.may_use_metadata_reserve() && self.space.quorum_has_metadata_reserve())
        {
            is_on_reserve = self.has_only_reserve();
            Grant::FreeSpace
        } else {
            self.grant(&mutation, reserved_bytes, has_reserved).await
        };
        is_on_reserve |= grant == Grant::MetadataReserve;
        let result = if grant == Grant::Nothing {
            self.reject(request, FsError::NoSpace).await
        } else {
            let reservation = (reserved_bytes > 0).then(|| self.space.begin_reservation(reserved_bytes));
            if matches!(reservation, Some(None)) {
                return Ok(Refusal::unavailable("recent calls may have taken the space").into());
            }
            let unconfirmed = self.unconfirmed(&stored).await;
            if !unconfirmed.is_empty() {
                return Ok(ClientResponse::Refused(Refusal::PutAgain { chunks: unconfirmed }));
            }
            let is_confined =
                !command.chunks.is_empty() && self.context.view().session_token(request.session).is_some();
            if is_confined
                && let Err(refusal) = Box::pin(declared::check(&self.context, &command.chunks)).await
            {
                // A holder may have failed, so the next put must replicate the chunk again.
                self.holders.lock().forget(&stored);
                return Ok(refusal.into());
            }
            // Only the log knows whether a rename needs space.
            let spare = (!self.context.consensus.has_room()).then(|| Box::new(mutation.clone()));
            let body = self.body_of(mutation, by, is_on_reserve);
            match self.decide(grant, body, &stored).await {
                Ok(ApplyResult::TooFragmented(fragmented)) => return Err(fragmented),
                // Usually a confirmation has only expired. Then no chunk is listed, and the client repeats
                // just the command.
                Err(ProposeError::Overtaken) => ClientResponse::Refused(Refusal::PutAgain {
                    chunks: self.unconfirmed(&stored).await,
                }),
                Err(ProposeError::NoSpace) if self.space.quorum_has_space() => Refusal::unavailable(
                    "the disk of the leader is full and others have space: leadership is being transferred",
                )
                .into(),
                Err(ProposeError::NoSpace) if !self.space.quorum_keeps_free(0) => {
                    Box::pin(self.wait_for_log(spare, by)).await
                }
                Err(ProposeError::NoSpace) => self.reject(request, FsError::NoSpace).await,
                decided => reply_to(decided),
            }
        };
        if matches!(result, ClientResponse::Outcome(_)) {
            self.holders.lock().forget(&stored);
        }
        Ok(result)
    }

    /// Returns the log entry of a client's mutation.
    fn body_of(&self, mutation: Mutation, by: &Attribution, is_on_reserve: bool) -> LogBody {
        if self.context.feature_level() < level::JOURNAL {
            return LogBody::Call(mutation);
        }
        let by = Attribution {
            is_on_reserve,
            ..by.clone()
        };
        LogBody::CallBy(mutation, Box::new(by))
    }

    /// Whether the disks are too full for ordinary commands.
    fn has_only_reserve(&self) -> bool {
        !self.context.consensus.has_room() || (self.space.is_any_full() && !self.space.quorum_has_space())
    }

    /// Waits for space for a mutation that the log has rejected. Without a copy of the mutation, the client
    /// must repeat it first.
    async fn wait_for_log(&self, mutation: Option<Box<Mutation>>, by: &Attribution) -> ClientResponse {
        let repeat = ClientResponse::Refused(Refusal::PutAgain { chunks: Vec::new() });
        let Some(mutation) = mutation else { return repeat };
        match self.grant(&mutation, 0, || false).await {
            Grant::Nothing => self.reject(mutation.request, FsError::NoSpace).await,
            Grant::FreeSpace => repeat,
            grant @ Grant::MetadataReserve => {
                match self.decide(grant, self.body_of(*mutation, by, true), &[]).await {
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
        let decided = self.decide(Grant::FreeSpace, body, &[chunk]).await;
        self.holders.lock().forget(&[chunk]);
        decided
    }

    /// Commits a maintenance command that references no chunks.
    pub async fn housekeep(&self, body: LogBody) -> Result<ApplyResult, ProposeError> {
        self.decide(Grant::FreeSpace, body, &[]).await
    }

    /// Returns the client that opens a session with this `description` and these `facts`, as the log will
    /// show it. Below [`level::SESSION_FIELDS`] the log takes only the description, so the facts must not
    /// count.
    pub fn client_of(&self, description: String, facts: Option<&ClientFacts>) -> SessionClient {
        match facts.filter(|_| self.stores_session_fields()) {
            Some(facts) => facts.with_description(description).bounded(),
            None => sentence::parse(&SessionClient::other(&description).bounded().description),
        }
    }

    fn stores_session_fields(&self) -> bool {
        self.context.feature_level() >= level::SESSION_FIELDS
    }

    /// Opens a session for the result of [`WritePath::client_of`], and stores `key` to authenticate it.
    #[quorumfs_macros::compiled_once]
    pub async fn open_session(
        &self,
        session: SessionId,
        client: SessionClient,
        key: SessionKey,
        token: Option<TokenId>,
    ) -> ClientResponse {
        let body = match token {
            _ if self.stores_session_fields() => LogBody::OpenClientSession {
                session,
                client: Box::new(client),
                key,
                token,
            },
            Some(token) => LogBody::OpenScopedSession {
                session,
                description: client.description,
                key,
                token,
            },
            None => LogBody::OpenSessionWithKey {
                session,
                description: client.description,
                key,
            },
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

    /// Sets the number of replicas of each chunk. The effective number is limited by the number of nodes that
    /// store data.
    #[quorumfs_macros::compiled_once]
    pub async fn set_replicas(&self, replicas: u8) -> ClientResponse {
        self.propose(LogBody::SetReplicas { replicas }).await
    }

    /// Creates, replaces or revokes an HTTP API token.
    #[quorumfs_macros::compiled_once]
    pub async fn set_token(&self, id: TokenId, token: Option<Token>) -> ClientResponse {
        self.propose(LogBody::SetToken { id, token }).await
    }

    /// Fails a mutation with `verdict`, unless it has been applied before.
    #[quorumfs_macros::compiled_once]
    pub async fn reject(&self, request: quorumfs_proto::RequestId, verdict: FsError) -> ClientResponse {
        self.propose(LogBody::Refuse { request, verdict }).await
    }

    /// Ends a session.
    #[quorumfs_macros::compiled_once]
    pub async fn end_session(&self, session: SessionId) -> ClientResponse {
        self.propose(LogBody::EndSession { session }).await
    }

    /// Ends the session of a client that is exiting.
    #[quorumfs_macros::compiled_once]
    pub async fn close_session(&self, session: SessionId) -> ClientResponse {
        self.propose(LogBody::CloseSession { session }).await
    }

    async fn propose(&self, body: LogBody) -> ClientResponse {
        reply_to(self.housekeep(body).await)
    }

    /// Timestamps and commits a command, provided that the `stored` chunks are still on a quorum when it is
    /// proposed.
    async fn decide(
        &self,
        grant: Grant,
        body: LogBody,
        stored: &[ChunkId],
    ) -> Result<ApplyResult, ProposeError> {
        self.context.first_raise().await?;
        let stamp = self.context.stamps.stamp().await;
        let inline_bytes = body
            .mutation()
            .map_or(0, |mutation| mutation.command.inline_bytes() as u64);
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

    /// Returns the quorum that holds `chunk`, or the error for the client if too few replicas were made.
    async fn replicate(&self, chunk: Chunk, head: Head) -> Result<BTreeSet<NodeId>, PutError> {
        let refusals = match self.replicator.replicate(chunk, head).await {
            Ok(holders) => return Ok(holders),
            Err(refusals) => refusals,
        };
        let mut reasons = Vec::new();
        for (node, refusal) in refusals {
            if refusal.is_full() {
                self.space.note_disk_full(node);
            }
            reasons.push(format!("node {}: {refusal}", node.slot));
        }
        if !self.space.quorum_has_space() {
            return Err(PutError::NoSpace);
        }
        if reasons.is_empty() {
            return Err(PutError::Unavailable("too many nodes are stalled or slow".into()));
        }
        let reasons = reasons.join("; ");
        warn!(reasons, "a chunk did not reach a quorum");
        Err(PutError::Unavailable(reasons))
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
        let here = |id: &ChunkId| BTreeSet::from_iter(self.context.content.holds(*id).then_some(own));
        let mut holders = Vec::from_iter(unknown.iter().map(here));
        let others = self.context.others();
        let ask = |member| {
            self.context
                .peers
                .held(member, &unknown)
                .map(move |answer| (member, answer))
        };
        let mut answers = FuturesUnordered::from_iter(others.iter().map(ask));
        let quorum = self.context.placement.quorum();
        let mut answered = BTreeSet::from([own]);
        let is_quorum = |nodes: &BTreeSet<NodeId>| quorum.is_enough(|node| nodes.contains(node));
        while !holders.iter().all(is_quorum) {
            // The previous leader may never respond. Resending the chunks is faster than waiting for the full
            // timeout.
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
            for (nodes, held) in holders.iter_mut().zip(held) {
                if held {
                    nodes.insert(member.id);
                }
            }
        }
        {
            let mut known = self.holders.lock();
            for (id, nodes) in unknown.iter().zip(holders) {
                known.remember(*id, term, nodes);
            }
        }
        self.not_on_quorum(&unknown)
    }

    /// Returns the chunks that are not known to be on a quorum.
    fn not_on_quorum(&self, stored: &[ChunkId]) -> Vec<ChunkId> {
        let term = self.context.consensus.term();
        let quorum = self.context.placement.quorum();
        let known = self.holders.lock();
        known.not_on_quorum(stored, term, &quorum, Instant::now())
    }

    /// Like [`WritePath::gets_space`], but breaks a deadlock. A mount holds all newly deleted files while a
    /// creation or a rename is in flight, because the reply may refer to them. Such a command cannot wait for
    /// their space, so it uses the metadata reserve.
    async fn grant(
        &self,
        mutation: &Mutation,
        reserved_bytes: u64,
        has_reserved: impl Fn() -> bool,
    ) -> Grant {
        let session = mutation.request.session;
        let command = &mutation.command;
        let need = if reserved_bytes > 0 {
            Need::Reservation(command)
        } else if stored_chunks(mutation).is_empty() {
            Need::Log
        } else {
            Need::Chunks
        };
        let is_in_the_way = async {
            let only_writes = command
                .written_ranges()
                .is_some_and(|written| !written.is_empty());
            if only_writes || !matches!(need, Need::Log) || command.inline_bytes() > RESERVE_DATA_BYTES_MAX {
                return false;
            }
            let held = || {
                self.context
                    .view()
                    .unlinked_held_by(session, InodeNumber(0), HELD_ASKED_MAX)
                    .unwrap_or_default()
            };
            let before = held();
            while held().iter().all(|inode| before.binary_search(inode).is_ok()) {
                tokio::time::sleep(HOLDS_INTERVAL).await;
            }
            self.space.quorum_has_metadata_reserve()
        };
        tokio::select! {
            biased;
            fits = self.gets_space(session, need, has_reserved) => {
                if fits { Grant::FreeSpace } else { Grant::Nothing }
            }
            true = is_in_the_way => Grant::MetadataReserve,
        }
    }

    /// Returns `false` if a deletion must fail with ENOSPC, because snapshots cannot keep what it deletes.
    /// Like a write, it waits while snapshots give way.
    async fn gets_history_space(&self, mutation: &Mutation) -> bool {
        let fits = || {
            !self.space.is_history_full()
                || footprint::names_only_unkept_files(&self.context.view(), &mutation.command)
        };
        fits() || self.gets_space(mutation.request.session, Need::Log, fits).await
    }

    /// Returns `false` if the `need` of `session` must fail with ENOSPC.
    /// `has_reserved` tells whether an earlier reservation covers its data. A node that no longer leads
    /// returns `true`, and leaves the decision to its successor.
    async fn gets_space(&self, session: SessionId, need: Need<'_>, has_reserved: impl Fn() -> bool) -> bool {
        let reserved_bytes = match need {
            Need::Reservation(command) => self.space.newly_reserved_bytes(command),
            Need::Log | Need::Chunks => 0,
        };
        let free_bytes = || {
            self.space.judge(|view, claims| {
                view.present
                    .forecast
                    .data_bytes
                    .saturating_sub(claims.reserved_bytes)
            })
        };
        let fits = || match need {
            Need::Log => self.has_space(session, &has_reserved) || self.log_bridges_opening(session),
            Need::Chunks => self.has_space(session, &has_reserved),
            // Another call may have reserved part of the range meanwhile.
            Need::Reservation(command) => {
                self.space.newly_reserved_bytes(command) <= self.space.cluster_bytes().1
            }
        };
        if fits() {
            return true;
        }
        // Background work never waits: it must not cause snapshots to be deleted, and space may return only
        // after it has ended.
        if self.context.view().only_makes_content(session) {
            return false;
        }
        // Nothing is freed or refused for lack of space that an opening disk may have.
        while self.context.consensus.is_leader() && self.space.awaits_disk() {
            self.waiting.advance();
            tokio::time::sleep(CHECK_INTERVAL).await;
            if fits() {
                return true;
            }
        }
        if reserved_bytes > self.space.cluster_bytes().0 {
            return false;
        }
        let mut waiter = self.space.demand.enter(reserved_bytes, free_bytes());
        while self.context.consensus.is_leader() && !fits() {
            if waiter.is_hopeless(free_bytes()) {
                return false;
            }
            self.waiting.advance();
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        true
    }

    /// Like [`WritePath::has_space`], for data that can stay in the log until the opening disks take it.
    fn log_bridges_opening(&self, session: SessionId) -> bool {
        let writers = self.leases.writers();
        let queues = if writers.contains(&session) {
            0
        } else {
            writers.len() as u64
        };
        self.space.awaits_disk() && self.space.quorum_takes_inline_data(queues * QUEUE_BYTES_MAX)
    }

    /// Whether there is space for more data from `session`. Only holders of write leases may use the space
    /// reserved for write-back.
    fn has_space(&self, session: SessionId, has_reserved: impl Fn() -> bool) -> bool {
        let writers = self.leases.writers();
        if writers.contains(&session) {
            return self.space.quorum_keeps_free(0);
        }
        let reserved_bytes = writers.len() as u64 * QUEUE_BYTES_MAX;
        let keeps_reserve = writers.is_empty() || self.space.quorum_keeps_free(reserved_bytes);
        (keeps_reserve && self.space.quorum_has_space()) || has_reserved()
    }
}

/// Converts the result of a proposal into a client response.
fn reply_to(decided: Result<ApplyResult, ProposeError>) -> ClientResponse {
    let refusal = match decided {
        Ok(ApplyResult::Outcome(outcome)) => return ClientResponse::Outcome(outcome),
        Ok(ApplyResult::Done) => return ClientResponse::Session(SessionState::default()),
        Ok(ApplyResult::UnknownSession) => Refusal::UnknownSession,
        Ok(ApplyResult::WrongKey) => Refusal::Invalid {
            reason: "another client has opened a session with this id".into(),
        },
        Ok(ApplyResult::StaleSequence) => Refusal::StaleSequence,
        Ok(ApplyResult::TooFragmented(TooFragmented { inode, .. })) => Refusal::unavailable(format!(
            "inode {inode} has too many extents to be overwritten by one command"
        )),
        Ok(ApplyResult::NeverDecided) => Refusal::NeverDecided,
        Err(error) => error.into(),
    };
    refusal.into()
}

/// Whether `command` removes a name or an extended attribute, and the application can still be told that it
/// has failed.
fn is_deletion(command: &Command) -> bool {
    let removes = |operation: &Operation| {
        matches!(operation, Operation::RemoveXattr { .. })
            || operation
                .signature()
                .names()
                .any(|(.., used)| used == NameUse::Removed)
    };
    command.operations.iter().any(removes) && !command.is_deferred()
}

fn stored_chunks(mutation: &Mutation) -> Vec<ChunkId> {
    let stored = mutation
        .command
        .chunks
        .iter()
        .filter(|chunk| matches!(chunk.body, ChunkBody::Stored));
    stored.map(|chunk| chunk.id).collect()
}

/// The space that a command may use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Grant {
    Nothing,
    FreeSpace,
    MetadataReserve,
}
