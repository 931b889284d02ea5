//! Session tracking on the leader. The tracker expires silent sessions, asks sessions which unlinked inodes
//! they have open, and drives the freeing of deleted files and the counting of quota usage.
//!
//! The time of a session's last call is kept only in the leader's memory. The leader periodically logs how
//! long sessions have been silent, so that its successor can continue counting. A session without a logged
//! silence gets the full timeout from the start of the term. Sessions are ended by a log entry, so all nodes
//! agree.
//!
//! A session ends early if its process has evidently exited: its host closed the connection, no proxy is
//! involved, and the client did not reconnect within [`RECONNECT_MS_MAX`]. It also ends when its mount token
//! is revoked or expires. The session of a mount that this leader has evicted expires after `lock_timeout_s`.

mod presence;
mod restore_tokens;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::StreamExt as _;
use parking_lot::Mutex;
use quorumfs_proto::limits::{HELD_ASKED_MAX, KEEP_ALIVE_INTERVAL_MS, SESSION_TIMEOUT_MS};
use quorumfs_proto::settings::{ClusterSettings, Setting};
use quorumfs_proto::{ClientKind, InodeNumber, Refusal, SessionId};
use quorumfs_runtime::{Step, StepResult};
use quorumfs_wire as wire;
use tokio::sync::{Notify, mpsc, oneshot};
use tracing::info;

use self::presence::Presence;
use self::restore_tokens::RestoreTokens;
use crate::call_stream::CallStream;
use crate::client_connection::ClientConnection;
use crate::reclaiming::{Rounds, counting_step, filling_step, freeing_step};
use quorumfs_metadata::{Failure, LogBody, RECLAIM_WORK_MAX, UnlinkedReply, View};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::space::SpaceMonitor;

/// Interval at which the leader checks sessions while entries are applied, or a session is silent or owes a
/// reply.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at other times.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which old records of ended sessions are deleted.
const FORGETTING_INTERVAL: Duration = Duration::from_mins(1);
/// Time for which the results of an ended session are kept, in seconds: a day.
const RESULTS_KEPT_S: i64 = 24 * 3600;
/// The same for the results and dormant locks of a mount that may return: longer than a holiday.
const AWAITED_S: i64 = 30 * RESULTS_KEPT_S;
/// Maximum number of sessions that are kept for so long. They then need no more space than live ones may.
const AWAITED_SESSIONS_MAX: usize = SESSIONS_LIVING_MAX;
/// Maximum number of live sessions; each costs a keep-alive every few seconds.
const SESSIONS_LIVING_MAX: usize = 4096;
/// Time within which a running client reconnects. The client's own timeouts for an unresponsive leader are
/// shorter.
const RECONNECT_MS_MAX: u64 = 10_000;
/// A session's silence is logged each time it has grown by this much.
const SILENCE_RECORDED_MS: u64 = 10_000;
/// Grace period in which a new leader lets no session time out: three keep-alive intervals.
const NEW_LEADER_GRACE_MS: u64 = 15_000;
/// Maximum number of session replies in one command, and of inodes in those replies.
const REPLIES_PER_COMMAND_MAX: usize = 256;
const HELD_PER_COMMAND_MAX: usize = 4096;
/// Maximum rate of keep-alive requests, across all sessions.
const ASKED_PER_S_MAX: u64 = 200;

/// The reason for ending a session whose mount may only be asleep or offline.
const SILENT: &str = "it sent no keep-alive in time";

/// Limits for the orphans that the first releases have left: inodes reclaimed in one check, and concurrent
/// commands.
const RECLAIM_INODES_MAX: usize = 256;
const RECLAIM_CONCURRENCY: usize = 16;

/// The last contact of a session with this leader.
struct Contact {
    at: Instant,
    connection: Option<ClientConnection>,
    /// Whether the connection comes directly from the client, without a proxy.
    is_direct: bool,
    /// The time at which the connection ended.
    ended_at: Option<Instant>,
    /// The channel through which the leader requests a keep-alive from the session.
    nudges: mpsc::WeakSender<()>,
    /// The last unlinked inode that the session was queried about.
    asked: InodeNumber,
    trust: Option<wire::TrustReport>,
}

impl Contact {
    fn now(nudges: mpsc::WeakSender<()>) -> Contact {
        Contact {
            at: Instant::now(),
            connection: None,
            is_direct: false,
            ended_at: None,
            nudges,
            asked: InodeNumber(0),
            trust: None,
        }
    }

    /// Returns the time since this leader first saw the connection closed by the client's machine.
    fn closed_for(&mut self) -> Option<Duration> {
        let is_closed = self.is_direct
            && self
                .connection
                .as_ref()
                .is_some_and(ClientConnection::was_ended_by_peer);
        is_closed.then(|| self.ended_at.get_or_insert_with(Instant::now).elapsed())
    }

    /// Excludes `duration` from the session's silence.
    fn pass_over(&mut self, duration: Duration) {
        // The session may already have called after the outage.
        let now = Instant::now();
        self.at = now.min(self.at + duration);
        self.ended_at = self.ended_at.map(|at| now.min(at + duration));
    }
}

/// A session's reply about unlinked inodes, and the channel on which its caller waits for the commit.
type PendingReply = (UnlinkedReply, oneshot::Sender<Result<(), Refusal>>);

/// The session tracker of a node.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct SessionTracker {
    context: Arc<Context>,
    space: Arc<SpaceMonitor>,
    /// The last contact of each session that has called this leader recently.
    contacts: Mutex<HashMap<SessionId, Contact>>,
    /// The silence of sessions as it counts towards their eviction.
    pub presence: Presence,
    answers: mpsc::Sender<PendingReply>,
    answers_due: tokio::sync::Mutex<mpsc::Receiver<PendingReply>>,
    /// Notified at each check, and whenever sessions have released something.
    freeable: Notify,
}

impl SessionTracker {
    /// Starts to check the sessions while this node leads.
    pub fn start(context: &Arc<Context>, space: &Arc<SpaceMonitor>) -> Arc<SessionTracker> {
        let (answers, answers_due) = mpsc::channel(REPLIES_PER_COMMAND_MAX);
        let tracker = Arc::new(SessionTracker {
            context: context.clone(),
            space: space.clone(),
            contacts: Mutex::default(),
            presence: Presence::default(),
            answers,
            answers_due: answers_due.into(),
            freeable: Notify::new(),
        });
        context
            .tasks
            .worker("sessions-expiry", &tracker)
            .every(IDLE_INTERVAL)
            .on(|tracker| tracker.context.consensus.next_applied())
            .gathering(CHECK_INTERVAL)
            .start_with_state(Self::expire);
        context
            .tasks
            .supervise("sessions-answers", tracker.clone(), Self::run_replies);
        context
            .tasks
            .worker("sessions-reclaiming", &tracker)
            .now_and_every(IDLE_INTERVAL)
            .on_notify(|tracker| &tracker.freeable)
            .while_leading(&context.consensus)
            .start_with_state(Self::reclaim);
        context
            .tasks
            .worker("sessions-presuming", &tracker)
            .every(Duration::from_millis(KEEP_ALIVE_INTERVAL_MS))
            .while_leading(&context.consensus)
            .logging(|line| tracing::debug!("{line}"))
            .start_with_state(Self::reply_for_late_sessions);
        tracker
    }

    /// Records that one of this node's own sessions is in use. Such sessions have no stream.
    pub fn in_use(&self, session: SessionId) {
        let (nobody, _) = mpsc::channel(1);
        let mut contacts = self.contacts.lock();
        let contact = contacts
            .entry(session)
            .or_insert_with(|| Contact::now(nobody.downgrade()));
        contact.at = Instant::now();
    }

    /// Records a call of `session` on a stream that acts for it.
    pub fn note_call(&self, session: SessionId, stream: &CallStream) {
        let mut contacts = self.contacts.lock();
        let contact = contacts
            .entry(session)
            .or_insert_with(|| Contact::now(stream.nudges()));
        contact.at = Instant::now();
        contact.ended_at = None;
        let is_same = match (&contact.connection, stream.connection()) {
            (Some(one), Some(other)) => one.is(other),
            _ => false,
        };
        if !is_same {
            contact.connection = stream.connection().cloned();
        }
        contact.is_direct = stream.is_direct();
    }

    /// Returns the time since this leader noticed that the host of `session` closed its latest connection, as
    /// happens when the process exits. Always `None` for a connection through a proxy.
    pub fn closed_for(&self, session: SessionId) -> Option<Duration> {
        self.contacts.lock().get_mut(&session)?.closed_for()
    }

    pub(crate) fn has_ended(&self, session: SessionId) -> bool {
        !self.context.view().is_living(session)
    }

    /// Records a keep-alive, and clears any logged silence so that the next leader does not count it.
    #[quorumfs_macros::compiled_once]
    pub async fn note_keep_alive(
        &self,
        view: &View,
        session: SessionId,
        stream: &CallStream,
        request: &wire::CallRequest,
    ) -> Result<(), Refusal> {
        stream.comes_from(&request.local_addresses);
        self.note_call(session, stream);
        if let Some(contact) = self.contacts.lock().get_mut(&session) {
            contact.nudges = stream.nudges();
            contact.trust = request.trust.as_ref().map(bounded);
        }
        if view.silence_ms(session) > 0 {
            let silences = vec![(session, 0)];
            self.context.propose(LogBody::NoteSilences { silences }).await?;
        }
        Ok(())
    }

    /// Checks whether one more session may be opened.
    ///
    /// # Errors
    /// [`Refusal`] if there are too many.
    pub fn admit_new(&self, session: SessionId) -> Result<(), Refusal> {
        let view = self.context.view();
        let is_known = view.session(session).map_err(Refusal::unavailable)?.is_some();
        if is_known || view.living_count() < SESSIONS_LIVING_MAX {
            Ok(())
        } else {
            Err(Refusal::Invalid {
                reason: format!(
                    "the cluster has the maximum of {SESSIONS_LIVING_MAX} sessions of mounts and nodes: unmount some, or \
                     wait a minute if some have ended"
                ),
            })
        }
    }

    /// Returns the next batch of unlinked inodes that are kept for `session`, to ask whether it still has
    /// them open.
    pub fn held_to_ask(&self, view: &View, session: SessionId) -> Result<Vec<InodeNumber>, Failure> {
        let after = self
            .contacts
            .lock()
            .get(&session)
            .map_or(InodeNumber(0), |contact| contact.asked);
        let mut inodes = view.unlinked_held_by(session, after, HELD_ASKED_MAX)?;
        if inodes.len() < HELD_ASKED_MAX && after != InodeNumber(0) {
            // Wrap around to the lowest inode number.
            let others = view.unlinked_held_by(session, InodeNumber(0), HELD_ASKED_MAX - inodes.len())?;
            inodes.extend(others.into_iter().take_while(|inode| *inode <= after));
        }
        if let Some(contact) = self.contacts.lock().get_mut(&session) {
            contact.asked = inodes.get(HELD_ASKED_MAX - 1).copied().unwrap_or(InodeNumber(0));
        }
        Ok(inodes)
    }

    /// Commits a session's reply about unlinked inodes. Replies that arrive together share one command.
    ///
    /// # Errors
    /// [`Refusal`] if the command was not committed.
    #[quorumfs_macros::compiled_once]
    pub async fn answer_unlinked(&self, answer: UnlinkedReply) -> Result<(), Refusal> {
        let (sender, decided) = oneshot::channel();
        let stopped = || Refusal::unavailable("the node is stopping");
        self.answers.send((answer, sender)).await.map_err(|_| stopped())?;
        decided.await.map_err(|_| stopped())?
    }

    async fn expire(self: Arc<Self>, term: &mut Option<Term>) -> StepResult {
        let consensus = &self.context.consensus;
        let number = consensus.term();
        let now = Instant::now();
        if !consensus.claims_to_lead() || term.as_ref().is_some_and(|term| term.number != number) {
            *term = None;
            self.contacts.lock().clear();
            self.presence.clear();
        }
        if !consensus.is_leader() {
            return Ok(Step::Idle);
        }
        self.freeable.notify_one();
        let silences = self.context.view().silences();
        let term = term.get_or_insert_with(|| {
            info!(term = number, "this node leads");
            Term {
                number,
                silences,
                since: now,
                checked_at: now,
                asked_at: now,
                forgot_at: now,
                restore_tokens: RestoreTokens::default(),
            }
        });
        // A check is late if this leader had no quorum or its process was stopped. Sessions could not reach
        // it during that time, so at most two intervals count as their silence.
        if let Some(outage) = (now - term.checked_at).checked_sub(2 * IDLE_INTERVAL) {
            term.since += outage;
            self.contacts
                .lock()
                .values_mut()
                .for_each(|contact| contact.pass_over(outage));
        }
        let passed = (now - term.checked_at).min(2 * IDLE_INTERVAL);
        self.presence
            .pass_time(passed, self.context.view().living_sessions());
        term.checked_at = now;
        self.check(term).await.context("cannot check the sessions")
    }

    async fn check(&self, term: &mut Term) -> StepResult {
        self.end_silent_sessions(term).await?;
        if term.forgot_at.elapsed() >= FORGETTING_INTERVAL {
            term.forgot_at = Instant::now();
            self.forget_ended_sessions().await?;
            let abandoned = term.restore_tokens.abandoned(&self.context.view());
            for id in abandoned {
                if self.propose_some(LogBody::RemoveMountToken { id }).await {
                    info!("revoked the mount token of an interrupted restore");
                }
            }
        }
        // Request a keep-alive from the sessions that have not yet reported on all unlinked inodes.
        let view = self.context.view();
        let to_ask = view.sessions_to_ask()?;
        let pause = Duration::from_millis(view.living_count() as u64 * 1_000 / ASKED_PER_S_MAX);
        if term.asked_at.elapsed() >= pause {
            term.asked_at = Instant::now();
            for session in &to_ask {
                self.request_keep_alive(*session);
            }
        }
        let is_calm = to_ask.is_empty() && view.silences().is_empty();
        Ok(if is_calm {
            Step::Idle
        } else {
            Step::Rest(CHECK_INTERVAL)
        })
    }

    async fn end_silent_sessions(&self, term: &Term) -> Result<(), Failure> {
        let view = self.context.view();
        let settings = view.settings()?;
        let mut silences = Vec::new();
        // A clock that has not been compared with the others must not let tokens expire.
        let now = if self.context.stamps.is_compared() {
            self.context.stamps.now()
        } else {
            self.context.metadata.last_stamp()
        };
        let revoked = view.revoked_sessions(now).into_iter();
        let mut over = Vec::from_iter(revoked.map(|session| (session, "its mount token is no longer valid")));
        {
            let mut contacts = self.contacts.lock();
            // Prune by age rather than by the view, which may lack a session that was just opened.
            let limit = Duration::from_millis(SESSION_TIMEOUT_MS);
            contacts.retain(|_, contact| contact.at.elapsed() <= 2 * limit);
            for session in view.living_sessions() {
                let silence = RecordedSilence {
                    now_ms: view.silence_ms(session),
                    carried_ms: term.silences.get(&session).copied().unwrap_or(0),
                };
                // Only an eviction shows that a mount ignores requests for keep-alives, and makes the cluster
                // reject its late writes.
                let timeout_ms = if self.presence.is_absent(session) && is_mount(&view, session)? {
                    lock_timeout_ms(settings)
                } else {
                    SESSION_TIMEOUT_MS
                };
                match silence_action(
                    contacts.get_mut(&session),
                    silence,
                    term.since.elapsed(),
                    timeout_ms,
                ) {
                    SilenceAction::End(reason) => over.push((session, reason)),
                    SilenceAction::Record(silent_ms) => silences.push((session, silent_ms)),
                    SilenceAction::Ignore => {}
                }
            }
        }
        for (session, reason) in over {
            let record = view.session(session)?;
            let description = record.map_or_default(|record| record.client.description);
            let ending = if reason == SILENT {
                LogBody::ExpireSession { session }
            } else {
                LogBody::EndSession { session }
            };
            if self.propose_some(ending).await {
                info!(%session, description, reason, "session ended");
                self.contacts.lock().remove(&session);
                self.freeable.notify_one();
            }
        }
        if !silences.is_empty() {
            self.propose_some(LogBody::NoteSilences { silences }).await;
        }
        Ok(())
    }

    async fn forget_ended_sessions(&self) -> Result<(), Failure> {
        let now = self.context.stamps.now();
        let (sessions, awaited) = {
            let view = self.context.view();
            (view.sessions()?, view.awaited_sessions(AWAITED_SESSIONS_MAX)?)
        };
        for (session, record) in sessions {
            let kept_s = if awaited.contains(&session) {
                AWAITED_S
            } else {
                RESULTS_KEPT_S
            };
            if record
                .ended
                .is_some_and(|ended| now.seconds - ended.seconds > kept_s)
            {
                self.propose_some(LogBody::ForgetSession { session }).await;
            }
        }
        Ok(())
    }

    /// Replies for the confined sessions that have owed a reply since the previous round, which ended at the
    /// log index `due`. They are asked about the resulting holds like about any others.
    async fn reply_for_late_sessions(self: Arc<Self>, due: &mut u64) -> StepResult {
        let mut step = Step::Idle;
        let sessions = self.context.view().sessions_to_ask()?;
        for some in sessions.chunks(REPLIES_PER_COMMAND_MAX) {
            let mut replies = Vec::new();
            for session in some {
                let reply = self
                    .context
                    .view()
                    .presumed_reply(*session, *due, HELD_ASKED_MAX)?;
                replies.extend(reply.map(|reply| self.answer_unlinked(reply)));
                tokio::task::yield_now().await;
            }
            if futures::future::join_all(replies).await.iter().any(Result::is_ok) {
                step = Step::Busy;
            }
        }
        if matches!(step, Step::Idle) {
            *due = self.context.view().index();
        }
        Ok(step)
    }

    async fn run_replies(self: Arc<Self>) {
        let mut due = self.answers_due.lock().await;
        while let Some(first) = due.recv().await {
            let mut named = first.0.held.len();
            let mut some = vec![first];
            while some.len() < REPLIES_PER_COMMAND_MAX
                && named < HELD_PER_COMMAND_MAX
                && let Ok(next) = due.try_recv()
            {
                named += next.0.held.len();
                some.push(next);
            }
            let (answers, waiting): (Vec<_>, Vec<_>) = some.into_iter().unzip();
            let decided = self
                .context
                .propose(LogBody::UnlinkedReplies { answers })
                .await
                .map(drop)
                .map_err(Refusal::from);
            for sender in waiting {
                // This fails if the client has disconnected, in which case it will resend its reply about the
                // unlinked inodes.
                let _ = sender.send(decided.clone());
            }
            self.freeable.notify_one();
        }
    }

    /// Frees unreachable data, counts usage for new quotas and fills in places. While there is work, it runs
    /// at most half of the time.
    async fn reclaim(self: Arc<Self>, rounds: &mut Rounds) -> StepResult {
        let began = Instant::now();
        let step = {
            // A view that outlived the round would keep redb from reusing the pages that it frees.
            let view = self.context.view();
            match freeing_step(&view, &self.space)?.or_else(|| counting_step(&view)) {
                None => filling_step(&view, &self.space)?,
                urgent => urgent,
            }
        };
        if let Some(step) = step {
            if let Err(error) = rounds.commit(&self.context, &step).await {
                tracing::debug!(%error, "a step of reclaiming was not committed; it is proposed again later");
                return Ok(Step::Idle);
            }
            return Ok(Step::Rest(began.elapsed()));
        }
        *rounds = Rounds::default();
        let view = self.context.view();
        if !view.has_orphans()? || view.has_reclaimable()? {
            return Ok(Step::Idle);
        }
        let commands = view.reclaimable(RECLAIM_INODES_MAX)?.into_iter().map(|inode| {
            self.propose_some(LogBody::ReclaimUnlinked {
                inode,
                extents_max: RECLAIM_WORK_MAX,
            })
        });
        futures::stream::iter(commands)
            .buffer_unordered(RECLAIM_CONCURRENCY)
            .count()
            .await;
        Ok(Step::Idle)
    }

    /// Proposes a command that the next check, on this node or the next leader, repeats if necessary. Returns
    /// whether it was committed.
    async fn propose_some(&self, body: LogBody) -> bool {
        let committed = self.context.propose(body).await;
        if let Err(error) = &committed {
            tracing::debug!(%error, "a maintenance command was not committed; it is proposed again later");
        }
        committed.is_ok()
    }

    /// Returns each session that has called this leader recently, with its address and the time since its
    /// last call.
    pub fn last_contacts(&self) -> Vec<(SessionId, Option<SocketAddr>, Duration)> {
        let contacts = self.contacts.lock();
        Vec::from_iter(contacts.iter().map(|(session, contact)| {
            let address = contact.connection.as_ref().and_then(ClientConnection::peer);
            (*session, address, contact.at.elapsed())
        }))
    }

    /// Returns the CAs that the client of `session` has last reported.
    pub fn trust_of(&self, session: SessionId) -> Option<wire::TrustReport> {
        self.contacts.lock().get(&session)?.trust.clone()
    }

    /// Asks the client of `session` for a keep-alive, whose response tells it the state of its session.
    pub fn request_keep_alive(&self, session: SessionId) {
        let contacts = self.contacts.lock();
        if let Some(nudges) = contacts
            .get(&session)
            .and_then(|contact| contact.nudges.upgrade())
        {
            // If the channel is full, a request is already pending.
            let _ = nudges.try_send(());
        }
    }
}

/// The state of one term of leadership. It outlasts a loss of the quorum, which does not end the term.
struct Term {
    number: u64,
    since: Instant,
    checked_at: Instant,
    /// The time of the last request for keep-alives.
    asked_at: Instant,
    forgot_at: Instant,
    restore_tokens: RestoreTokens,
    /// The silences in the log at the start of the term, in milliseconds.
    silences: imbl::OrdMap<SessionId, u64>,
}

/// A session's silence as recorded in the log.
#[derive(Clone, Copy)]
struct RecordedSilence {
    now_ms: u64,
    /// The recorded silence when this node began to lead.
    carried_ms: u64,
}

/// The action for a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SilenceAction {
    /// No action is needed.
    Ignore,
    /// Record this silence, in milliseconds, in the log.
    Record(u64),
    /// End the session, for this reason.
    End(&'static str),
}

/// Returns the timeout for the session of an evicted mount. A closed connection causes an early eviction,
/// which must not shorten it.
fn lock_timeout_ms(settings: ClusterSettings) -> u64 {
    let eviction_s = settings.get(Setting::EvictionS);
    u64::from(settings.get(Setting::LockTimeoutS).max(eviction_s)) * 1_000
}

/// Returns the action for a live session; `contact` is `None` if it has not called this leader.
fn silence_action(
    contact: Option<&mut Contact>,
    noted: RecordedSilence,
    leading: Duration,
    timeout_ms: u64,
) -> SilenceAction {
    let leading_ms = leading.as_millis() as u64;
    let silent_ms = match contact {
        Some(contact) => {
            if contact.closed_for() > Some(Duration::from_millis(RECONNECT_MS_MAX)) {
                return SilenceAction::End("its process has ended");
            }
            contact.at.elapsed().as_millis() as u64
        }
        None => noted.carried_ms.saturating_add(leading_ms),
    };
    if silent_ms > timeout_ms && leading_ms >= NEW_LEADER_GRACE_MS {
        return SilenceAction::End(SILENT);
    }
    if silent_ms >= noted.now_ms.saturating_add(SILENCE_RECORDED_MS) {
        SilenceAction::Record(silent_ms)
    } else if silent_ms < noted.now_ms.min(SILENCE_RECORDED_MS) {
        SilenceAction::Record(0)
    } else {
        SilenceAction::Ignore
    }
}

/// Returns the live sessions that do not belong to nodes.
pub fn living_mounts(view: &View) -> Result<Vec<SessionId>, Failure> {
    let mut mounts = Vec::new();
    for session in view.living_sessions() {
        if is_mount(view, session)? {
            mounts.push(session);
        }
    }
    Ok(mounts)
}

/// Whether `session` exists and does not belong to a node.
pub(crate) fn is_mount(view: &View, session: SessionId) -> Result<bool, Failure> {
    let kind = view.session(session)?.map(|record| record.client.kind);
    Ok(kind.is_some_and(|kind| kind != ClientKind::Node) && !view.only_makes_content(session))
}

#[cfg(test)]
mod tests;

/// Copies as much of a client's report as is worth keeping. A clone would keep the whole request in memory.
fn bounded(report: &wire::TrustReport) -> wire::TrustReport {
    /// A rotation needs two, but a client may use the bundle of its system.
    const AUTHORITIES_MAX: usize = 256;
    let copy = |hash: &bytes::Bytes| Some(hash.first_chunk::<32>()?.to_vec().into());
    wire::TrustReport {
        authorities: report
            .authorities
            .iter()
            .take(AUTHORITIES_MAX)
            .filter_map(copy)
            .collect(),
        issuer: report.issuer.as_ref().and_then(copy),
        follows: report.follows,
    }
}
