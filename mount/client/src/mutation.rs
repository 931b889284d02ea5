//! Runs one mutation exactly once (P4).
//!
//! If the caller stops waiting, the mutation is *abandoned*. It is then *voided* in the background: a no-op
//! is sent under the same request ID, the cluster applies whichever of the two arrives first, and the
//! response shows which one that was. Until then the lane stays taken and no other mutation is sent. So a
//! mutation that was reported as failed never takes effect after a later acknowledged one (P1).
//!
//! Invariants:
//! - Every retry has the same request ID and the same bytes. An ID is reused only to void its mutation.
//! - A mutation with an unknown outcome is never sent under another session. One that the cluster reports as
//!   never decided may be, because its session has ended in the log and any delayed duplicate is rejected.

use std::mem::DropGuard;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::try_join_all;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::{
    ChunkId, ClientRequest, ClientResponse, Command, FsError, Operation, OperationResult, Outcome, Refusal,
    RequestId, SessionSecret, codec,
};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, debug, debug_span};

use crate::authors::current_claims;
use crate::calls::{Calls, describe_reply, invalid_call};
use crate::chunk::FreshChunk;
use crate::chunk_writer::ChunkWriter;
use crate::connector::Backoff;
use crate::interface::{Covered, SendHandler};
use crate::lanes::TakenLane;
use crate::leader_link::LeaderLink;
use crate::session::{Epoch, Sessions};

/// The parts of the client that mutations use.
pub(crate) struct Mutator {
    pub(crate) calls: LeaderLink<Calls>,
    pub(crate) chunk_writer: ChunkWriter,
    pub(crate) sessions: Sessions,
    /// Runs abandoned mutations to completion.
    pub(crate) runtime: Handle,
    /// The number of abandoned mutations without a result: at most one for each lane.
    pub(crate) abandoned: watch::Sender<usize>,
    /// Held while responding to a query about unlinked inodes. A response that reports an inode as held must
    /// be committed before the release of that inode, or the release would have no effect.
    pub(crate) unlinked_reply: tokio::sync::Mutex<()>,
    pub(crate) before_send: OnceLock<SendHandler>,
}

/// How a mutation ended.
enum Settled {
    /// The cluster's result, or the reason why the command was voided before it took effect.
    Decided(Covered<Result<Outcome, FsError>>),
    /// Its session has ended, and the mutation did not and will not take effect: the lanes of the session
    /// prove it, or it was sent once and the cluster did not know the session at that time.
    NotApplied,
    /// It may or may not have taken effect.
    Unknown,
}

impl Mutator {
    /// Applies `command`; `stored` are the chunks that it references and that have already been put.
    ///
    /// # Errors
    /// As `mutate_covered` of [`crate::Client`].
    pub(crate) async fn mutate(
        self: &Arc<Self>,
        command: Command,
        stored: &[FreshChunk],
    ) -> Covered<Result<Outcome, FsError>> {
        let refused = |error| Covered::by_nothing(Err(error));
        let releases = |operation: &Operation| matches!(operation, Operation::ReleaseUnlinked { .. });
        if command.operations.iter().any(releases) {
            drop(self.unlinked_reply.lock().await);
        }
        loop {
            if self.has_abandoned() {
                // The sender lives as long as self.
                let _ = self.abandoned.subscribe().wait_for(|count| *count == 0).await;
            }
            let epoch = self.sessions.wait_until_open().await;
            if command
                .chunks
                .iter()
                .any(|chunk| chunk.id.session != epoch.session)
            {
                // The chunks ended with their session.
                return refused(FsError::ChunkDead);
            }
            if let Err(error) = command.validate(epoch.session) {
                return refused(error);
            }
            let Some(lane) = epoch.lanes.take().await else {
                continue;
            };
            if self.has_abandoned() {
                // Another mutation was abandoned while this one waited for its lane; it is decided first.
                lane.unused();
                continue;
            }
            let given_up = CancellationToken::new();
            let span = debug_span!(target: "requests", "request", id = %lane.request());
            debug!(target: "requests", parent: &span, "sent: {command}");
            let work = self.clone().settle(
                epoch,
                lane,
                command.clone(),
                current_claims(),
                stored.to_vec(),
                given_up.clone(),
            );
            let mut work = DropGuard::new(Box::pin(work.instrument(span)), |work| {
                self.abandon(work, &given_up)
            });
            let settled = work.as_mut().await;
            drop(DropGuard::dismiss(work));
            match settled {
                Settled::Decided(verdict) => return verdict,
                Settled::NotApplied => {}
                Settled::Unknown => return refused(FsError::Io),
            }
        }
    }

    /// Applies `command`, which has no chunks, in a session that is not the current one yet. Returns the
    /// cluster's decision, or `None` if that session has ended first.
    pub(crate) async fn mutate_first(
        self: &Arc<Self>,
        epoch: &Arc<Epoch>,
        command: Command,
    ) -> Option<Result<Outcome, FsError>> {
        let lane = epoch.lanes.take().await?;
        let work = self.clone().settle(
            epoch.clone(),
            lane,
            command,
            Bytes::new(),
            Vec::new(),
            CancellationToken::new(),
        );
        match Box::pin(work).await {
            Settled::Decided(verdict) => Some(verdict.value),
            Settled::NotApplied | Settled::Unknown => None,
        }
    }

    /// As `outcome_of` of [`crate::Client`].
    pub(crate) async fn outcome_of(
        &self,
        request: RequestId,
        secret: SessionSecret,
    ) -> Result<Option<Outcome>, FsError> {
        let session = request.session;
        let void = ClientRequest::Mutate(Mutation {
            request,
            chunk_low_water: 0,
            command: void_command(),
        });
        let mut backoff = Backoff::new();
        loop {
            // This also lets the present stream act for the session.
            let end = ClientRequest::CloseSessionWithKey { session, secret };
            let Some(ClientResponse::Session(_)) = self.calls.execute(&end).await else {
                return Err(FsError::Io);
            };
            return match self.calls.execute(&void).await {
                Some(ClientResponse::Outcome(verdict)) if is_void(&verdict) => Ok(None),
                Some(ClientResponse::Outcome(verdict)) => Ok(verdict.ok()),
                Some(ClientResponse::Refused(Refusal::NeverDecided)) => Ok(None),
                // The stream was replaced between the two calls.
                Some(ClientResponse::Refused(Refusal::Invalid { .. })) => {
                    backoff.pause().await;
                    continue;
                }
                _ => Err(FsError::Io),
            };
        }
    }

    /// Whether an abandoned mutation may still take effect.
    pub(crate) fn has_abandoned(&self) -> bool {
        *self.abandoned.borrow() > 0
    }

    /// Voids a mutation in the background, because its caller has dropped it.
    fn abandon(&self, work: impl Future + Send + 'static, given_up: &CancellationToken) {
        // Counted before the drop returns, so that a later mutation of the caller waits for this one.
        self.abandoned.send_modify(|count| *count += 1);
        let counted = DropGuard::new(self.abandoned.clone(), |abandoned| {
            abandoned.send_modify(|count| *count -= 1)
        });
        given_up.cancel();
        self.runtime.spawn(async move {
            work.await;
            drop(counted);
        });
    }

    /// Runs until there is a result or the outcome can no longer be known; voids the command after
    /// `abandoned` is cancelled. `authors` is the result of [`current_claims`].
    async fn settle(
        self: Arc<Self>,
        epoch: Arc<Epoch>,
        lane: TakenLane,
        command: Command,
        authors: Bytes,
        stored: Vec<FreshChunk>,
        abandoned: CancellationToken,
    ) -> Settled {
        // All chunks of the command are claimed, inline ones too: the low-water mark must not pass them
        // before the result.
        let claims = Vec::from_iter(
            command
                .chunks
                .iter()
                .filter_map(|chunk| epoch.chunks.claim(chunk.id)),
        );
        let request = lane.request();
        lane.note_sent();
        if let Some(recorded) = self
            .before_send
            .get()
            .and_then(|handler| handler(request, epoch.secret))
        {
            recorded.await;
        }
        let chunk_low_water = epoch.chunks.low_water();
        let encode = |command| {
            codec::encode(&ClientRequest::Mutate(Mutation {
                request,
                chunk_low_water,
                command,
            }))
        };
        let void = || encode(void_command());
        // A leader of the previous release cannot decode this operation, which its caller expects.
        let is_new = matches!(command.operations.last(), Some(Operation::Withdraw(_)));
        let mut call = encode(command);
        let mut given_up: Option<FsError> = None;
        let mut sends = 0;
        let mut backoff = Backoff::new();
        loop {
            let execute = self.calls.execute_claiming(call.clone(), authors.clone());
            let decided = match given_up {
                Some(_) => execute.await,
                None => match abandoned.run_until_cancelled(execute).await {
                    Some(decided) => decided,
                    None => {
                        // The mutation may have been sent any number of times.
                        sends += 2;
                        given_up = Some(FsError::TimedOut);
                        call = void();
                        continue;
                    }
                },
            };
            let Some(decision) = decided else {
                return Settled::Unknown;
            };
            sends += decision.sends;
            let Covered {
                value: reply,
                as_of,
                lease,
            } = decision.reply;
            let reason = match (reply, given_up) {
                // The leader may have rejected the command for lack of space before logging it. The lane then
                // has no recorded result, so the mutation must be voided.
                (ClientResponse::Outcome(Err(FsError::NoSpace)), None) => FsError::NoSpace,
                (ClientResponse::Outcome(verdict), given_up) => {
                    debug!(target: "requests", sends, refusal = verdict.as_ref().err().map(display), "answered");
                    lane.decided();
                    let value = match given_up {
                        Some(error) if is_void(&verdict) => Err(error),
                        _ => verdict,
                    };
                    let referenced = if value.is_ok() { &claims[..] } else { &[] };
                    epoch.chunks.note_applied(chunk_low_water, referenced);
                    // The result of a resent command may reflect an earlier state.
                    let lease = if sends == 1 { lease } else { None };
                    return Settled::Decided(Covered { value, as_of, lease });
                }
                (ClientResponse::Refused(Refusal::PutAgain { chunks }), None) => {
                    let put_again = async {
                        self.put_again(&chunks, &stored).await?;
                        backoff.pause().await;
                        Ok(())
                    };
                    match abandoned.run_until_cancelled(put_again).await {
                        Some(Ok(())) => continue,
                        Some(Err(error)) => error,
                        None => FsError::TimedOut,
                    }
                }
                (ClientResponse::Refused(Refusal::Invalid { .. }), None) if is_new => FsError::NotSupported,
                (ClientResponse::Refused(Refusal::Invalid { reason }), None) => invalid_call(&reason),
                (ClientResponse::Refused(Refusal::NeverDecided), given_up) => {
                    self.sessions.mark_lost(&epoch, "it has ended");
                    return match given_up {
                        Some(error) => Settled::Decided(Covered::by_nothing(Err(error))),
                        None => Settled::NotApplied,
                    };
                }
                (ClientResponse::Refused(Refusal::UnknownSession), _) => {
                    self.sessions.mark_lost(&epoch, "the cluster does not know it");
                    return match sends {
                        1 => Settled::NotApplied,
                        _ => Settled::Unknown,
                    };
                }
                (reply, _) => {
                    let RequestId {
                        session,
                        lane,
                        sequence,
                    } = request;
                    let reply = describe_reply(&reply);
                    tracing::error!(%session, lane = lane.0, sequence, reply, "unexpected reply to a mutation");
                    self.sessions
                        .mark_lost(&epoch, "a mutation got an unexpected reply");
                    return Settled::Unknown;
                }
            };
            given_up = Some(reason);
            call = void();
        }
    }

    /// Puts chunks again when a new leader does not know whether they are durable.
    async fn put_again(&self, chunks: &[ChunkId], stored: &[FreshChunk]) -> Result<(), FsError> {
        let mut puts = Vec::with_capacity(chunks.len());
        for id in chunks {
            let Some(chunk) = stored.iter().find(|chunk| chunk.id() == *id) else {
                tracing::error!(chunk = %id, "the leader requested a chunk that the mutation does not list as stored");
                return Err(FsError::Io);
            };
            puts.push(self.chunk_writer.put(chunk));
        }
        try_join_all(puts).await.map(drop)
    }
}

fn void_command() -> Command {
    Command::single(Operation::ReleaseUnlinked { inodes: Vec::new() })
}

/// Whether this is the result of the void command.
fn is_void(verdict: &Result<Outcome, FsError>) -> bool {
    matches!(verdict, Ok(outcome) if outcome.results == [OperationResult::Done])
}
