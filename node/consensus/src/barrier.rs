//! The read barrier: ReadIndex (Raft dissertation, section 6.4). One round runs at a time, and serves all
//! callers that arrived before it began.
//!
//! A round records the commit index, has a quorum confirm that this node is still the leader, and waits until
//! that index has been applied. A caller that arrives during a round waits for the next one, because a write
//! that was acknowledged before its call may be newer than the round's index.
//!
//! The confirmation request is an empty append that belongs to one round, and only the response to that very
//! request counts. The barrier must not rely on openraft's acknowledgement times or leader lease: on slow
//! links, `heartbeats` reports an earlier acknowledgement in place of a late one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::raft::{AppendEntriesRequest, StreamAppendError};
use parking_lot::Mutex;
use quorumfs_proto::Addresses;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::network::{AppendChannel, NetworkFactory, PeerNetwork};
use super::types::{TypeConfig, Vote, VoterId};
use super::voters::VoterSets;
use super::{Consensus, ProposeError};

/// Timeout for the state machine to reach the commit index of a round.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a request to an unreachable voter is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Idle time after which the stream to a voter is closed.
const CHANNEL_IDLE_MAX: Duration = Duration::from_secs(2);

type Waiter = oneshot::Sender<Result<(), ProposeError>>;

/// The callers that are waiting for the next round. The API layers bound their number.
pub struct Barrier {
    /// `None` after the node has begun to shut down.
    waiting: Mutex<Option<Vec<Waiter>>>,
    wake: Notify,
    rounds: AtomicU64,
}

impl Default for Barrier {
    fn default() -> Barrier {
        Barrier {
            waiting: Mutex::new(Some(Vec::new())),
            wake: Notify::new(),
            rounds: AtomicU64::new(0),
        }
    }
}

impl Barrier {
    /// Waits for a round that begins after this call.
    ///
    /// # Errors
    /// [`ProposeError`] if the round fails or the node shuts down.
    #[quorumfs_macros::compiled_once]
    pub async fn wait(&self) -> Result<(), ProposeError> {
        let (sender, answer) = oneshot::channel();
        match self.waiting.lock().as_mut() {
            Some(waiting) => waiting.push(sender),
            // The barrier is closed. A sender that stayed alive would make this call wait forever.
            None => drop(sender),
        }
        self.wake.notify_one();
        answer
            .await
            .unwrap_or_else(|_| Err(unavailable("the node is shutting down")))
    }

    /// Returns the number of rounds since the start.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Fails all waiting and later callers, because the node shuts down.
    pub fn close(&self) {
        self.waiting.lock().take();
    }
}

/// The role of this node at one moment of a round.
struct RoundRole {
    state: ServerState,
    vote: Vote,
    /// The commit index. Once this leader has committed an entry of its own term, it covers every
    /// acknowledged write.
    committed: Option<u64>,
    /// The term of that entry.
    committed_term: Option<u64>,
    voter_sets: VoterSets,
    nodes: BTreeMap<VoterId, Addresses>,
}

/// The response of one voter.
enum VoterReply {
    /// The voter has not voted in a newer term.
    StillLeads,
    /// The voter has voted in a newer term.
    Superseded,
}

/// A request to confirm the leadership of `vote`, and the channel for the responses. Each voter responds
/// once.
#[derive(Clone)]
struct Confirmation {
    vote: Vote,
    /// Timeout for one response.
    timeout: Duration,
    answers: mpsc::UnboundedSender<(VoterId, VoterReply)>,
}

/// One task per peer. Whenever a task is idle, it sends the newest confirmation request.
#[derive(Default)]
struct Confirmers {
    question: watch::Sender<Option<Confirmation>>,
    tasks: BTreeMap<VoterId, (Addresses, AbortOnDropHandle<()>)>,
}

impl Confirmers {
    /// Requests confirmation of the leadership of `vote` from `peers`.
    fn ask(
        &mut self,
        network: &NetworkFactory,
        vote: Vote,
        peers: BTreeMap<VoterId, Addresses>,
        timeout: Duration,
    ) -> mpsc::UnboundedReceiver<(VoterId, VoterReply)> {
        self.tasks
            .retain(|peer, (address, _)| peers.get(peer) == Some(address));
        for (peer, addresses) in peers {
            if !self.tasks.contains_key(&peer) {
                let network = network.client(peer, &addresses);
                let task = quorumfs_runtime::spawn(confirm_with(peer, network, self.question.subscribe()));
                self.tasks.insert(peer, (addresses, AbortOnDropHandle::new(task)));
            }
        }
        let (answers, reply) = mpsc::unbounded_channel();
        self.question.send_replace(Some(Confirmation {
            vote,
            timeout,
            answers,
        }));
        reply
    }
}

/// Sends confirmation requests to `peer`, skipping those that a newer one has superseded.
async fn confirm_with(
    peer: VoterId,
    network: PeerNetwork,
    mut questions: watch::Receiver<Option<Confirmation>>,
) {
    // Reused for the next request, because opening and closing a stream costs both nodes more than the
    // request itself.
    let mut channel = None;
    loop {
        match timeout(CHANNEL_IDLE_MAX, questions.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return,
            Err(_) => {
                channel = None;
                continue;
            }
        }
        let Some(question) = questions.borrow_and_update().clone() else {
            continue;
        };
        let mut is_newest = true;
        while is_newest && !question.answers.is_closed() {
            let is_new = channel.is_none();
            if let Ok(Some(reply)) =
                timeout(question.timeout, ask(&network, &mut channel, question.vote)).await
            {
                // If the receiver is gone, the round is over.
                let _ = question.answers.send((peer, reply));
                break;
            }
            // A reused stream may have failed only because the peer restarted, so that case is retried
            // without delay.
            if is_new {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            is_newest = questions.has_changed().is_ok_and(|changed| !changed);
        }
    }
}

/// Sends one confirmation request. Returns `None` if there was no usable response.
async fn ask(network: &PeerNetwork, channel: &mut Option<AppendChannel>, vote: Vote) -> Option<VoterReply> {
    let request = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    match network.append_in(channel.take(), request).await? {
        (Ok(_), open) => {
            *channel = Some(open);
            Some(VoterReply::StillLeads)
        }
        (Err(StreamAppendError::HigherVote(_)), _) => Some(VoterReply::Superseded),
        // A conflict confirms nothing. openraft detects it through its own requests.
        (Err(StreamAppendError::Conflict(_)), _) => None,
    }
}

impl Consensus {
    pub(super) async fn run_barrier(self) {
        let barrier = &self.0.barrier;
        let mut confirmers = Confirmers::default();
        loop {
            barrier.wake.notified().await;
            let waiting = barrier.waiting.lock().as_mut().map(std::mem::take);
            let Some(waiting) = waiting.filter(|waiting| !waiting.is_empty()) else {
                continue;
            };
            barrier.rounds.fetch_add(1, Ordering::Relaxed);
            let result = self.barrier_round(&mut confirmers).await;
            for waiter in waiting {
                // The send fails if the caller has stopped waiting, which is harmless.
                let _ = waiter.send(result.clone());
            }
        }
    }

    /// When they responded, the voters of the confirming quorum had not voted in a newer term. So no newer
    /// leader had been elected when the round began, and this node's commit index covered everything
    /// acknowledged until then.
    async fn barrier_round(&self, confirmers: &mut Confirmers) -> Result<(), ProposeError> {
        self.recovered()
            .map_err(|reason| ProposeError::Unavailable { reason })?;
        let usual = Duration::from_millis(self.0.options.timings.election_ms_max);
        let timeout = self.0.network.slow_links.timeout(usual);
        let deadline = Instant::now() + timeout;
        let RoundRole {
            vote,
            committed,
            voter_sets,
            mut nodes,
            ..
        } = self.role_as_leader(deadline).await?;
        // This node is the leader, so it has not voted in a newer term.
        let mut confirmed = BTreeSet::from([self.0.id]);
        let are_quorum =
            |nodes: &BTreeSet<VoterId>| voter_sets.is_quorum(|voter| nodes.contains(&VoterId(*voter)));
        if !are_quorum(&confirmed) {
            nodes.retain(|id, _| *id != self.0.id && voter_sets.contains(&id.0));
            let mut reply = confirmers.ask(&self.0.network, vote, nodes, timeout);
            while !are_quorum(&confirmed) {
                match timeout_at(deadline, reply.recv()).await {
                    Ok(Some((peer, VoterReply::StillLeads))) => confirmed.insert(peer),
                    Ok(Some((_, VoterReply::Superseded))) => {
                        return Err(unavailable("another node is campaigning or has become leader"));
                    }
                    Ok(None) | Err(_) => return Err(unavailable("no quorum of voters is reachable")),
                };
            }
        }
        if committed <= Some(self.0.metadata.position().index) {
            return Ok(());
        }
        let wait = self.0.raft.wait(Some(APPLY_TIMEOUT));
        match wait.applied_index_at_least(committed, "read barrier").await {
            Ok(_) => Ok(()),
            Err(error) => Err(unavailable(format!(
                "the state machine is behind the log: {error}"
            ))),
        }
    }

    /// Waits until this leader has committed an entry of its term, and returns its role. Before that it does
    /// not know what earlier leaders acknowledged. Fails at `deadline`, or immediately if this node is not
    /// the leader.
    async fn role_as_leader(&self, deadline: Instant) -> Result<RoundRole, ProposeError> {
        loop {
            let role = self.0.raft.with_raft_state(|state| {
                let committed = state.local_committed();
                let membership = state.membership_state.effective().membership();
                RoundRole {
                    state: state.server_state,
                    vote: *state.vote_ref(),
                    committed: committed.map(|id| id.index),
                    committed_term: committed.map(|id| id.committed_leader_id().term),
                    voter_sets: VoterSets::of(membership),
                    nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
                }
            });
            let role = role.await.map_err(unavailable)?;
            if role.state != ServerState::Leader || !role.vote.is_committed() {
                return Err(ProposeError::NotLeader {
                    leader: self.leader(),
                });
            }
            if role.committed_term == Some(role.vote.leader_id().term) {
                return Ok(role);
            }
            let mut commits = self.0.raft.watch_commit_progress();
            let next_commit = commits.wait_until(|last| last.map(|id| id.index) > role.committed);
            if timeout_at(deadline, next_commit).await.is_err() {
                return Err(unavailable(
                    "the new leader has not committed its first entry yet",
                ));
            }
        }
    }
}

fn unavailable(reason: impl ToString) -> ProposeError {
    ProposeError::Unavailable {
        reason: reason.to_string(),
    }
}
