//! One long-lived stream to the current leader for one kind of request: a multiplexer of calls that follows
//! the leader.
//!
//! Every submitted request is sent until it gets a response. When the stream breaks, the leader changes or
//! the leader does not respond, all outstanding requests are sent again in the order of submission; if only
//! one response is lost, its request is sent again on the same stream. The leader's progress reports postpone
//! both, so a slow link repeats nothing. Requests must be idempotent (a mutation carries its request id, a
//! chunk its id).
//!
//! The callers bound the number of outstanding requests (lanes, permits). The queue to the stream has space
//! for twice this number; what does not fit is sent by the resend timer.
//!
//! This module does not know the meaning of requests.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_wire::calls::{
    CallError, Limits, Multiplexer, Numbered, OnSend, ProgressReport, ReplyStream, Resend, next_reply,
};
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use crate::cluster::{Cluster, LeaderView};
use crate::connector::Backoff;
use crate::lease::{BootTime, boot_time};

/// Interval at which outstanding requests are checked: a quarter of [`SILENCE_MS_MAX`].
const CHECK_INTERVAL_MS: u64 = 150;
/// Silence after which the other nodes are queried for the leader; less than the time of an election. This
/// costs little, and the client only switches when another leader is named by at least as many nodes as the
/// current one.
const SILENCE_MS_MAX: u64 = 600;
/// Silence after which a new stream is opened even if no node names another leader.
const SILENCE_BREAK_MS: u64 = 10_000;
/// A stream that ends sooner counts as failed, even if responses arrived on it.
const STREAM_LIFETIME_MS_MIN: u64 = 100;
/// Maximum time between two transmissions of a request on one stream.
const RESEND_AFTER_MS_MAX: u64 = 30_000;

/// A kind of request and the stream that carries it.
pub(crate) trait Protocol: Clone + Send + Sync + 'static {
    /// Name in the log.
    const NAME: &'static str;
    /// Maximum number of outstanding requests.
    const OUTSTANDING_MAX: usize;
    /// Time after which a response is considered lost while other responses arrive.
    const RESEND_AFTER_MS: u64;
    type Request: Numbered + Clone + Send + 'static;
    type Response: Numbered + ProgressReport + Send + 'static;

    fn open(
        address: &str,
        requests: ReceiverStream<Self::Request>,
        cluster: &Cluster,
    ) -> impl Future<Output = Result<Response<ReplyStream<Self::Response>>, Status>> + Send;

    /// Completes `request` just before it is sent. `_greeted` is the session that the stream knows, 0 for
    /// none; it is updated if `request` announces another.
    fn prepare(_request: &mut Self::Request, _cluster: &Cluster, _greeted: &mut u64) {}

    /// Handles an unsolicited notice from the leader. Returns false if `response` belongs to a call instead.
    /// Must not block.
    fn take_notice(_response: &Self::Response, _link: &LeaderLink<Self>) -> bool {
        false
    }

    /// Updates the leases and the clock estimate from the response to a request that was sent at `sent_at`.
    /// Returns the number of the lease under which the response may be cached.
    fn learn(_response: &Self::Response, _cluster: &Cluster, _sent_at: BootTime) -> Option<u64> {
        None
    }

    /// Called for each response with a decision, and for each progress report about outstanding requests from
    /// a leader that has refused nothing since its last decision.
    fn progressed(_cluster: &Cluster) {}

    /// Called for each progress report.
    fn take_report(_report: &Self::Response, _cluster: &Cluster) {}

    /// Called when a stream has ended, before the next one is opened.
    fn ended(_cluster: &Arc<Cluster>) {}

    /// Returns whether the leader decided.
    fn outcome(response: &Self::Response) -> LinkOutcome;
}

/// The part of a response that concerns the link.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LinkOutcome {
    /// The leader decided; the response goes to the caller.
    Decided,
    /// The leader could not decide: the request is submitted again after a delay.
    Unavailable {
        /// Why it could not decide.
        reason: String,
    },
    /// The node is not the leader: all outstanding requests move to the leader.
    NotLeader {
        /// Address of the leader, if known.
        hint: Option<String>,
    },
}

/// The calls of one protocol. Each holds the time at which it was first sent on the current stream, for the
/// lease.
type Calls<P> = Multiplexer<<P as Protocol>::Request, Reply<P>, BootTime, Preparer<P>>;

/// A response, and the number of its lease.
type Reply<P> = (<P as Protocol>::Response, Option<u64>);

/// Completes requests according to their protocol.
struct Preparer<P> {
    cluster: Arc<Cluster>,
    /// The session that the current stream knows; 0 means none.
    announced: u64,
    protocol: PhantomData<P>,
}

impl<P: Protocol> OnSend<P::Request, BootTime> for Preparer<P> {
    fn begin_stream(&mut self) {
        self.announced = 0;
    }

    fn prepare(&mut self, request: &mut P::Request, sent_at: &mut BootTime, is_first: bool) {
        if is_first {
            *sent_at = boot_time();
        }
        P::prepare(request, &self.cluster, &mut self.announced);
    }
}

/// A stream to the leader and its outstanding requests. Clones share it.
#[derive(Clone)]
pub(crate) struct LeaderLink<P: Protocol> {
    cluster: Arc<Cluster>,
    calls: Arc<Calls<P>>,
}

/// Why a stream ended.
enum End {
    /// It broke, or could not be opened.
    Broken(String),
    /// The node is not the leader.
    NotLeader { hint: Option<String> },
    /// Another node is the leader.
    Moved,
}

impl<P: Protocol> LeaderLink<P> {
    /// Creates a link. It connects after the first request was submitted, while [`LeaderLink::run`] runs.
    pub(crate) fn new(cluster: Arc<Cluster>) -> LeaderLink<P> {
        let limits = Limits {
            queue_max: 2 * P::OUTSTANDING_MAX,
            streams_max: u32::MAX,
            resend: Some(Resend {
                after: Duration::from_millis(P::RESEND_AFTER_MS),
                after_max: Duration::from_millis(RESEND_AFTER_MS_MAX),
            }),
        };
        let preparer = Preparer {
            cluster: cluster.clone(),
            announced: 0,
            protocol: PhantomData,
        };
        LeaderLink {
            cluster,
            calls: Arc::new(Multiplexer::new(limits, preparer)),
        }
    }

    /// Submits `request` until the leader decides; returns the response, the number of its lease, and the
    /// number of times the request was sent. `None` if the client is being closed. Dropping the future
    /// withdraws the request if it has not been sent yet.
    pub(crate) async fn call(&self, request: P::Request) -> Option<(P::Response, Option<u64>, u32)> {
        let mut backoff = Backoff::new();
        let mut sends = 0;
        loop {
            let submitted = self.calls.submit(request.clone(), boot_time());
            let ((response, lease), more) = submitted.answer().await.ok()?;
            sends += more;
            let LinkOutcome::Unavailable { reason } = P::outcome(&response) else {
                return Some((response, lease, sends));
            };
            tracing::debug!(
                link = P::NAME,
                reason,
                "the leader cannot decide now; trying again"
            );
            backoff.pause().await;
        }
    }

    /// Sends `request` on the current stream, if there is one, without waiting for a response.
    pub(crate) fn send(&self, request: P::Request) {
        drop(self.calls.submit(request, boot_time()));
    }

    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Maintains the stream until the client is closed; then ends all outstanding and later requests.
    pub(crate) async fn run(self) {
        self.cluster.until_closed(self.maintain()).await;
        self.calls.close();
    }

    async fn maintain(&self) {
        let mut leader_views = self.cluster.watch_leader();
        let mut backoff = Backoff::new();
        // Consecutive streams that ended early or without a response.
        let mut failed_streams = 0u32;
        // An earlier run that panicked left its stream attached.
        self.calls.detach(&CallError::Ended);
        loop {
            self.calls.calls_outstanding().await;
            let found = leader_views.wait_for(|view| view.address.is_some()).await;
            let Ok(LeaderView {
                version,
                address: Some(address),
            }) = found.map(|view| view.clone())
            else {
                return;
            };
            let mut stream = Stream {
                link: self,
                version,
                confirmed: false,
                is_suspected: false,
                is_refusing: false,
                answered: false,
            };
            let began = Instant::now();
            let end = stream.serve(&address, &mut leader_views).await;
            let Stream {
                version, answered, ..
            } = stream;
            let waiting_since = self.calls.detach(&CallError::Ended);
            P::ended(&self.cluster);
            // Even an idle client must show the next leader that it is alive.
            self.cluster.request_keep_alive();
            // Without this condition, a node that serves one call and refuses the next would be called
            // without a delay.
            if answered && began.elapsed() >= Duration::from_millis(STREAM_LIFETIME_MS_MIN) {
                failed_streams = 0;
                backoff = Backoff::new();
            }
            let since = waiting_since.unwrap_or_else(Instant::now);
            let hint = match end {
                End::Moved => continue,
                End::Broken(reason) => {
                    if failed_streams == 0 && waiting_since.is_some() {
                        tracing::info!(link = P::NAME, node = %address, reason, "lost the connection to the leader");
                    } else {
                        tracing::debug!(link = P::NAME, node = %address, reason, "no stream to the leader");
                    }
                    None
                }
                End::NotLeader { hint } => {
                    tracing::debug!(link = P::NAME, node = %address, hint, "the node is not the leader");
                    hint
                }
            };
            self.cluster.report_lost(version, hint, since);
            failed_streams += 1;
            if failed_streams > 1 {
                backoff.pause().await;
            }
        }
    }
}

/// One stream from its opening to its end.
struct Stream<'a, P: Protocol> {
    link: &'a LeaderLink<P>,
    /// The version of the latest [`LeaderView`].
    version: u64,
    /// Whether [`Cluster::confirm`] was called for this view.
    confirmed: bool,
    /// Whether this stream currently suspects the leader, and has reported that
    /// ([`Cluster::report_unresponsive`]).
    is_suspected: bool,
    /// Whether the latest response was that the leader cannot decide.
    is_refusing: bool,
    answered: bool,
}

impl<P: Protocol> Stream<'_, P> {
    async fn serve(&mut self, address: &str, leader_views: &mut watch::Receiver<LeaderView>) -> End {
        let LeaderLink { cluster, calls } = self.link;
        let mut open = std::pin::pin!(P::open(address, calls.attach(), cluster));
        // An idle link needs no checks, unless a suspicion has to be cleared.
        let next_check = |is_suspected: bool| async move {
            if !is_suspected {
                calls.calls_outstanding().await;
            }
            tokio::time::sleep(Duration::from_millis(CHECK_INTERVAL_MS)).await;
        };
        let mut check = std::pin::pin!(next_check(self.is_suspected));
        // A new attempt would repeat the handshake, so a slow opening is treated like a slow response.
        let mut answers = loop {
            let end = tokio::select! {
                biased;
                opened = &mut open => match opened {
                    Ok(answers) => break answers.into_inner(),
                    Err(status) => Some(End::Broken(cluster.note_refusal(address, &status))),
                },
                end = self.follow_view(address, leader_views) => end,
                () = &mut check => {
                    let end = self.check_silence();
                    check.set(next_check(self.is_suspected));
                    end
                }
            };
            if let Some(end) = end {
                return end;
            }
        };
        calls.opened();
        loop {
            let end = tokio::select! {
                answer = next_reply(&mut answers) => match answer {
                    Ok(answer) => self.handle_reply(answer),
                    Err(error) => Some(End::Broken(error.to_string())),
                },
                end = self.follow_view(address, leader_views) => end,
                () = &mut check => {
                    let end = self.check_silence();
                    check.set(next_check(self.is_suspected));
                    end
                }
            };
            if let Some(end) = end {
                return end;
            }
        }
    }

    /// Waits for the next view, and ends the stream if that names another leader than `address`.
    async fn follow_view(&mut self, address: &str, views: &mut watch::Receiver<LeaderView>) -> Option<End> {
        let changed = views.changed().await;
        let view = views.borrow_and_update();
        if changed.is_err() || view.address.as_deref().is_some_and(|new| new != address) {
            return Some(End::Moved);
        }
        // The same leader was found again, or was reported over another connection; this stream works.
        self.version = view.version;
        self.confirmed = false;
        None
    }

    /// Processes a response and delivers it to its caller.
    fn handle_reply(&mut self, answer: P::Response) -> Option<End> {
        let LeaderLink { cluster, calls } = self.link;
        if let Some(pending_from) = answer.pending_from() {
            calls.note_progress(pending_from);
            P::take_report(&answer, cluster);
            // A report counts only while calls are outstanding, because the pings of an idle connection
            // occasionally trigger one too.
            if !self.is_refusing && calls.silent_since().is_some() {
                P::progressed(cluster);
            }
            return None;
        }
        if P::take_notice(&answer, self.link) {
            return None;
        }
        let call_id = answer.call_id();
        // If the request was sent several times, this may be the response to the first.
        let sent_at = calls.note_reply(call_id);
        let lease = sent_at.and_then(|sent_at| P::learn(&answer, cluster, sent_at));
        let verdict = P::outcome(&answer);
        self.is_refusing = verdict != LinkOutcome::Decided;
        if !self.is_refusing {
            P::progressed(cluster);
        }
        match verdict {
            LinkOutcome::NotLeader { hint } => return Some(End::NotLeader { hint }),
            LinkOutcome::Unavailable { reason } => {
                // The other nodes may have elected a new leader.
                self.is_suspected = true;
                cluster.report_unresponsive(self.version, Instant::now(), &reason);
            }
            LinkOutcome::Decided if !self.confirmed || self.is_suspected => {
                cluster.confirm(self.version);
                self.confirmed = true;
                self.is_suspected = false;
            }
            LinkOutcome::Decided => {}
        }
        calls.answer(call_id, (answer, lease));
        self.answered = true;
        None
    }

    /// Resends requests whose responses seem lost, and reports a leader that does not respond.
    fn check_silence(&mut self) -> Option<End> {
        let LeaderLink { cluster, calls } = self.link;
        calls.resend_due();
        let silent_since = calls.silent_since();
        let silence = silent_since.map_or(Duration::ZERO, |since| since.elapsed());
        if silence >= Duration::from_millis(SILENCE_BREAK_MS) {
            return Some(End::Broken(CallError::Timeout(silence).to_string()));
        }
        if let Some(since) = silent_since
            && silence >= Duration::from_millis(SILENCE_MS_MAX)
        {
            self.is_suspected = true;
            cluster.report_unresponsive(self.version, since, "does not respond to calls");
        } else if self.is_suspected && (silent_since.is_none() || !self.is_refusing) {
            self.is_suspected = false;
            cluster.clear_suspicion(self.version);
        }
        None
    }
}
