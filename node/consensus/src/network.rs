//! openraft's messages between nodes.
//!
//! Each message is addressed: it names the node it is for by slot and incarnation. A node that was wiped has
//! a new incarnation at the old address and refuses messages for the old one; otherwise it would vote and
//! acknowledge for entries that it has lost.
//!
//! Appends use one long bidirectional stream with many requests in flight, on a connection of their own, so
//! that no heartbeat waits behind them. Snapshots use the bulk connection.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt, TryFutureExt as _};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use quorumfs_proto::{Addresses, Member, codec};
use quorumfs_wire as wire;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::commit_only;
use super::credentials::Introducer;
use super::cutoff::{Cutoff, Overtaken};
use super::fatal::FatalSignal;
use super::heartbeats::{Heartbeats, LivenessEpoch, SlowLinks};
use super::laggards::Laggards;
use super::options::ConsensusOptions;
use super::repeats::Previous;
use super::snapshot::{INSTALL_TIMEOUT, PROGRESS_TIMEOUT, Snapshot, SnapshotData, parts};
use super::spares::Followers;
use super::types::{SnapshotMeta, TypeConfig, Vote, VoterId};
use super::vote_request::WireVoteRequest;
use crate::transport::{Peer, Purpose, Transport};

/// Timeout of an append. It is generous because the follower flushes before it responds, and a slow disk
/// should not cause retransmission. It also applies to opening a stream, which may queue behind the entries
/// of the previous stream.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for checking whether a node can lead.
const HELLO_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout of a vote request; openraft accepts late responses. It exceeds the maximum pause between two
/// elections (see `elections`), so that a voter with a slow disk has that whole pause to save its vote.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// A message and its receiver.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Addressed<T> {
    pub to: VoterId,
    pub body: T,
}

/// First part of a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// The sender's vote.
    pub vote: Vote,
    /// The entries that it covers.
    pub meta: SnapshotMeta,
}

/// Encodes `value` into an envelope.
pub fn to_wire<T: Serialize>(value: &T) -> wire::RaftMessage {
    wire::RaftMessage {
        payload: codec::encode(value),
    }
}

/// Decodes the value in an envelope.
pub fn from_wire<T: DeserializeOwned>(message: &wire::RaftMessage) -> Result<T, codec::DecodeError> {
    codec::decode(&message.payload)
}

/// Creates a [`PeerNetwork`] for each peer.
#[derive(Clone)]
pub struct NetworkFactory {
    id: VoterId,
    pub(super) transport: Arc<Transport>,
    introducer: Introducer,
    /// Admits one outgoing snapshot at a time.
    sending: Arc<Semaphore>,
    pub(super) laggards: Laggards,
    /// Ends the replication streams that have blocked a log purge for too long.
    pub(super) cutoff: Cutoff,
    followers: Followers,
    fatal: FatalSignal,
    /// Whether this node's metadata is unreliable. If so, the node still sends log entries, but no snapshots.
    pub(super) stood_down: Arc<AtomicBool>,
    pub(super) liveness_epoch: LivenessEpoch,
    pub(super) slow_links: SlowLinks,
}

impl NetworkFactory {
    /// Creates the factory for this node.
    pub fn new(
        options: &ConsensusOptions,
        transport: Arc<Transport>,
        introducer: Introducer,
        fatal: FatalSignal,
    ) -> NetworkFactory {
        NetworkFactory {
            id: VoterId(options.id),
            transport,
            introducer,
            sending: Arc::new(Semaphore::new(1)),
            laggards: Laggards::default(),
            cutoff: Cutoff::default(),
            followers: Followers::default(),
            fatal,
            stood_down: Arc::new(options.log_only.is_some().into()),
            liveness_epoch: LivenessEpoch::default(),
            slow_links: SlowLinks::default(),
        }
    }

    pub fn client(&self, target: VoterId, node: &Addresses) -> PeerNetwork {
        PeerNetwork {
            shared: self.clone(),
            target,
            addresses: node.clone(),
            heartbeats: None,
        }
    }

    /// Queries `member` to check that it is running and could lead.
    pub async fn check_can_lead(&self, member: &Member) -> Result<(), String> {
        let ask = async {
            let peer = self.transport.peer(member, Purpose::Raft);
            let mut peer = peer.map_err(|error| error.to_string())?;
            let answer = peer.hello(wire::HelloRequest::default()).await;
            let answer = answer
                .map_err(|status| status.message().to_string())?
                .into_inner();
            let found = answer.node.and_then(|node| Member::try_from(node).ok());
            if found.is_none_or(|found| found.id != member.id) {
                Err("a different incarnation has its address".to_string())
            } else if answer.trouble.is_empty() {
                Ok(())
            } else {
                Err(answer.trouble)
            }
        };
        let asked = tokio::time::timeout(HELLO_TIMEOUT, ask).await;
        asked.unwrap_or_else(|_| Err("it is unreachable".to_string()))
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: VoterId, node: &Addresses) -> PeerNetwork {
        self.client(target, node)
    }

    async fn new_heartbeat_client(&mut self, target: VoterId, node: &Addresses) -> PeerNetwork {
        PeerNetwork {
            heartbeats: Some((
                Heartbeats::new(self.liveness_epoch.clone(), self.slow_links.clone()),
                Arc::default(),
            )),
            ..self.client(target, node)
        }
    }
}

/// The connection to one peer. The transport owns the sockets.
#[derive(Clone)]
pub struct PeerNetwork {
    shared: NetworkFactory,
    target: VoterId,
    addresses: Addresses,
    /// Set for a heartbeat client, together with its idle channels.
    heartbeats: Option<(Heartbeats, Arc<Mutex<Vec<AppendChannel>>>)>,
}

impl PeerNetwork {
    /// Returns a client for the peer, once that has shown that it can read this node's log.
    async fn peer(&self, purpose: Purpose) -> Result<Peer, Unreachable<TypeConfig>> {
        let transport = &self.shared.transport;
        // The transport may have found the peer at a newer address than the one in the membership.
        let peer = transport.peer_once_at(self.target.0, &self.addresses, purpose);
        let peer = peer.map_err(|error| Unreachable::new(&error))?;
        let checked = transport.require_supported(self.target.0, peer.clone());
        match tokio::time::timeout(APPEND_TIMEOUT, checked).await {
            Ok(Ok(())) => Ok(peer),
            Ok(Err(status)) => Err(Unreachable::new(&status)),
            Err(elapsed) => Err(Unreachable::new(&elapsed)),
        }
    }

    fn message(&self, body: impl Serialize) -> wire::RaftMessage {
        to_wire(&Addressed {
            to: self.target,
            body,
        })
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout {
            action,
            id: self.shared.id,
            target: self.target,
            timeout,
        }
    }

    /// Sends a heartbeat in one of the `idle` channels, or in a new one. A stream for each heartbeat would
    /// add headers and trailers, which matters on a slow link.
    async fn heartbeat(
        self,
        idle: Arc<Mutex<Vec<AppendChannel>>>,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<StreamAppendResult<TypeConfig>> {
        let channel = idle.lock().pop();
        let Some((answer, channel)) = self.append_in(channel, request).await else {
            // The other idle channels have probably lost their connection too.
            idle.lock().clear();
            return unanswered();
        };
        // The peer ends the stream after a refusal.
        idle.lock().extend(answer.is_ok().then_some(channel));
        Ok(answer)
    }

    /// Sends one request and returns the response, within `time_max`.
    async fn ask<Reply, Call>(
        &self,
        action: RPCTypes,
        time_max: Duration,
        call: impl FnOnce(Peer) -> Call,
    ) -> RpcResult<Reply>
    where
        Reply: DeserializeOwned,
        Call: Future<Output = Result<tonic::Response<wire::RaftMessage>, tonic::Status>>,
    {
        let peer = self.peer(Purpose::Raft).await?;
        let outcome = tokio::time::timeout(time_max, call(peer)).await;
        decode(
            outcome
                .map_err(|_| self.timeout(action, time_max))?
                .map(tonic::Response::into_inner),
        )
    }

    /// Sends `request` on `channel`, or on a new one. Returns the response and the channel, or `None` on
    /// failure. The channel is reusable only if the peer accepted the request.
    ///
    /// Cancelling the call drops the channel, so a late response is never mistaken for the response to
    /// another request.
    pub async fn append_in(
        &self,
        channel: Option<AppendChannel>,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Option<(StreamAppendResult<TypeConfig>, AppendChannel)> {
        let message = self.message(request);
        let mut channel = match channel {
            Some(mut channel) => {
                let message = channel.previous_request.abbreviate(message);
                channel.requests.try_send(message).ok()?;
                channel
            }
            None => {
                let mut previous_request = Previous::default();
                let (requests, outgoing) = mpsc::channel(1);
                requests.try_send(previous_request.abbreviate(message)).ok()?;
                let mut peer = self.peer(Purpose::Raft).await.ok()?;
                let request = self
                    .shared
                    .introducer
                    .append_request(ReceiverStream::new(outgoing));
                let opened = peer.append_entries(request).await.ok()?;
                AppendChannel {
                    requests,
                    previous_request,
                    previous_reply: Previous::default(),
                    answers: opened.into_inner(),
                }
            }
        };
        let answer = channel.answers.message().await.ok()??;
        let answer = channel.previous_reply.expand(answer);
        Some((from_wire(&answer).ok()?, channel))
    }
}

/// An append stream to one peer, separate from openraft's replication stream, with one request in flight at a
/// time.
pub struct AppendChannel {
    requests: mpsc::Sender<wire::RaftMessage>,
    answers: tonic::Streaming<wire::RaftMessage>,
    previous_request: Previous,
    previous_reply: Previous,
}

fn decode<Reply: DeserializeOwned>(response: Result<wire::RaftMessage, tonic::Status>) -> RpcResult<Reply> {
    let message = response.map_err(|status| rpc_error(&status))?;
    from_wire(&message).map_err(|error| NetworkError::new(&error).into())
}

/// Converts a gRPC error. openraft backs off from an unreachable peer, and retries after other errors.
fn rpc_error(status: &tonic::Status) -> RPCError<TypeConfig> {
    match status.code() {
        tonic::Code::Unavailable | tonic::Code::Unimplemented | tonic::Code::FailedPrecondition => {
            Unreachable::new(status).into()
        }
        _ => NetworkError::new(status).into(),
    }
}

impl RaftNetworkV2<TypeConfig> for PeerNetwork {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let mut answers = self
            .stream_append(Box::pin(futures::stream::iter([rpc])), option)
            .await?;
        answers.next().await.unwrap_or_else(unanswered)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if let Some((heartbeats, idle)) = self.heartbeats.clone() {
            let peer = self.clone();
            let answers: BoxStream<'s, _> = Box::pin(input.then(move |request| {
                let vote = request.vote;
                let exchange = peer.clone().heartbeat(Arc::clone(&idle), request);
                heartbeats
                    .clone()
                    .send(vote, option.soft_ttl(), exchange)
                    .map_ok(|result| result.map_err(Into::into))
            }));
            return Box::pin(std::future::ready(Ok(answers)));
        }
        Box::pin(async move {
            let mut peer = self.peer(Purpose::Log).await?;
            let in_flight = Arc::new(AtomicU64::new(0));
            let to = self.target;
            let sent = in_flight.clone();
            let position = Arc::new(self.shared.cutoff.position());
            let sending = position.clone();
            let introducer = self.shared.introducer.clone();
            let pace = self
                .shared
                .followers
                .pace(self.shared.id.0, to.0, introducer.clone());
            let pacing = pace.clone();
            let slow_to_reply = self.timeout(RPCTypes::AppendEntries, APPEND_TIMEOUT);
            let answers: BoxStream<'s, _> = Box::pin(async_stream::stream! {
                let mut input = input.peekable();
                // openraft may delay the first request, for example while it has no quorum. Connect only when
                // there is something to send.
                match Pin::new(&mut input).peek().await {
                    Some(first) => position.sends(first),
                    None => return,
                }
                // Fused, since the encoder may poll once more after the end.
                let outgoing = commit_only::merged(pace.clone().batched(input)).fuse().map(move |body| {
                    sent.fetch_add(1, Ordering::Relaxed);
                    sending.sends(&body);
                    pacing.sends(&body);
                    to_wire(&Addressed { to, body })
                });
                let opening = peer.append_entries(introducer.append_request(outgoing));
                let opened = tokio::time::timeout(APPEND_TIMEOUT, opening).await;
                let mut incoming = match opened {
                    Err(_) => return yield Err(slow_to_reply.into()),
                    Ok(Err(status)) => return yield Err(rpc_error(&status)),
                    Ok(Ok(response)) => response.into_inner(),
                };
                let mut silence = Silence::new(slow_to_reply);
                let mut go_on = true;
                let mut is_answered = false;
                while go_on {
                    let answer = tokio::select! {
                        answer = next_reply(&mut incoming, &in_flight, &mut silence) => answer,
                        overtaken = position.overtaken() => Some(Err(too_far_behind(to, overtaken))),
                    };
                    // A stream that ends with unanswered requests must fail. After a normal end, openraft
                    // would resend those requests instead of releasing their entries for a purge.
                    let is_over = is_answered && in_flight.load(Ordering::Relaxed) == 0;
                    let Some(answer) = answer.or_else(|| (!is_over).then(unanswered)) else { return };
                    is_answered = true;
                    pace.answered();
                    if let Ok(Ok(Some(log_id))) = &answer {
                        position.acknowledged(log_id.index);
                    }
                    go_on = matches!(answer, Ok(Ok(_)));
                    yield answer.map(|result| result.map_err(Into::into));
                }
            });
            Ok(answers)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let message = self
            .shared
            .introducer
            .request(self.message(WireVoteRequest::from(rpc)));
        self.ask(RPCTypes::Vote, VOTE_TIMEOUT, |mut peer| async move {
            peer.vote(message).await
        })
        .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let message = self
            .shared
            .introducer
            .request(self.message(WireVoteRequest::from(rpc)));
        self.ask(RPCTypes::Vote, VOTE_TIMEOUT, |mut peer| async move {
            peer.pre_vote(message).await
        })
        .await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let message = self.message(rpc);
        self.ask(
            RPCTypes::TransferLeader,
            option.soft_ttl(),
            |mut peer| async move { peer.transfer_leader(message).await },
        )
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        if self.shared.stood_down.load(Ordering::Acquire) || self.shared.fatal.raised().is_some() {
            return Err(NetworkError::from_string(
                "the metadata of this node is unreliable; it will be rebuilt",
            )
            .into());
        }
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let _transfer = self.shared.laggards.begin_transfer(self.target, index);
        let mut cancel = pin!(cancel);
        let _turn = tokio::select! {
            turn = self.shared.sending.acquire() => turn,
            closed = &mut cancel => return Err(closed.into()),
        };
        let SnapshotData::Held(held) = snapshot.snapshot else {
            return Err(
                NetworkError::from_string("only a snapshot that this node has built can be sent").into(),
            );
        };
        let mut peer = self.peer(Purpose::Bulk).await?;
        let meta = snapshot.meta;
        let header = self.message(SnapshotHeader { vote, meta });
        let (mut sending, stream) = parts(header, held);
        let answer = pin!(peer.install_snapshot(self.shared.introducer.request(stream)));
        let stalled = stalled(sending.sent.clone(), &mut sending.reading, &self.shared.fatal);
        let outcome = tokio::select! {
            answer = answer => answer,
            closed = &mut cancel => return Err(closed.into()),
            waited = stalled => {
                return Err(self.timeout(RPCTypes::InstallSnapshot, waited).into());
            }
        };
        let response = decode(outcome.map(tonic::Response::into_inner))?;
        tracing::info!(follower = %self.target, index, "sent the metadata to a follower");
        Ok(response)
    }
}

/// The error for a stream that ended with requests outstanding.
fn unanswered<T>() -> RpcResult<T> {
    Err(NetworkError::from_string("the stream ended with requests outstanding").into())
}

/// The reason why the stream to `follower` ends.
fn too_far_behind(follower: VoterId, overtaken: Overtaken) -> RPCError<TypeConfig> {
    let Overtaken {
        acknowledged,
        upto,
        has_entries,
    } = overtaken;
    if has_entries {
        tracing::warn!(
            %follower,
            acknowledged,
            upto,
            "the follower is too slow to catch up from the log; it will get a snapshot"
        );
    }
    let reason =
        format!("the follower has entries up to {acknowledged} and the log is being purged up to {upto}");
    NetworkError::from_string(reason).into()
}

/// Detects a missing response. One timer serves the whole stream, which is cheaper than a timer per request.
struct Silence {
    timer: Pin<Box<tokio::time::Sleep>>,
    limit: Timeout<TypeConfig>,
    /// Whether requests were in flight when the timer last fired, and no response has come since.
    is_suspected: bool,
}

impl Silence {
    fn new(limit: Timeout<TypeConfig>) -> Silence {
        Silence {
            timer: Box::pin(tokio::time::sleep(limit.timeout)),
            limit,
            is_suspected: false,
        }
    }

    /// Returns when requests have been in flight without any response for between one and two timeouts.
    async fn lasts_too_long(&mut self, in_flight: &AtomicU64) {
        loop {
            self.timer.as_mut().await;
            let next = tokio::time::Instant::now() + self.limit.timeout;
            self.timer.as_mut().reset(next);
            // The requests in flight may have just been sent.
            let waits = in_flight.load(Ordering::Relaxed) > 0;
            if waits && self.is_suspected {
                return;
            }
            self.is_suspected = waits;
        }
    }
}

/// Returns the next response of an append stream; `None` at its end. While requests are unanswered, a
/// response must come in time.
async fn next_reply(
    incoming: &mut tonic::Streaming<wire::RaftMessage>,
    in_flight: &AtomicU64,
    silence: &mut Silence,
) -> Option<RpcResult<StreamAppendResult<TypeConfig>>> {
    let message = tokio::select! {
        biased;
        message = incoming.message() => message,
        () = silence.lasts_too_long(in_flight) => return Some(Err(silence.limit.clone().into())),
    };
    silence.is_suspected = false;
    let message = message.transpose()?;
    if message.is_ok() {
        in_flight.fetch_sub(1, Ordering::Relaxed);
    }
    Some(decode(message))
}

/// Resolves when sending a snapshot stalls for `PROGRESS_TIMEOUT`, or `INSTALL_TIMEOUT` after reading it has
/// ended. Returns the timeout that expired. A read failure is fatal.
async fn stalled(
    sent: Arc<AtomicU64>,
    reading: &mut quorumfs_runtime::Blocking<Result<(), quorumfs_metadata::StorageFault>>,
    fatal: &FatalSignal,
) -> Duration {
    let mut before = 0;
    loop {
        match tokio::time::timeout(PROGRESS_TIMEOUT, &mut *reading).await {
            Err(_) => {
                let now = sent.load(Ordering::Relaxed);
                if now == before {
                    return PROGRESS_TIMEOUT;
                }
                before = now;
            }
            Ok(read) => {
                match read {
                    Ok(Ok(())) => {}
                    Ok(Err(fault)) => {
                        fatal.raise("read a snapshot to send it", fault);
                    }
                    Err(panicked) => {
                        fatal.raise("read a snapshot to send it", panicked);
                    }
                }
                tokio::time::sleep(INSTALL_TIMEOUT).await;
                return INSTALL_TIMEOUT;
            }
        }
    }
}
