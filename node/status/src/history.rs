//! This node's history of the cluster: the last hour of rates for the dashboard's plots, and recent events.
//!
//! Events are derived by comparing consecutive [`Situation`]s from the caller, so other modules need not
//! report them. A condition that begins and ends between two situations goes unnoticed. Samples and events
//! are bounded, and are saved in the data directory so that the lead-up to a crash can be examined. Nothing
//! depends on that file: it is not flushed, and it is replaced if unreadable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use quorumfs_api::history::{Event, HistoryReport, Sample, Severity};
use serde::{Deserialize, Serialize};
use tracing::debug;

use crate::members::{Hosts, with_hosts};

use quorumfs_runtime::atomic_file::{self, Flush, PRIVATE};
use quorumfs_runtime::wall_clock::unix_ms;

/// File name of the history in the data directory.
const FILE: &str = "history.json";
/// Interval of the samples, in seconds.
pub const SAMPLE_INTERVAL_S: u64 = 10;
/// Number of samples: an hour.
const SAMPLES_MAX: usize = 360;
/// Number of events that are kept.
const EVENTS_MAX: usize = 200;

/// The cluster's state at one moment. Events are the differences between two of these.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Situation {
    /// Slot of the leader, if one is known.
    pub leader: Option<u16>,
    /// The term of the leader.
    pub term: u64,
    /// The members by slot, and whether they vote.
    pub voters: BTreeMap<u16, bool>,
    /// The hosts of the members.
    pub hosts: Hosts,
    /// Slots of the members that do not respond.
    pub away: BTreeSet<u16>,
    /// Number of chunks that a member lacks, for those that lack some.
    pub missing_chunks: BTreeMap<u16, u64>,
    /// Number of chunks that no node has.
    pub lost_chunks: u64,
    /// Number of corrupt replicas found on this node.
    pub corrupt_replicas: u64,
    /// Number of corrupt replicas that were replaced.
    pub repaired_replicas: u64,
    /// Whether writes can be acknowledged.
    pub writable: bool,
}

/// The samples and events of this node.
#[derive(Debug)]
pub struct History {
    file: PathBuf,
    recorded: Mutex<Recorded>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Recorded {
    #[serde(skip)]
    last: Option<Situation>,
    samples: VecDeque<Sample>,
    events: VecDeque<Event>,
}

impl History {
    /// Loads the history from the data directory `data`, or starts an empty one.
    pub fn open(data: &Path) -> History {
        let file = data.join(FILE);
        let saved = std::fs::read(&file).unwrap_or_default();
        let mut recorded: Recorded = serde_json::from_slice(&saved).unwrap_or_default();
        let oldest_ms = unix_ms().saturating_sub(SAMPLES_MAX as u64 * SAMPLE_INTERVAL_S * 1000);
        recorded.samples.retain(|sample| sample.unix_ms >= oldest_ms);
        History {
            file,
            recorded: Mutex::new(recorded),
        }
    }

    /// Saves the history on a best-effort basis. Blocking.
    pub fn save(&self) {
        let text = serde_json::to_vec(&*self.recorded.lock()).expect("numbers and strings are JSON");
        if let Err(error) = atomic_file::replace(&self.file, &text, PRIVATE, Flush::Nothing) {
            debug!(%error, "cannot save the history");
        }
    }

    /// Adds a sample; the oldest is dropped after an hour.
    pub fn add_sample(&self, sample: Sample) {
        push(&mut self.recorded.lock().samples, sample, SAMPLES_MAX);
    }

    /// Records what has changed since the last situation; returns whether anything has.
    pub fn observe(&self, now: Situation) -> bool {
        let unix_ms = unix_ms();
        let mut recorded = self.recorded.lock();
        let happened = match &recorded.last {
            Some(before) => changes(before, &now),
            None => vec![(
                Severity::Info,
                String::from("This node started participating in the cluster"),
            )],
        };
        let has_news = !happened.is_empty();
        for (severity, text) in happened {
            let event = Event {
                unix_ms,
                severity,
                text,
            };
            push(&mut recorded.events, event, EVENTS_MAX);
        }
        recorded.last = Some(now);
        has_news
    }

    /// Returns all samples and events.
    pub fn report(&self) -> HistoryReport {
        let recorded = self.recorded.lock();
        HistoryReport {
            interval_s: SAMPLE_INTERVAL_S,
            samples: recorded.samples.iter().copied().collect(),
            events: recorded.events.iter().rev().cloned().collect(),
        }
    }
}

fn push<Item>(queue: &mut VecDeque<Item>, item: Item, length_max: usize) {
    while queue.len() >= length_max {
        queue.pop_front();
    }
    queue.push_back(item);
}

/// Returns what happened between two situations.
fn changes(before: &Situation, now: &Situation) -> Vec<(Severity, String)> {
    use Severity::{Error, Info, Warning};
    let mut happened = Vec::new();
    // A removed node is only in the earlier situation.
    let hosts = Hosts::from_iter(before.hosts.clone().into_iter().chain(now.hosts.clone()));
    let mut add = |severity, text: String| happened.push((severity, with_hosts(&text, &hosts)));
    match now.leader {
        Some(leader) if (now.leader, now.term) != (before.leader, before.term) => {
            add(
                Info,
                format!("Node {leader} became the leader in term {}", now.term),
            );
        }
        None if before.leader.is_some() => add(Warning, String::from("No leader is known")),
        _ => {}
    }
    for (slot, votes) in &now.voters {
        match before.voters.get(slot) {
            None if *votes => add(Info, format!("Node {slot} joined")),
            None => add(Info, format!("Node {slot} joined and is fetching its data")),
            Some(false) if *votes => add(
                Info,
                format!("Node {slot} has fetched its data and is now a voter"),
            ),
            Some(true) if !votes => add(Info, format!("Node {slot} is no longer a voter")),
            Some(_) => {}
        }
    }

    let is_member = |slot: &&u16| now.voters.contains_key(slot);
    for slot in before.voters.keys().filter(|slot| !is_member(slot)) {
        add(Warning, format!("Node {slot} was removed"));
    }
    for slot in now.away.difference(&before.away) {
        add(Warning, format!("Node {slot} is unreachable"));
    }
    for slot in before.away.difference(&now.away).filter(is_member) {
        add(Info, format!("Node {slot} is reachable again"));
    }
    for (slot, missing) in &now.missing_chunks {
        if !before.missing_chunks.contains_key(slot) {
            add(
                Warning,
                format!("Node {slot} lacks {missing} chunks and is fetching them"),
            );
        }
    }
    // An unreachable node reports no missing chunks, but may still lack some.
    let is_whole = |slot: &&u16| !now.missing_chunks.contains_key(slot) && !now.away.contains(slot);
    for slot in before.missing_chunks.keys().filter(is_member).filter(is_whole) {
        add(Info, format!("Node {slot} has all its data"));
    }
    if now.lost_chunks > before.lost_chunks {
        add(
            Error,
            format!("No node has a replica of {} chunks", now.lost_chunks),
        );
    }
    if now.corrupt_replicas > before.corrupt_replicas {
        let found = now.corrupt_replicas - before.corrupt_replicas;
        add(Warning, format!("This node found {found} corrupt replicas"));
    }
    if now.repaired_replicas > before.repaired_replicas {
        let repaired = now.repaired_replicas - before.repaired_replicas;
        add(Info, format!("{repaired} corrupt replicas were replaced"));
    }
    match (before.writable, now.writable) {
        (true, false) => add(Error, String::from("Writes are not possible")),
        (false, true) => add(Info, String::from("Writes are possible again")),
        _ => {}
    }
    happened
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calm() -> Situation {
        Situation {
            leader: Some(1),
            term: 4,
            voters: BTreeMap::from([(1, true), (2, true), (3, true)]),
            writable: true,
            ..Situation::default()
        }
    }

    fn texts(before: &Situation, now: &Situation) -> Vec<String> {
        changes(before, now).into_iter().map(|(_, text)| text).collect()
    }

    #[test]
    fn failure_and_recovery_are_recorded() {
        let failed = Situation {
            leader: Some(2),
            term: 5,
            away: BTreeSet::from([1]),
            ..calm()
        };
        assert_eq!(
            texts(&calm(), &failed),
            ["Node 2 became the leader in term 5", "Node 1 is unreachable"]
        );
        let healing = Situation {
            away: BTreeSet::new(),
            missing_chunks: BTreeMap::from([(1, 70)]),
            ..failed.clone()
        };
        assert_eq!(
            texts(&failed, &healing),
            [
                "Node 1 is reachable again",
                "Node 1 lacks 70 chunks and is fetching them"
            ]
        );
        let whole = Situation {
            missing_chunks: BTreeMap::new(),
            ..healing.clone()
        };
        assert_eq!(texts(&healing, &whole), ["Node 1 has all its data"]);
        assert_eq!(texts(&whole, &whole), [""; 0]);
    }

    #[test]
    fn a_removed_node_neither_comes_back_nor_heals() {
        let before = Situation {
            away: BTreeSet::from([3]),
            missing_chunks: BTreeMap::from([(3, 7)]),
            ..calm()
        };
        let mut now = calm();
        now.voters.remove(&3);
        assert_eq!(texts(&before, &now), ["Node 3 was removed"]);
    }

    #[test]
    fn an_hour_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::open(directory.path());
        for unix_ms in 0..2 * SAMPLES_MAX as u64 {
            history.add_sample(Sample {
                unix_ms,
                ..Sample::default()
            });
        }
        for term in 0..2 * EVENTS_MAX as u64 {
            history.observe(Situation { term, ..calm() });
        }
        let report = history.report();
        assert_eq!(
            (report.samples.len(), report.events.len()),
            (SAMPLES_MAX, EVENTS_MAX)
        );
        assert_eq!(report.samples[0].unix_ms, SAMPLES_MAX as u64);
        assert_eq!(report.events[0].text, "Node 1 became the leader in term 399");

        let recent = Sample {
            unix_ms: unix_ms(),
            ..Sample::default()
        };
        history.add_sample(recent);
        history.save();
        let restarted = History::open(directory.path()).report();
        assert_eq!(
            (restarted.samples, restarted.events),
            (vec![recent], report.events)
        );
    }
}
