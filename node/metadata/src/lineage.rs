//! The lineage of the metadata: where each recent term began in the log that produced it. It outlives the
//! log's entries, so two nodes can tell at any time whether they have committed the same history.
//!
//! Raft guarantees that they have, unless a majority forgets entries, as when a node is restored from an
//! image of its machine. Both histories may then go on with the same term numbers, so each term also has the
//! timestamp of its first command. A restarted leader always begins a new term.
//!
//! Invariant: a lineage says nothing about the entries before its first term, and that is never a conflict.

use quorumfs_proto::Timestamp;
use serde::{Deserialize, Serialize};

use crate::apply::writer::RowWriter;
use crate::fault::StorageFault;
use crate::limits::level;
use crate::tables::rows_of_meta;
use crate::view::View;

/// Maximum number of terms that are kept. They take about 2 kB in the header of a Raft request.
const TERMS_MAX: usize = 128;

rows_of_meta! {
    /// The newest terms, oldest first. From level 28.
    Terms(b"lineage", (), Vec<TermStart>),
}

/// The place of an entry in a log. Of two logs, the one with the greater last point is the newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPoint {
    /// The term of the leader that made the entry.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// What a log entry contains.
#[derive(Clone, Copy, Debug)]
pub enum EntryKind {
    /// Nothing: a leader begins its term with it.
    Blank,
    /// The members. Only a disaster recovery begins a term with it.
    Membership,
    /// A command with this timestamp.
    Command(Timestamp),
}

/// The beginning of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TermStart {
    term: u64,
    index: u64,
    /// The timestamp of the term's first command, once there is one.
    stamp: Option<Timestamp>,
    is_recovery: bool,
}

impl TermStart {
    fn differs_from(&self, other: &TermStart) -> bool {
        (self.term, self.index, self.is_recovery) != (other.term, other.index, other.is_recovery)
            || self
                .stamp
                .zip(other.stamp)
                .is_some_and(|(one, other)| one != other)
    }
}

/// The recent history of one node's metadata. The default is an unknown history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    terms: Vec<TermStart>,
    /// The last applied entry.
    last_index: u64,
}

impl Lineage {
    fn term_at(&self, index: u64) -> Option<&TermStart> {
        if index > self.last_index {
            return None;
        }
        self.terms.iter().rfind(|start| start.index <= index)
    }

    /// Whether the two nodes have committed different entries at some index.
    pub fn conflicts_with(&self, other: &Lineage) -> bool {
        self.terms.iter().chain(&other.terms).any(|start| {
            let both = self.term_at(start.index).zip(other.term_at(start.index));
            both.is_some_and(|(one, other)| one.differs_from(other))
        })
    }

    /// Whether `other` has applied the first command of `term`, and this history is known to end before any
    /// such command.
    pub fn lacks_start_of(&self, term: u64, other: &Lineage) -> bool {
        let has_start = |lineage: &Lineage| {
            lineage
                .terms
                .iter()
                .any(|start| start.term == term && start.stamp.is_some())
        };
        !self.terms.is_empty() && has_start(other) && !has_start(self)
    }

    /// Whether the two histories are known to have a term in common, so that they descend from one cluster.
    pub fn is_related_to(&self, other: &Lineage) -> bool {
        let is_shared = |start: &TermStart| start.stamp.is_some() && other.terms.contains(start);
        self.terms.iter().any(is_shared)
    }

    /// Whether this history neither contains the entry at `point` nor can come to contain it.
    pub fn excludes(&self, point: LogPoint) -> bool {
        if point.index > self.last_index {
            self.terms.last().is_some_and(|last| point.term < last.term)
        } else {
            self.term_at(point.index)
                .is_some_and(|start| start.term != point.term)
        }
    }

    /// Returns the last entry that was kept by the first disaster recovery that `earlier` does not know. If
    /// that history is unknown, it is taken to lack only the last recovery.
    pub fn recovery_point(&self, earlier: &Lineage) -> Option<LogPoint> {
        let is_known = |start: &TermStart| earlier.terms.iter().any(|known| !known.differs_from(start));
        let pairs = self.terms.iter().zip(self.terms.iter().skip(1));
        let mut unknown = pairs.filter(|(_, start)| start.is_recovery && !is_known(start));
        let (before, recovery) = if earlier.terms.is_empty() {
            unknown.next_back()
        } else {
            unknown.next()
        }?;
        Some(LogPoint {
            term: before.term,
            index: recovery.index - 1,
        })
    }
}

impl View {
    /// Returns the lineage of this state.
    pub fn lineage(&self) -> Result<Lineage, StorageFault> {
        Ok(Lineage {
            terms: self.get::<Terms>(&())?.unwrap_or_default(),
            last_index: self.index(),
        })
    }
}

impl RowWriter {
    /// Records the applied entry at `point`. Returns whether the later entries of its term would change
    /// nothing.
    pub(crate) fn extend_lineage(&mut self, point: LogPoint, kind: EntryKind) -> Result<bool, StorageFault> {
        if self.summary.feature_level < level::LINEAGE {
            return Ok(false);
        }
        let mut terms = self.get::<Terms>(&())?.unwrap_or_default();
        let is_complete = extend(&mut terms, point, kind);
        self.put::<Terms>(&(), &terms);
        Ok(is_complete)
    }
}

fn extend(terms: &mut Vec<TermStart>, point: LogPoint, kind: EntryKind) -> bool {
    let mut start = terms.pop_if(|last| last.term == point.term).unwrap_or(TermStart {
        term: point.term,
        index: point.index,
        stamp: None,
        is_recovery: matches!(kind, EntryKind::Membership),
    });
    if let EntryKind::Command(stamp) = kind {
        start.stamp.get_or_insert(stamp);
    }
    terms.push(start);
    terms.drain(..terms.len().saturating_sub(TERMS_MAX));
    start.stamp.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is an entry: a digit begins that term, `R` is a recovery into the next term, and a
    /// letter is a command.
    fn lineage(entries: &str) -> Lineage {
        let mut lineage = Lineage::default();
        let mut term = 0;
        for (index, entry) in (1..).zip(entries.chars()) {
            let kind;
            (term, kind) = match entry.to_digit(10) {
                Some(number) => (number.into(), EntryKind::Blank),
                None if entry == 'R' => (term + 1, EntryKind::Membership),
                None => (
                    term,
                    EntryKind::Command(Timestamp::default().plus_nanoseconds(entry as _)),
                ),
            };
            extend(&mut lineage.terms, LogPoint { term, index }, kind);
            lineage.last_index = index;
        }
        lineage
    }

    #[test]
    fn only_forks_conflict() {
        for (one, other, conflicts) in [
            ("1ab", "1abc2d", false),
            ("1ab2", "1ab2c", false),
            ("", "1ab2c", false),
            ("1abc", "1ab2", true),
            ("1ab2c", "1ab2d", true),
            ("1ab2cd", "1a2efg3h", true),
            ("1ab2", "1abR", true),
        ] {
            let (a, b) = (lineage(one), lineage(other));
            assert_eq!(
                [a.conflicts_with(&b), b.conflicts_with(&a)],
                [conflicts; 2],
                "{one} {other}"
            );
        }
    }

    #[test]
    fn recoveries_of_one_cluster_are_related() {
        assert!(lineage("1aRc").is_related_to(&lineage("1abRd")));
        assert!(!lineage("1a2").is_related_to(&lineage("1b2")));
    }

    #[test]
    fn repeated_term_is_undecided_until_its_first_command() {
        let lacks =
            ["1a", "1a2", "1a2c", ""].map(|entries| lineage(entries).lacks_start_of(2, &lineage("1a2b")));
        assert_eq!(lacks, [true, true, false, false]);
    }

    #[test]
    fn forgotten_terms_are_no_conflict() {
        let long = lineage(&format!("1a{}", "R".repeat(TERMS_MAX)));
        assert_eq!(long.terms.len(), TERMS_MAX);
        assert!(!long.conflicts_with(&lineage("1b")) && !long.excludes(LogPoint { term: 7, index: 2 }));
    }

    #[test]
    fn recovery_excludes_later_entries() {
        let recovered = lineage("1abRc");
        let point = |term, index| LogPoint { term, index };
        assert_eq!(recovered.recovery_point(&lineage("1a")), Some(point(1, 3)));
        assert_eq!(recovered.recovery_point(&lineage("1abR")), None);
        assert_eq!(lineage("1aRbRc").recovery_point(&lineage("")), Some(point(2, 4)));
        let excluded =
            [(1, 3), (1, 4), (1, 9), (2, 9)].map(|(term, index)| recovered.excludes(point(term, index)));
        assert_eq!(excluded, [false, true, true, false]);
    }
}
