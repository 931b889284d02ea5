//! Tracks the current leader, based on failure reports from the streams that use it.
//!
//! This module provides the addresses of the leader and of all nodes, and logs each change of leader with the
//! length of the pause.
//!
//! Invariants: every view of the leader has a version; a report names the version that it is about, and a
//! report about an older version is ignored, so that many users of one failed leader start one search. A
//! search ends only when a leader is found (P6), and pauses between rounds according to [`Backoff`].
//!
//! This module does not know calls, sessions or chunks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use quorumfs_flow::{Activity, LinkMeter};
use quorumfs_proto::{ChunkId, Member, NodeId, SessionId, SessionSecret};
use quorumfs_wire::calls::{ReplyStream, describe};
use quorumfs_wire::mount_token::Refuser;
use quorumfs_wire::{
    DiscoverResponse, PutChunkRequest, PutChunkResponse, SessionHello, Ticket, chunk_stream,
};
use tokio::sync::{Notify, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status};

use crate::clock::LeaderClock;
use crate::connector::{Backoff, Connector, Purpose};
use crate::discovery::{Replies, Search, Suspect};
use crate::grant::Grant;
use crate::interface::ChunkPart;
use crate::lease::Lease;
use crate::node_addresses::NodeAddresses;
use crate::own_node::OwnNode;
use crate::questions::Questions;
use crate::tickets::Tickets;
use crate::time_limit::with_notice;

/// Time that a round waits for the next response. A slower node counts in a later round.
const ROUND_PATIENCE_MS: u64 = 1_000;
/// Time for the remaining nodes after a majority has responded, so that a stopped node does not delay every
/// round.
const ROUND_GRACE_MS: u64 = 150;
/// Time after which a search without result is logged for the first time.
const SEARCH_NOTICE_AFTER: Duration = Duration::from_secs(5);
/// Time after a search for which its connections stay open. Each of them costs a ping per second.
const SEARCH_CONNECTIONS_IDLE_MAX: Duration = Duration::from_secs(5);
/// Time for which a running client retries with a revoked certificate. Its files are reread every two
/// seconds, and may have a new key.
const NEW_CERTIFICATE_WAIT: Duration = Duration::from_secs(5);

/// The leader as currently known.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderView {
    /// Incremented each time a leader is found or lost.
    pub(crate) version: u64,
    /// `host:port`; `None` during a search.
    pub(crate) address: Option<Arc<str>>,
}

/// The nodes of the cluster and the leader.
#[derive(Default)]
pub(crate) struct Cluster {
    connector: Connector,
    state: Mutex<State>,
    /// Wakes [`Cluster::follow_leader`].
    search_wanted: Notify,
    leader: watch::Sender<LeaderView>,
    lease: Lease,
    /// The session of this client.
    hello: Mutex<Option<SessionHello>>,
    /// Triggers an early keep-alive, because the leader requested one or may not know that this client is
    /// alive.
    keep_alive_wanted: Notify,
    clock: LeaderClock,
    /// The link meters: one for all puts, and one for all reads over the network.
    pub(crate) uploads: LinkMeter,
    pub(crate) downloads: LinkMeter,
    /// When puts and reads last made progress, however slowly.
    pub(crate) put_progress: Activity,
    pub(crate) read_progress: Activity,
    /// When the leader last reported that it is freeing space for waiting writes.
    pub(crate) space_progress: Activity,
    /// When the leader last decided a call.
    pub(crate) decisions: Activity,
    pub(crate) own_node: Option<Arc<dyn OwnNode>>,
    /// With a mount token, this is set before the first leader is known.
    grant: OnceLock<Grant>,
    pub(crate) tickets: Tickets,
    /// See [`Cluster::deny`].
    denial: OnceLock<String>,
    /// Ends all calls and tasks of the client.
    closing: CancellationToken,
}

#[derive(Default)]
struct State {
    nodes: NodeAddresses,
    /// `None` while there is a leader, and no problem was reported. Calls still wait for a leader that is
    /// only suspected.
    search: Option<Search>,
    /// The leader according to the node that caused the search.
    hint: Option<String>,
    suspect: Suspect,
    /// Reports of a lost leader since a leader last responded to a call.
    failures: u32,
    /// Start of the current pause, during which calls wait.
    pause_began: Option<Instant>,
    /// A change of leader is to be logged when the length of the pause is known.
    is_unlogged: bool,
    /// Why the leader is suspected.
    suspicion: Option<String>,
    /// The problem of each node by address, as of the last round.
    problems: BTreeMap<String, String>,
    /// When the cluster first refused this client's certificate since a leader last responded to a call.
    refused_since: Option<Instant>,
    /// See [`Cluster::take_former_leaders`].
    former_leaders: BTreeSet<String>,
}

impl Cluster {
    /// Creates the state without contacting a node; `addresses` must not be empty.
    pub(crate) fn new(
        addresses: Vec<String>,
        connector: Connector,
        own_node: Option<Arc<dyn OwnNode>>,
        closing: CancellationToken,
    ) -> Arc<Cluster> {
        let state = State {
            nodes: NodeAddresses::new(addresses),
            search: Some(Search::AnyLeader),
            ..State::default()
        };
        Arc::new(Cluster {
            connector,
            own_node,
            state: Mutex::new(state),
            closing,
            ..Cluster::default()
        })
    }

    /// Runs `work`. Returns `None` if the client is closed first.
    pub(crate) fn until_closed<Work: Future>(
        &self,
        work: Work,
    ) -> impl Future<Output = Option<Work::Output>> {
        self.closing.run_until_cancelled(work)
    }

    pub(crate) fn grant(&self) -> Option<&Grant> {
        self.grant.get()
    }

    pub(crate) fn needs_ticket(&self, chunk: ChunkId) -> bool {
        self.connector.has_token() && chunk.session.0 != self.lease.session()
    }

    /// Returns the ticket to send with a read of `part`.
    pub(crate) fn ticket(&self, part: ChunkPart) -> Option<Ticket> {
        self.needs_ticket(part.chunk).then(|| self.tickets.find(part))?
    }

    /// Ends the client, because the cluster has permanently refused it.
    pub(crate) fn deny(&self, reason: &str) {
        if self.denial.set(reason.to_owned()).is_ok() && self.hello().is_some() {
            tracing::error!(
                reason,
                "this mount has lost its access; all calls fail with EACCES until it is unmounted"
            );
        }
        self.lease.give_up();
        self.closing.cancel();
    }

    pub(crate) fn denial(&self) -> Option<&str> {
        self.denial.get().map(String::as_str)
    }

    /// Describes the `status` with which `address` refused a request, and ends the client if the refusal is
    /// final. Only its own cluster can end it, because any address may belong to another cluster by now.
    pub(crate) fn note_refusal(&self, address: &str, status: &Status) -> String {
        let is_own = match Refuser::of(status) {
            Some(refuser) => self.nodes(|nodes| nodes.is_own(&refuser)),
            None => {
                !self.nodes(|nodes| nodes.has_heard())
                    || (self.connector.has_token() && self.has_member_at(address))
            }
        };
        if status.code() == Code::Unauthenticated && is_own && !self.awaits_certificate() {
            self.deny(status.message());
        }
        describe(status)
    }

    /// Notes a final refusal, and returns whether the client retries nevertheless, because it may yet get a
    /// valid certificate.
    fn awaits_certificate(&self) -> bool {
        if self.connector.has_token() || self.hello().is_none() {
            return false;
        }
        let since = *self.state.lock().refused_since.get_or_insert_with(Instant::now);
        // A node must serve again once the revocation of its key is undone.
        self.own_node.is_some() || since.elapsed() < NEW_CERTIFICATE_WAIT
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Sets the session of this client and its secret; the session starts without a lease.
    pub(crate) fn set_session(&self, session: SessionId, secret: SessionSecret) {
        *self.hello.lock() = Some(SessionHello {
            session: session.0,
            secret: Bytes::copy_from_slice(&secret.0),
        });
        self.lease.begin(session);
    }

    /// Returns the session and secret that are sent first on each stream.
    pub(crate) fn hello(&self) -> Option<SessionHello> {
        self.hello.lock().clone()
    }

    /// Requests an early keep-alive.
    pub(crate) fn request_keep_alive(&self) {
        self.keep_alive_wanted.notify_one();
    }

    /// Waits until a keep-alive is requested.
    pub(crate) async fn keep_alive_requested(&self) {
        self.keep_alive_wanted.notified().await;
    }

    pub(crate) fn clock(&self) -> &LeaderClock {
        &self.clock
    }

    pub(crate) fn connector(&self) -> &Connector {
        &self.connector
    }

    /// Returns the addresses of all nodes, the configured ones first.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.state.lock().nodes.addresses()
    }

    /// Reads or updates what is known of the nodes.
    pub(crate) fn nodes<T>(&self, access: impl FnOnce(&mut NodeAddresses) -> T) -> T {
        access(&mut self.state.lock().nodes)
    }

    /// Returns the address of the leader, if it is known.
    pub(crate) fn leader_address(&self) -> Option<Arc<str>> {
        self.leader.borrow().address.clone()
    }

    /// Whether a member is known to be at `address`. A configured address may belong to a node that has left.
    pub(crate) fn has_member_at(&self, address: &str) -> bool {
        self.state.lock().nodes.member_at(address).is_some()
    }

    /// Returns the node in whose process the client runs, if that is the member at `address`.
    pub(crate) fn own_node_at(&self, address: &str) -> Option<Arc<dyn OwnNode>> {
        let own = self.own_node.as_ref()?;
        (self.state.lock().nodes.member_at(address)?.id == own.id()).then(|| own.clone())
    }

    /// Opens a stream of puts to the node at `address`.
    pub(crate) async fn open_puts(
        &self,
        address: &str,
        purpose: Purpose,
        requests: ReceiverStream<PutChunkRequest>,
    ) -> Result<Response<ReplyStream<PutChunkResponse>>, Status> {
        if let Some(own) = self.own_node_at(address) {
            return Ok(Response::new(own.put_chunks(requests)));
        }
        let request = self.connector.with_token(chunk_stream::request(requests));
        let opened = self
            .connector
            .client(address, purpose)?
            .put_chunks(request)
            .await?;
        Ok(opened.map(StreamExt::boxed))
    }

    /// Returns the addresses of the leaders that were replaced since the last call.
    pub(crate) fn take_former_leaders(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.state.lock().former_leaders)
    }

    /// Describes why calls get no response, with one clause for each node that has a problem.
    pub(crate) fn problems(&self) -> String {
        let state = self.state.lock();
        let suspicion = state.suspicion.as_ref().map(|reason| {
            let leader = state.suspect.address.as_deref().unwrap_or("somewhere");
            format!("the leader {leader}: {reason}")
        });
        let problems = state.problems.iter();
        let clauses: Vec<String> = suspicion
            .into_iter()
            .chain(problems.map(|(address, problem)| format!("{address}: {problem}")))
            .collect();
        if clauses.is_empty() {
            String::from("no node has responded yet")
        } else {
            clauses.join("; ")
        }
    }

    /// Returns a receiver of the current and all later views of the leader.
    pub(crate) fn watch_leader(&self) -> watch::Receiver<LeaderView> {
        self.leader.subscribe()
    }

    /// Locks the state for a report about the leader of `version`, unless that report is outdated.
    fn state_at(&self, version: u64) -> Option<MutexGuard<'_, State>> {
        let state = self.state.lock();
        (version == self.leader.borrow().version && state.search != Some(Search::AnyLeader)).then_some(state)
    }

    fn publish(&self, address: Option<&str>) {
        self.leader.send_modify(|view| {
            view.version += 1;
            view.address = address.map(Arc::from);
        });
    }

    /// Reports that the leader of `version` no longer leads, or that its connection broke, and starts a
    /// search. `since` is when calls began to wait. `hint` is the leader's address according to another node.
    pub(crate) fn report_lost(&self, version: u64, hint: Option<String>, since: Instant) {
        let Some(mut state) = self.state_at(version) else {
            return;
        };
        state.begin_pause(since);
        state.failures = state.failures.saturating_add(1);
        state.search = Some(Search::AnyLeader);
        state.hint = hint;
        self.publish(None);
        drop(state);
        self.search_wanted.notify_one();
    }

    /// Reports that the leader of `version` has decided nothing since `since`, because of `reason`. The other
    /// nodes are queried for another leader.
    pub(crate) fn report_unresponsive(&self, version: u64, since: Instant, reason: &str) {
        let Some(mut state) = self.state_at(version) else {
            return;
        };
        reason.clone_into(state.suspicion.get_or_insert_default());
        if state.search.is_none() {
            state.begin_pause(since);
            state.search = Some(Search::OtherLeader);
            drop(state);
            self.search_wanted.notify_one();
        }
    }

    /// Reports that the leader of `version` makes progress, or that no call waits for it any more. The reason
    /// for the suspicion is kept until the leader responds to a call.
    pub(crate) fn clear_suspicion(&self, version: u64) {
        if let Some(mut state) = self.state_at(version)
            && state.search == Some(Search::OtherLeader)
        {
            state.search = None;
            state.pause_began = None;
        }
    }

    /// Reports that the leader of `version` has responded to a call.
    pub(crate) fn confirm(&self, version: u64) {
        let Some(mut state) = self.state_at(version) else {
            return;
        };
        state.search = None;
        state.failures = 0;
        state.refused_since = None;
        state.suspicion = None;
        let pause = state.pause_began.take();
        if std::mem::take(&mut state.is_unlogged) {
            let leader = state.suspect.address.clone().unwrap_or_default();
            match pause {
                Some(began) => tracing::info!(
                    leader,
                    pause_ms = began.elapsed().as_millis() as u64,
                    "the cluster is responding again"
                ),
                None => tracing::info!(leader, "found the leader"),
            }
        }
    }

    /// Looks for the leader whenever there is none or it is suspected; never returns.
    pub(crate) async fn follow_leader(&self) {
        let mut questions = Questions::default();
        let mut backoff = Backoff::new();
        let mut search_began = Instant::now();
        let mut notice_due = search_began + SEARCH_NOTICE_AFTER;
        loop {
            let (search, failures, hint) = {
                let mut state = self.state.lock();
                (state.search, state.failures, state.hint.take())
            };
            let Some(search) = search else {
                questions.withdraw();
                if failures == 0 {
                    backoff = Backoff::new();
                }
                let disconnect = || questions = Questions::default();
                with_notice(
                    SEARCH_CONNECTIONS_IDLE_MAX,
                    self.search_wanted.notified(),
                    disconnect,
                )
                .await;
                search_began = Instant::now();
                notice_due = search_began + SEARCH_NOTICE_AFTER;
                continue;
            };
            // Only one hint is followed, so that two nodes that name each other cannot keep the client
            // switching between them.
            if let Some(address) = hint
                && failures <= 1
                && self.adopt_hint(&address)
            {
                continue;
            }
            if let Some(member) = self.discover_all(search, &mut questions).await {
                let address = self.nodes(|nodes| nodes.address_of(&member));
                self.adopt(search, Some(member.id), address);
                continue;
            }
            if Instant::now() >= notice_due {
                notice_due = Instant::now() + 6 * SEARCH_NOTICE_AFTER;
                tracing::warn!(
                    waited_ms = search_began.elapsed().as_millis() as u64,
                    nodes = self.problems(),
                    "no leader found; calls wait"
                );
            }
            backoff.pause().await;
        }
    }

    /// Adopts the leader that a node named, unless it is the suspected one; returns whether it did.
    fn adopt_hint(&self, address: &str) -> bool {
        let (id, address) = {
            let state = self.state.lock();
            let member = state.nodes.member_at(address);
            let reached = member.map_or_else(|| address.to_string(), |m| state.nodes.address_of(m));
            if state.suspect.address.as_ref() == Some(&reached) {
                return false;
            }
            (member.map(|m| m.id), reached)
        };
        self.adopt(Search::AnyLeader, id, address);
        true
    }

    fn adopt(&self, search: Search, id: Option<NodeId>, address: String) {
        let mut state = self.state.lock();
        if state.search != Some(search) {
            return;
        }
        state.search = None;
        // A leader that was found again stays suspected until it responds, so that errors of calls that time
        // out meanwhile contain the reason.
        if state.suspect.address.as_ref() != Some(&address) {
            state.suspicion = None;
            let former = state.suspect.address.take();
            state.former_leaders.extend(former);
        }
        state.former_leaders.remove(&address);
        state.is_unlogged = true;
        state.suspect = Suspect {
            id,
            address: Some(address.clone()),
        };
        self.publish(Some(&address));
    }

    /// One round of a search: queries every node for the leader and evaluates the responses as they arrive.
    async fn discover_all(&self, search: Search, questions: &mut Questions) -> Option<Member> {
        let addresses = self.addresses();
        let mut answers = {
            let mut state = self.state.lock();
            // The last problem of a node is kept until the node responds.
            state.problems.retain(|address, _| addresses.contains(address));
            Replies::new(search, state.suspect.clone(), state.nodes.count())
        };
        questions.ask(&self.connector, addresses);
        let mut grace = Duration::from_millis(ROUND_PATIENCE_MS);
        // Without a token, the first response decides which filesystem is mounted. Doubtful ones therefore
        // come last.
        let mut doubtful = Vec::new();
        loop {
            let (address, answer) = match questions.next(grace).await {
                Some((address, Ok(answer))) if self.is_doubtful(&answer) => {
                    doubtful.push((address, answer));
                    continue;
                }
                Some(next) => next,
                None => match doubtful.pop() {
                    Some((address, answer)) => (address, Ok(answer)),
                    None => break,
                },
            };
            match self.learn(&address, answer) {
                Err(problem) => self.note_problem(&address, problem),
                Ok((node, leader)) => {
                    answers.add(node, leader);
                    if let Some(leader) = answers.early_leader() {
                        return Some(leader);
                    }
                    if answers.has_majority() {
                        grace = Duration::from_millis(ROUND_GRACE_MS);
                    }
                }
            }
        }
        for address in questions.unanswered() {
            self.state
                .lock()
                .problems
                .entry(address.clone())
                .or_insert_with(|| String::from("no response yet"));
        }
        answers.final_leader()
    }

    fn is_doubtful(&self, answer: &DiscoverResponse) -> bool {
        !self.connector.has_token()
            && self.nodes(|nodes| !nodes.has_heard() && nodes.is_too_small(answer.members.len()))
    }

    /// Returns the node at `address` and the leader that it names, or why its `answer` does not count.
    fn learn(
        &self,
        address: &str,
        answer: Result<DiscoverResponse, Status>,
    ) -> Result<(NodeId, Option<Member>), String> {
        let answer = answer.map_err(|status| {
            self.nodes(|nodes| nodes.mark_unreachable(address));
            self.note_refusal(address, &status)
        })?;
        let is_sound = answer.abstains || answer.leader.is_some();
        let grant = answer.grant.clone();
        let learned = self.state.lock().nodes.learn(address, answer)?;
        if let Some(grant) = grant {
            self.grant.get_or_init(|| Grant::learn(&grant));
        }
        if is_sound {
            self.state.lock().problems.remove(address);
        } else {
            self.note_problem(address, String::from("the node knows no leader"));
        }
        Ok(learned)
    }

    fn note_problem(&self, address: &str, problem: String) {
        self.state.lock().problems.insert(address.to_string(), problem);
    }
}

impl State {
    fn begin_pause(&mut self, since: Instant) {
        let began = self.pause_began.get_or_insert(since);
        *began = since.min(*began);
    }
}
