//! A model of the leases on the names of a busy directory, and on the absence of locks.
//!
//! One client lists a directory of two names and tests a file for locks, with two queries in flight. Another
//! session changes the names and locks the file. The directory is contended after its first recall, and the
//! client may release it at any recall. The parent module covers expiry and changes of leader, which treat
//! these leases like all others.

use std::collections::VecDeque;

use quorumfs_leases_model::Time;
use quorumfs_leases_model::changes::{ChangedNames, RecentChanges};
use quorumfs_leases_model::shown::ShownInodes;
use quorumfs_leases_model::table::{LeaseOptions, LeaseTable};
use quorumfs_proto::lease::{ChangedInode, OtherNames, Recall, RecallScope};
use quorumfs_proto::lock::LockAction;
use quorumfs_proto::{Command, InodeNumber, Name, Operation, Query, SessionId};
use stateright::{Checker, HasDiscoveries, Model, Property};

const READER: SessionId = SessionId(1);
const WRITER: SessionId = SessionId(2);
const DIRECTORY: InodeNumber = InodeNumber(1);
const FILE: InodeNumber = InodeNumber(2);
/// The facts that the client may cache are the two names, and then the locks.
const LOCKS: usize = 2;
const NOW: Time = Time::ZERO;
const SAFETY: &str = "no cached fact is older than one that a call has shown";

/// A rule that the checked protocol leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    None,
    /// An outdated listing is leased only if the session has held the lease since it was read.
    HeldThroughout,
    /// The client drops the names whose recalls have overtaken a listing.
    ChangedNamesAreDropped,
    /// A lock is acknowledged only after the absence of locks has been recalled.
    LocksWait,
}

struct Protocol {
    without: Rule,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// The fact that each entry of the log changed. The version of a fact is the index of its last change.
    log: Vec<usize>,
    table: LeaseTable,
    /// The queries that the leader has read, each with its index and whether it concerns the locks.
    queries: Vec<(u64, bool)>,
    queries_sent: usize,
    /// The responses with leases, which recalls may still overtake.
    granted: Vec<(u64, bool)>,
    recalls: VecDeque<Recall>,
    /// Acknowledgements on their way, each with whether it releases the directory.
    returns: VecDeque<(u64, bool)>,
    changes: RecentChanges,
    overtaking: Option<ChangedNames>,
    cached: [Option<u64>; 3],
    shown: [u64; 3],
    has_kept_overtaken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Read { of_locks: bool },
    Grant(usize),
    Reply(usize),
    Change(usize),
    Recall { releases: bool },
    Return,
}

fn name(fact: usize) -> Name {
    Name::new(fact.to_string()).expect("a digit is a name")
}

/// Returns the inodes that a change of `fact` recalls.
fn change_of(fact: usize) -> ChangedInode {
    if fact == LOCKS {
        let action = LockAction::State { locks: Vec::new() };
        let command = Command::single(Operation::Locks { inode: FILE, action });
        return ChangedInode::without_names(command.changed_locks()[0]);
    }
    ChangedInode {
        names: vec![name(fact)],
        other_names: OtherNames::Kept,
        ..ChangedInode::without_names(DIRECTORY)
    }
}

impl State {
    fn version(&self, fact: usize, as_of: u64) -> u64 {
        let last = self.log[..as_of as usize]
            .iter()
            .rposition(|changed| *changed == fact);
        last.map_or(0, |at| at as u64 + 1)
    }

    fn grant(&mut self, without: Rule, at: usize) -> Option<()> {
        let (as_of, of_locks) = self.queries.remove(at);
        let query = if of_locks {
            Query::Locks { inode: FILE }
        } else {
            Query::Attributes { inode: DIRECTORY }
        };
        let shown = ShownInodes::by_query(&query, None, Vec::new());
        let (None, ShownInodes::These(inodes)) = (self.table.must_wait(READER, &shown, as_of, NOW), &shown)
        else {
            return None;
        };
        let skips_check = without == Rule::HeldThroughout && self.table.is_leased_by(READER, inodes[0], NOW);
        if skips_check || self.table.grant(READER, inodes, as_of, NOW) {
            self.granted.push((as_of, of_locks));
        }
        Some(())
    }

    fn reply(&mut self, without: Rule, at: usize) {
        let (as_of, of_locks) = self.granted.remove(at);
        if of_locks {
            if self.version(LOCKS, as_of) == 0 && self.changes.is_current(FILE.of_locks(), as_of) {
                self.cached[LOCKS] = Some(0);
            }
            return;
        }
        let changed = self.overtaking.take().and_then(|changed| changed.after(as_of));
        let is_current = self.changes.is_current(DIRECTORY, as_of);
        if is_current || changed.is_some() {
            self.has_kept_overtaken |= !is_current;
            for fact in 0..LOCKS {
                let is_changed = changed.iter().flatten().any(|changed| *changed == name(fact));
                let is_kept = !is_changed || without == Rule::ChangedNamesAreDropped;
                self.cached[fact] = is_kept.then(|| self.version(fact, as_of));
            }
        }
    }

    /// Acknowledges each change as early as the leader may, which is the worst case for the cache.
    fn finish_calls(&mut self, without: Rule) {
        for (index, &fact) in (1..).zip(&self.log) {
            if self.shown[fact] >= index {
                continue;
            }
            let shown = ShownInodes::These(vec![change_of(fact).inode]);
            let waits = fact != LOCKS || without != Rule::LocksWait;
            if !waits || self.table.must_wait(WRITER, &shown, index, NOW).is_none() {
                self.shown[fact] = index;
            }
        }
    }

    fn recall(&mut self, releases: bool) -> Option<()> {
        let recall = self.recalls.pop_front()?;
        let RecallScope::Inodes(inodes) = &recall.scope else {
            return None;
        };
        self.changes.record(inodes[0].inode, recall.index);
        let fact = self.log[recall.index as usize - 1];
        self.cached[fact] = None;
        match (fact, releases) {
            (LOCKS, true) => return None,
            (LOCKS, false) => {}
            (_, true) => {
                self.cached[..LOCKS].fill(None);
                self.overtaking = None;
            }
            (_, false) => self
                .overtaking
                .iter_mut()
                .for_each(|changed| changed.record(recall.index, &name(fact))),
        }
        self.returns.push_back((recall.number, releases));
        Some(())
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut table = LeaseTable::new(LeaseOptions {
            contended_recalls: 1,
            ..super::OPTIONS
        });
        table.begin_term(1, std::iter::empty(), 0, NOW);
        assert!(table.renew(READER, NOW, NOW));
        vec![State {
            log: Vec::new(),
            table,
            queries: Vec::new(),
            queries_sent: 0,
            granted: Vec::new(),
            recalls: VecDeque::new(),
            returns: VecDeque::new(),
            changes: RecentChanges::new(100, 0),
            overtaking: None,
            cached: [None; 3],
            shown: [0; 3],
            has_kept_overtaken: false,
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.queries_sent < 3 && state.queries.len() + state.granted.len() < 2 {
            steps.extend([false, true].map(|of_locks| Step::Read { of_locks }));
        }
        if state.log.len() < 3 {
            // The names are alike, so it does not matter which changes first.
            let first = usize::from(!state.log.contains(&1));
            steps.extend((first..=LOCKS).map(Step::Change));
        }
        steps.extend((0..state.queries.len()).map(Step::Grant));
        steps.extend((0..state.granted.len()).map(Step::Reply));
        steps.extend([false, true].map(|releases| Step::Recall { releases }));
        steps.push(Step::Return);
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = last.clone();
        let applied = state.log.len() as u64;
        match step {
            Step::Read { of_locks } => {
                if !of_locks {
                    state
                        .overtaking
                        .get_or_insert(state.changes.watch_names(DIRECTORY));
                    state.table.grant_names(READER, DIRECTORY, applied, NOW);
                }
                state.queries.push((applied, of_locks));
                state.queries_sent += 1;
            }
            Step::Grant(at) => state.grant(self.without, at)?,
            Step::Reply(at) => state.reply(self.without, at),
            Step::Change(fact) => {
                state.log.push(fact);
                let recalls = state.table.changed(applied + 1, WRITER, &[change_of(fact)], NOW);
                state
                    .recalls
                    .extend(recalls.into_iter().map(|(_, recall)| recall));
            }
            Step::Recall { releases } => state.recall(releases)?,
            Step::Return => {
                let (number, releases) = state.returns.pop_front()?;
                state
                    .table
                    .returned(READER, number, releases.then_some(DIRECTORY).as_slice());
            }
        }
        state.finish_calls(self.without);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Protocol>> {
        vec![
            Property::always(SAFETY, |_, state: &State| {
                let mut facts = state.cached.iter().zip(state.shown);
                facts.all(|(cached, shown)| cached.is_none_or(|cached| cached >= shown))
            }),
            Property::sometimes("an overtaken listing is kept", |_, state: &State| {
                state.has_kept_overtaken && state.cached[0].is_some()
            }),
            Property::sometimes("names stay cached beside a lock", |_, state: &State| {
                state.shown[LOCKS] > 0 && state.shown[1] > 0 && state.cached[0].is_some()
            }),
        ]
    }
}

#[test]
fn names_and_absent_locks_are_current() {
    let checker = Protocol { without: Rule::None }.checker().spawn_bfs().join();
    eprintln!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn each_rule_is_needed() {
    for without in [
        Rule::HeldThroughout,
        Rule::ChangedNamesAreDropped,
        Rule::LocksWait,
    ] {
        let checker = Protocol { without }
            .checker()
            .finish_when(HasDiscoveries::AnyFailures);
        assert!(
            checker.spawn_bfs().join().discovery(SAFETY).is_some(),
            "{without:?} is not needed"
        );
    }
}
