//! The receiving side of [`network`](super::network): handles the Raft requests of the peer service.

use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt as _};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderRequest, VoteRequest,
};
use parking_lot::Mutex;
use quorumfs_wire as wire;
use serde::de::DeserializeOwned;
use tonic::{Response, Status};

use super::Consensus;
use super::network::{Addressed, SnapshotHeader, from_wire, to_wire};
use super::repeats::Previous;
use super::rescue::rescue_content;
use super::snapshot::{ReceiveError, Snapshot, SnapshotData, receive_header, receive_rows};
use super::types::{LogId, TypeConfig, Vote, VoterId};
use super::vote_request::WireVoteRequest;
use quorumfs_content::ContentStore;
use quorumfs_metadata::{StorageFault, View};

/// Returns the body of a message, if it is for `this` node and not for an earlier incarnation.
fn body<T: DeserializeOwned>(this: VoterId, message: &wire::RaftMessage) -> Result<T, Status> {
    let addressed: Addressed<T> =
        from_wire(message).map_err(|error| Status::invalid_argument(error.to_string()))?;
    if addressed.to != this {
        return Err(Status::failed_precondition(format!(
            "this is node {this}, not {}",
            addressed.to
        )));
    }
    Ok(addressed.body)
}

fn stopped(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

/// Why a request with entries does not reach openraft.
enum Rejection {
    /// The log lacks this entry, which precedes the request.
    Conflict(LogId),
    Failed(Status),
}

impl From<Status> for Rejection {
    fn from(status: Status) -> Rejection {
        Rejection::Failed(status)
    }
}

impl Rejection {
    fn response(self) -> Result<wire::RaftMessage, Status> {
        match self {
            Rejection::Conflict(missing) => {
                let answer: StreamAppendResult<TypeConfig> = Err(StreamAppendError::Conflict(missing));
                Ok(to_wire(&answer))
            }
            Rejection::Failed(status) => Err(status),
        }
    }
}

impl Consensus {
    /// Handles `AppendEntries`: a stream of requests, with responses in the same order. Ends after the first
    /// refused request.
    pub fn append_stream(
        &self,
        incoming: BoxStream<'static, Result<wire::RaftMessage, Status>>,
    ) -> Response<BoxStream<'static, Result<wire::RaftMessage, Status>>> {
        let mut previous_request = Previous::default();
        let mut previous_reply = Previous::default();
        let client_abbreviates = Arc::new(AtomicBool::new(false));
        let may_abbreviate = Arc::clone(&client_abbreviates);
        let requests = incoming.map_ok(move |request| {
            client_abbreviates.fetch_or(request.payload.is_empty(), Ordering::Relaxed);
            previous_request.expand(request)
        });
        let answers = self.respond_to_appends(requests).map_ok(move |answer| {
            if may_abbreviate.load(Ordering::Relaxed) {
                previous_reply.abbreviate(answer)
            } else {
                answer
            }
        });
        Response::new(answers.boxed())
    }

    fn respond_to_appends<S>(&self, incoming: S) -> BoxStream<'static, Result<wire::RaftMessage, Status>>
    where
        S: Stream<Item = Result<wire::RaftMessage, Status>> + Send + 'static,
    {
        let this = self.0.id;
        let refused: Arc<Mutex<Option<Rejection>>> = Arc::default();
        let refusal = refused.clone();
        let (stream, taken) = self.0.intake.stream();
        let receiver = Arc::downgrade(&self.0);
        let requests = incoming
            .then(move |message| {
                let stream = stream.clone();
                let receiver = receiver.clone();
                async move {
                    let message = message?;
                    let mut request = body::<AppendEntriesRequest<TypeConfig>>(this, &message)?;
                    let ids = request.entries.iter().map(|entry| entry.log_id);
                    let receiver = Consensus(
                        receiver
                            .upgrade()
                            .ok_or_else(|| stopped("the node has stopped"))?,
                    );
                    receiver.check_log_ids(&request.vote, request.prev_log_id.into_iter().chain(ids))?;
                    let conflict = stream.conflict(&request, || receiver.0.metadata.view().index());
                    // A request that waits must not keep a stopped node alive.
                    drop(receiver);
                    if let Some(missing) = conflict {
                        return Err(Rejection::Conflict(missing));
                    }
                    if !stream.admit(&request, message.payload.len() as u64).await {
                        return Err(Status::cancelled("the response stream was closed").into());
                    }
                    stream.defer(&mut request);
                    Ok(request)
                }
            })
            .scan(refused, |refused, request: Result<_, Rejection>| {
                let request = request.map_err(|refusal| *refused.lock() = Some(refusal)).ok();
                futures::future::ready(request)
            });
        let heard = self.0.last_leader_contact.clone();
        let answers = self.0.raft.stream_append(requests).map(move |answer| {
            taken.answered();
            match answer {
                Ok(answer) => {
                    if answer.is_ok() {
                        *heard.lock() = Some(Instant::now());
                    }
                    Ok(to_wire(&answer.map_err(StreamAppendError::from)))
                }
                Err(fatal) => Err(stopped(fatal)),
            }
        });
        // The refusal is read after the responses before it have been sent.
        let refusal = futures::stream::once(async move { refusal.lock().take() });
        Box::pin(
            answers.chain(
                refusal.filter_map(|refusal| futures::future::ready(refusal.map(Rejection::response))),
            ),
        )
    }

    /// Handles `Vote`.
    pub fn vote(&self, message: wire::RaftMessage) -> BoxFuture<'_, Result<wire::RaftMessage, Status>> {
        Box::pin(async move {
            let request = self.admit_vote(&message).await?;
            let answer = self.0.raft.vote(request).await.map_err(stopped)?;
            Ok(to_wire(&answer))
        })
    }

    /// Handles `PreVote`.
    pub fn pre_vote(&self, message: wire::RaftMessage) -> BoxFuture<'_, Result<wire::RaftMessage, Status>> {
        Box::pin(async move {
            let request = self.admit_vote(&message).await?;
            let answer = self.0.raft.pre_vote(request).await.map_err(stopped)?;
            Ok(to_wire(&answer))
        })
    }

    /// A node that could not save a vote must not grant a pre-vote either.
    async fn admit_vote(&self, message: &wire::RaftMessage) -> Result<VoteRequest<TypeConfig>, Status> {
        let request: WireVoteRequest = body(self.0.id, message)?;
        self.0.intake.admit_vote().await;
        let request = request.for_voter(self.0.watched.borrow_watched().vote);
        self.refuse_outdated(&request.vote)?;
        Ok(request)
    }

    /// Fails if the candidate or leader of `vote` runs a release that is too old.
    pub(super) fn refuse_outdated(&self, vote: &Vote) -> Result<(), Status> {
        let releases = &self.0.network.transport.releases;
        releases.refuse_outdated(vote.leader_id.voted_for.0)
    }

    /// Handles `TransferLeader`. A node whose state is unreliable refuses: openraft would campaign
    /// immediately, even if elections are disabled ([`Consensus::step_down`]).
    pub fn transfer_leader(
        &self,
        message: wire::RaftMessage,
    ) -> BoxFuture<'_, Result<wire::RaftMessage, Status>> {
        Box::pin(async move {
            let request: TransferLeaderRequest<TypeConfig> = body(self.0.id, &message)?;
            if *request.to_node_id() == self.0.id
                && let Some(trouble) = self.trouble()
            {
                return Err(Status::failed_precondition(trouble));
            }
            if *request.to_node_id() == self.0.id && self.0.log.waits_for_space() {
                return Err(Status::failed_precondition("its log waits for space"));
            }
            let answer = self.0.raft.handle_transfer_leader(request).await;
            Ok(to_wire(&answer.map_err(stopped)?))
        })
    }

    /// Handles `InstallSnapshot`: receives the snapshot into a separate file, saves the inline chunks that it
    /// references, and installs it.
    pub fn install_snapshot(
        &self,
        mut incoming: BoxStream<'static, Result<wire::SnapshotPart, Status>>,
    ) -> BoxFuture<'_, Result<wire::RaftMessage, Status>> {
        Box::pin(async move {
            if let Some(trouble) = self.trouble() {
                return Err(Status::failed_precondition(trouble));
            }
            // The snapshot replaces the log, whose inline chunks need another place first.
            let content = self.0.flusher.content.wait().await.clone();

            let Ok(mut refusals) = self.0.receiving.try_lock() else {
                return Err(Status::aborted("another snapshot is being received"));
            };
            if refusals.is_too_soon() {
                return Err(Status::resource_exhausted(
                    "the disk had no space for a snapshot a moment ago",
                ));
            }
            let header = receive_header(&mut incoming).await.map_err(not_received)?;
            let SnapshotHeader { vote, meta } = body(self.0.id, &header)?;
            self.check_log_ids(&vote, meta.last_log_id.into_iter())?;
            tracing::info!(
                "receiving the metadata, because the leader's log lacks entries that this node needs"
            );
            let began = Instant::now();
            let _receiving = DropGuard::new((), |()| *self.0.receipt.lock() = None);
            let received = receive_rows(&mut incoming, self.0.metadata.clone(), &self.0.receipt).await;
            if let Err(ReceiveError::Storage(StorageFault::NoSpace { .. })) = received {
                refusals.note();
            }
            let received = received.map_err(not_received)?;
            tracing::info!(seconds = began.elapsed().as_secs(), "received the metadata");
            if let chunks @ 1.. = self.rescue(content, received.view()).await? {
                if !refusals.note() {
                    return Err(Status::resource_exhausted(format!(
                        "the disk has no space for {chunks} chunks that only the log has on this node"
                    )));
                }
                tracing::warn!(
                    chunks,
                    "dropping chunks that were only in the log, because the disk is full; other nodes have replicas"
                );
            }
            refusals.clear();
            let snapshot = Snapshot {
                meta,
                snapshot: SnapshotData::Received(Box::new(received)),
            };
            let answer = self.0.raft.install_full_snapshot(vote, snapshot).await;
            Ok(to_wire(&answer.map_err(stopped)?))
        })
    }

    /// Copies the inline chunks that `state` references from the log to the chunk store.
    async fn rescue(&self, content: Arc<ContentStore>, state: View) -> Result<u64, Status> {
        let log = self.0.log.clone();
        let rescued = quorumfs_runtime::blocking(move || rescue_content(&content, &log, &state, 0));
        let rescued = rescued
            .await
            .map_err(|panicked| Status::internal(panicked.to_string()))?;
        rescued.map_err(|error| Status::internal(error.to_string()))
    }
}

fn not_received(error: ReceiveError) -> Status {
    tracing::warn!(%error, "receiving the metadata failed; the leader will send it again");
    match error {
        ReceiveError::CutShort(_) => Status::aborted(error.to_string()),
        ReceiveError::Malformed(_) => Status::data_loss(error.to_string()),
        ReceiveError::Storage(StorageFault::NoSpace { .. }) => Status::resource_exhausted(error.to_string()),
        ReceiveError::Storage(_) | ReceiveError::Panicked(_) => Status::internal(error.to_string()),
    }
}
