//! An exhaustively checked model of the read lease protocol (<https://www.stateright.rs>).
//!
//! Two clients read and change two inodes, the leader changes once, and messages are lost or delayed. The
//! code of `quorumfs-leases` makes every decision: [`LeaseTable`] for the nodes, [`SessionLease`] and
//! [`RecentChanges`] for the clients. A call must never see an older state of an inode than a call that
//! finished before it started. If any one [`Rule`] is left out, the checker finds a violation.
//!
//! A smaller search adds a batch of prefetched write leases, to which a read lease yields.
//!
//! A stopped or partitioned client is modelled by delaying its next step.

use std::collections::VecDeque;

use quorumfs_proto::lease::{ChangedInode, Recall, RecallScope};
use quorumfs_proto::{InodeNumber, SessionId};
use stateright::{Checker, HasDiscoveries, Model, Property};

use quorumfs_leases_model::Time;
use quorumfs_leases_model::changes::RecentChanges;
use quorumfs_leases_model::holder::SessionLease;
use quorumfs_leases_model::shown::ShownInodes;
use quorumfs_leases_model::table::{LeaseOptions, LeaseTable};

mod names;
mod writes;

const CLIENTS: usize = 2;
const INODES: usize = 2;
const TICK: Time = Time::from_millis(1000);
const OPTIONS: LeaseOptions = LeaseOptions {
    length: Time::from_millis(2000),
    grants_max: 100,
    changes_max: 100,
    contended_recalls: 100,
    contended_for: TICK,
    // Shared directories get write leases too, so that the clients compete for them.
    shared_for: Time::ZERO,
    idle_check: TICK,
};

/// A rule that the checked protocol leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// None is left out.
    None,
    /// A response waits until no other client can serve an older state from its cache.
    RepliesWait,
    /// A new leader waits for the leases of the earlier one.
    NewLeaderWaits,
    /// Only the newest state is leased.
    NewestIsLeased,
    /// A client does not cache a response that a recall has overtaken.
    OvertakenIsNotKept,
    /// A client's cached state expires with its lease.
    LeaseExpiry,
    /// A client does not serve an inode from its cache while it is changing that inode, because others may
    /// see the change already.
    OwnChangesCount,
    /// A quorum confirms the leader for each query of a client that holds no lease from that leader.
    OthersAreConfirmed,
    /// A response that no quorum has confirmed does not extend the lease.
    UnconfirmedDoesNotExtend,
    /// A lease that is granted while a batch is being recorded does not yield to it.
    LateLeaseIsFirm,
}

/// The protocol variant to check, and the bounds of the search.
struct Protocol {
    without: Rule,
    changes_max: usize,
    queries_max: usize,
    ticks_max: u32,
    /// Whether the first client requests a write lease ahead on the first inode. This takes the place of the
    /// change of leader.
    has_batch: bool,
}

/// The progress of a batch of prefetched write leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Batch {
    Unsent,
    Begun,
    Recorded(u64),
    Asked,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    ticks: u32,
    /// The inode that each entry of the log changed, if any. The version of an inode is the index of its last
    /// change.
    log: Vec<Option<usize>>,
    batch: Batch,
    nodes: [LeaseTable; 2],
    leader: usize,
    /// The length of the log that the first node has, once it is deposed.
    deposed_at: usize,
    clients: [Client; CLIENTS],
    queries_sent: usize,
    /// Changes that are applied and not yet acknowledged.
    changes: Vec<PendingChange>,
    /// Replies to recalls on their way to the leader.
    returns: Vec<(usize, u64)>,
    /// The newest version of each inode that any completed call has returned.
    shown: [u64; INODES],
    is_wrong: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    /// The node to which the client is connected.
    node: usize,
    stream: VecDeque<Message>,
    query: Option<Query>,
    lease: SessionLease,
    changes: Option<RecentChanges>,
    /// The cached version of each inode, and the number of the lease.
    kept: [Option<(u64, u64)>; INODES],
}

/// A query in flight.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Query {
    inode: usize,
    sent_at: Time,
    /// The minimum version that the response must show.
    least: u64,
    /// Set if no quorum confirms the leader for this query: what was left of the client's lease when it was
    /// sent.
    unconfirmed_for: Option<Time>,
    stage: Stage,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Sent,
    /// The node has read its state, after a quorum's confirmation if that is needed. From now on it may be
    /// deposed.
    Read {
        arrived: Time,
        as_of: u64,
    },
    /// The leases are granted; a recall may still overtake the response.
    Granted(Message),
    /// The response is on its way.
    Answered,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingChange {
    client: usize,
    inode: usize,
    index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Message {
    Reply {
        inode: usize,
        version: u64,
        as_of: u64,
        term: u64,
        length: Time,
        covers: bool,
    },
    Recall(Recall),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Send {
        client: usize,
        inode: usize,
    },
    Read(usize),
    Grant(usize),
    Reply(usize),
    Change {
        client: usize,
        inode: usize,
    },
    Finish(usize),
    Deliver(usize),
    Return(usize),
    /// A client's stream closes, losing all messages in flight, and the client connects to the current
    /// leader.
    Reconnect(usize),
    /// The batch takes its next step.
    Batch,
    Elect,
    Tick,
}

fn session(client: usize) -> SessionId {
    SessionId(client as u64 + 1)
}

fn number(inode: usize) -> InodeNumber {
    InodeNumber(inode as u64 + 1)
}

fn change(inode: usize) -> ChangedInode {
    ChangedInode::without_names(number(inode))
}

impl State {
    fn now(&self) -> Time {
        TICK * self.ticks
    }

    fn version(&self, inode: usize, as_of: u64) -> u64 {
        let mut changes = self.log[..as_of as usize].iter();
        changes
            .rposition(|changed| *changed == Some(inode))
            .map_or(0, |at| at as u64 + 1)
    }

    /// Whether `node` may respond to `client` now.
    fn may_reply(&mut self, without: Rule, node: usize, client: usize, inode: usize, as_of: u64) -> bool {
        let now = self.now();
        let shown = ShownInodes::These(vec![number(inode)]);
        let wait = self.nodes[node].must_wait(session(client), &shown, as_of, now);
        wait.is_none() || without == Rule::RepliesWait
    }

    fn send(&mut self, recalls: Vec<(SessionId, Recall)>) {
        for (session, recall) in recalls {
            let holder = &mut self.clients[session.0 as usize - 1];
            if holder.node == self.leader {
                holder.stream.push_back(Message::Recall(recall));
            }
        }
    }

    fn advance_batch(&mut self, without: Rule) -> Option<()> {
        let now = self.now();
        let table = &mut self.nodes[self.leader];
        self.batch = match self.batch {
            Batch::Unsent => {
                if without != Rule::LateLeaseIsFirm {
                    table.begin_call(session(0), &[number(0)]);
                }
                Batch::Begun
            }
            Batch::Begun => {
                self.log.push(None);
                Batch::Recorded(self.log.len() as u64)
            }
            Batch::Recorded(index) => {
                let recalls = table.ask_to_yield(session(0), &[change(0)], index, now);
                table.end_call(session(0), &[number(0)]);
                self.send(recalls);
                Batch::Asked
            }
            Batch::Asked => return None,
        };
        Some(())
    }

    fn show(&mut self, inode: usize, version: u64, least: u64) {
        self.is_wrong |= version < least;
        self.shown[inode] = self.shown[inode].max(version);
    }

    fn deliver(&mut self, without: Rule, client: usize, message: Message) {
        let now = self.now();
        let receiver = &mut self.clients[client];
        let changes = receiver.changes.get_or_insert_with(|| RecentChanges::new(100, 0));
        match message {
            Message::Recall(recall) => {
                let RecallScope::Inodes(inodes) = &recall.scope else {
                    return;
                };
                for recalled in inodes {
                    changes.record(recalled.inode, recall.index);
                    receiver.kept[recalled.inode.0 as usize - 1] = None;
                }
                self.returns.push((client, recall.number));
            }
            Message::Reply {
                inode,
                version,
                as_of,
                term,
                length,
                covers,
            } => {
                // A client has one query at a time, and drops it with its stream.
                let Some(query) = receiver.query.take() else {
                    return;
                };
                let lease = receiver.lease.granted(query.sent_at, length, term, now);
                let is_current =
                    changes.is_current(number(inode), as_of) || without == Rule::OvertakenIsNotKept;
                if let Some(lease) = lease.filter(|_| covers && is_current) {
                    receiver.kept[inode] = Some((version, lease));
                }
                self.show(inode, version, query.least);
            }
        }
    }

    /// Whether a client would serve a state older than one that an earlier call has returned.
    fn keeps_outdated(&self, without: Rule) -> bool {
        let is_changing = |client: usize, inode: usize| {
            let mut changes = self.changes.iter();
            changes.any(|change| change.client == client && change.inode == inode)
        };
        let is_outdated = |(number, client): (usize, &Client), inode: usize| {
            if is_changing(number, inode) && without != Rule::OwnChangesCount {
                return false;
            }
            let held = client.lease.held(self.now()).map(|(_, number)| number);
            let kept =
                client.kept[inode].filter(|(_, lease)| held == Some(*lease) || without == Rule::LeaseExpiry);
            kept.is_some_and(|(version, _)| version < self.shown[inode])
        };
        let clients = self.clients.iter().enumerate();
        clients
            .flat_map(|client| (0..INODES).map(move |inode| (client, inode)))
            .any(|(client, inode)| is_outdated(client, inode))
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut nodes = [LeaseTable::new(OPTIONS), LeaseTable::new(OPTIONS)];
        nodes[0].begin_term(1, std::iter::empty(), 0, Time::ZERO);
        vec![State {
            ticks: 0,
            log: Vec::new(),
            batch: Batch::Unsent,
            nodes,
            leader: 0,
            deposed_at: 0,
            clients: Default::default(),
            queries_sent: 0,
            changes: Vec::new(),
            returns: Vec::new(),
            shown: [0; INODES],
            is_wrong: false,
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        for (client, at) in state.clients.iter().enumerate() {
            for inode in 0..INODES {
                if at.query.is_none() && state.queries_sent < self.queries_max {
                    steps.push(Step::Send { client, inode });
                }
                if at.node == state.leader && state.log.iter().flatten().count() < self.changes_max {
                    steps.push(Step::Change { client, inode });
                }
            }
            let is_unconfirmed = at
                .query
                .as_ref()
                .is_some_and(|query| query.unconfirmed_for.is_some());
            match at.query.as_ref().map(|query| &query.stage) {
                Some(Stage::Sent) if at.node == state.leader || is_unconfirmed => {
                    steps.push(Step::Read(client))
                }
                Some(Stage::Read { .. }) => steps.push(Step::Grant(client)),
                Some(Stage::Granted(_)) => steps.push(Step::Reply(client)),
                Some(Stage::Sent | Stage::Answered) | None => {}
            }
            if !at.stream.is_empty() {
                steps.push(Step::Deliver(client));
            }
            if at.node != state.leader {
                steps.push(Step::Reconnect(client));
            }
        }
        steps.extend((0..state.changes.len()).map(Step::Finish));
        steps.extend((0..state.returns.len()).map(Step::Return));
        if self.has_batch {
            steps.push(Step::Batch);
        } else if state.leader == 0 {
            steps.push(Step::Elect);
        }
        if state.ticks < self.ticks_max {
            steps.push(Step::Tick);
        }
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = last.clone();
        let now = state.now();
        match step {
            Step::Send { client, inode } => {
                state.queries_sent += 1;
                let Client { lease, node, .. } = &state.clients[client];
                let may_skip =
                    lease.term(now) == *node as u64 + 1 || self.without == Rule::OthersAreConfirmed;
                let unconfirmed_for = may_skip.then(|| lease.expires_in(now));
                state.clients[client].query = Some(Query {
                    inode,
                    sent_at: now,
                    least: state.shown[inode],
                    unconfirmed_for,
                    stage: Stage::Sent,
                });
            }
            Step::Read(client) => {
                let is_deposed = state.clients[client].node != state.leader;
                let as_of = if is_deposed {
                    state.deposed_at
                } else {
                    state.log.len()
                } as u64;
                state.clients[client].query.as_mut()?.stage = Stage::Read { arrived: now, as_of };
            }
            Step::Grant(client) => {
                let node = state.clients[client].node;
                let query = state.clients[client].query.clone()?;
                let Stage::Read { arrived, as_of } = query.stage else {
                    return None;
                };
                if !state.may_reply(self.without, node, client, query.inode, as_of) {
                    return None;
                }
                let newest = match self.without {
                    Rule::NewestIsLeased => u64::MAX,
                    _ => as_of,
                };
                let table = &mut state.nodes[node];
                let unconfirmed_for = query
                    .unconfirmed_for
                    .filter(|_| self.without != Rule::UnconfirmedDoesNotExtend);
                let length = table.lease_with_reply(session(client), arrived, unconfirmed_for, now);
                let covers =
                    !length.is_zero() && table.grant(session(client), &[number(query.inode)], newest, now);
                let answer = Message::Reply {
                    inode: query.inode,
                    version: state.version(query.inode, as_of),
                    as_of,
                    term: node as u64 + 1,
                    length,
                    covers,
                };
                state.clients[client].query.as_mut()?.stage = Stage::Granted(answer);
            }
            Step::Reply(client) => {
                let client = &mut state.clients[client];
                if let Stage::Granted(answer) = client.query.as_ref()?.stage.clone() {
                    client.stream.push_back(answer);
                    client.query.as_mut()?.stage = Stage::Answered;
                }
            }
            Step::Change { client, inode } => {
                state.log.push(Some(inode));
                let index = state.log.len() as u64;
                let recalls =
                    state.nodes[state.leader].changed(index, session(client), &[change(inode)], now);
                state.send(recalls);
                state.changes.push(PendingChange { client, inode, index });
            }
            Step::Finish(at) => {
                let PendingChange { client, inode, index } = state.changes[at];
                // After a change of leader the client asks the new one, which has the result.
                let leader = state.leader;
                if state.clients[client].node != leader
                    || !state.may_reply(self.without, leader, client, inode, index)
                {
                    return None;
                }
                state.changes.remove(at);
                // Update the client's own cache, because the outcome is newer than the cached state.
                let own = &mut state.clients[client];
                own.changes
                    .get_or_insert_with(|| RecentChanges::new(100, 0))
                    .record(number(inode), index);
                if own.kept[inode].is_some_and(|(version, _)| version < index) {
                    own.kept[inode] = None;
                }
                state.show(inode, index, 0);
            }
            Step::Deliver(client) => {
                let message = state.clients[client].stream.pop_front()?;
                state.deliver(self.without, client, message);
            }
            Step::Return(at) => {
                let (client, number) = state.returns.remove(at);
                let node = state.clients[client].node;
                state.nodes[node].returned(session(client), number, &[]);
            }
            Step::Reconnect(client) => {
                state.returns.retain(|(from, _)| *from != client);
                let reconnecting = &mut state.clients[client];
                reconnecting.node = state.leader;
                reconnecting.stream.clear();
                // The client retries, and does not cache the response.
                reconnecting.query = None;
                let expires_in = reconnecting.lease.expires_in(now);
                state.nodes[state.leader].report(session(client), expires_in, now);
            }
            Step::Batch => state.advance_batch(self.without)?,
            Step::Elect => {
                state.leader = 1;
                state.deposed_at = state.log.len();
                let living = match self.without {
                    Rule::NewLeaderWaits => 0,
                    _ => CLIENTS,
                };
                let applied = state.log.len() as u64;
                state.nodes[1].begin_term(2, (0..living).map(session), applied, now);
            }
            Step::Tick => state.ticks += 1,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Protocol>> {
        vec![
            Property::always(
                "no call shows an older state than an earlier one",
                |model: &Protocol, state: &State| !state.is_wrong && !state.keeps_outdated(model.without),
            ),
            Property::sometimes("a change is kept by both clients", |_, state: &State| {
                let keeps = |client: &Client| client.kept[0].is_some_and(|(version, _)| version > 0);
                state.clients.iter().all(keeps)
            }),
            Property::sometimes(
                "a change is answered after a change of leader",
                |_, state: &State| state.leader == 1 && state.shown[0] > 0 && state.changes.is_empty(),
            ),
        ]
    }
}

/// Whether the checker finds a call that shows an outdated state.
fn is_broken(protocol: Protocol) -> bool {
    let checker = protocol.checker().threads(2);
    let checker = checker
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    checker
        .discovery("no call shows an older state than an earlier one")
        .is_some()
}

#[test]
fn no_call_shows_an_older_state_than_an_earlier_one() {
    let protocol = Protocol {
        without: Rule::None,
        changes_max: 1,
        queries_max: 2,
        ticks_max: 2,
        has_batch: false,
    };
    let checker = protocol.checker().threads(2).spawn_bfs().join();
    eprintln!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
#[ignore = "checks the model itself, once for each rule"]
fn every_rule_is_needed() {
    for without in [
        Rule::RepliesWait,
        Rule::NewLeaderWaits,
        Rule::NewestIsLeased,
        Rule::OvertakenIsNotKept,
        Rule::LeaseExpiry,
        Rule::OwnChangesCount,
        Rule::OthersAreConfirmed,
        Rule::UnconfirmedDoesNotExtend,
    ] {
        let protocol = Protocol {
            without,
            changes_max: 1,
            queries_max: 2,
            ticks_max: 2,
            has_batch: false,
        };
        assert!(is_broken(protocol), "{without:?} is not needed");
    }
}

#[test]
fn yielding_shows_no_older_state() {
    let protocol = |without| Protocol {
        without,
        changes_max: 1,
        queries_max: 2,
        ticks_max: 0,
        has_batch: true,
    };
    assert!(!is_broken(protocol(Rule::None)));
    assert!(is_broken(protocol(Rule::LateLeaseIsFirm)));
}
