//! Tracks the sweep's progress through each session's chunks, to find abandoned chunks without a full scan.
//! Does no I/O.
//!
//! A session's *low-water mark* is the counter below which it can no longer reference new chunks. Once the
//! session has ended, the maximum value takes its place. Unreferenced chunks below the mark are dead, and
//! `apply` reports when referenced ones die. Each range therefore needs to be examined only once, provided
//! that all of its replicas have arrived. To allow for that, a range is examined one pass after the mark
//! moved past it. An ended session may leave many chunks, so its range is examined in both passes.
//!
//! Invariant: every stored chunk below `looked` was examined after the mark had passed it. Sessions that are
//! no longer in the metadata ended long ago, and are dropped.

use std::collections::BTreeMap;

use quorumfs_proto::{ChunkId, SessionId};

/// The mark of a session that has ended.
pub const ENDED: u64 = u64::MAX;

/// The marks of all known sessions at one moment.
pub type Marks = BTreeMap<SessionId, u64>;

/// A range of consecutive chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// Exclusive lower bound; `None` if unbounded.
    pub after: Option<ChunkId>,
    /// Exclusive upper bound; `None` if unbounded.
    pub before: Option<ChunkId>,
}

impl Stretch {
    /// The range that covers all chunks.
    pub const ALL: Stretch = Stretch {
        after: None,
        before: None,
    };

    /// Returns the chunks of `session` with counters in `from..to`.
    fn of(session: SessionId, from: u64, to: u64) -> Stretch {
        let last_before = |session: u64| ChunkId {
            session: SessionId(session),
            counter: u64::MAX,
        };
        Stretch {
            after: match from.checked_sub(1) {
                Some(counter) => Some(ChunkId { session, counter }),
                None => session.0.checked_sub(1).map(last_before),
            },
            before: Some(ChunkId { session, counter: to }),
        }
    }

    /// Whether `id`, which comes after `after`, is in the range.
    pub fn reaches(&self, id: ChunkId) -> bool {
        self.before.is_none_or(|before| id < before)
    }
}

/// Returns the ranges by which the marks have moved from `before` to `now`.
pub fn between(before: &Marks, now: &Marks) -> Vec<Stretch> {
    let moved = now.iter().filter_map(|(session, to)| {
        let from = before.get(session).copied().unwrap_or(0);
        (from < *to).then(|| Stretch::of(*session, from, *to))
    });
    moved.collect()
}

/// The progress of the sweep.
#[derive(Debug, Default)]
pub struct Progress {
    /// The marks below which all chunks have been examined.
    pub looked: Marks,
    /// The marks found by the last pass.
    found: Marks,
}

impl Progress {
    /// Records a full pass that started with the marks `now`.
    pub fn all_looked(&mut self, now: Marks) {
        self.looked.clone_from(&now);
        self.found = now;
    }

    /// Returns the ranges to examine in a pass that starts with the marks `now`.
    pub fn stretches(&self, now: &Marks) -> Vec<Stretch> {
        let mut due = now.clone();
        for (session, mark) in &mut due {
            if *mark != ENDED {
                *mark = self.found.get(session).copied().unwrap_or(0);
            }
        }
        between(&self.looked, &due)
    }

    /// Records a normal pass that started with the marks `now`.
    pub fn looked(&mut self, now: Marks) {
        self.looked = std::mem::replace(&mut self.found, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(7);

    fn marks(marks: &[(u64, u64)]) -> Marks {
        marks
            .iter()
            .map(|(session, mark)| (SessionId(*session), *mark))
            .collect()
    }

    /// Simulates a pass that finds these marks; returns the ranges that it examines.
    fn pass(progress: &mut Progress, found: &[(u64, u64)]) -> Vec<Stretch> {
        let now = marks(found);
        let stretches = progress.stretches(&now);
        progress.looked(now);
        stretches
    }

    #[test]
    fn passed_range_is_swept_once() {
        let mut progress = Progress::default();
        progress.all_looked(marks(&[(7, 10)]));
        assert_eq!(pass(&mut progress, &[(7, 10)]), []);
        assert_eq!(pass(&mut progress, &[(7, 25)]), []);
        assert_eq!(pass(&mut progress, &[(7, 30)]), [Stretch::of(SESSION, 10, 25)]);
        assert_eq!(pass(&mut progress, &[(7, 30)]), [Stretch::of(SESSION, 25, 30)]);
        assert_eq!(pass(&mut progress, &[(7, 30)]), []);
    }

    #[test]
    fn ended_session_remainder_is_swept_twice() {
        let mut progress = Progress::default();
        progress.all_looked(marks(&[(7, 10)]));
        assert_eq!(pass(&mut progress, &[(7, 12)]), []);
        let rest = Stretch::of(SESSION, 10, ENDED);
        assert_eq!(pass(&mut progress, &[(7, ENDED)]), [rest]);
        let rest = Stretch::of(SESSION, 12, ENDED);
        assert_eq!(pass(&mut progress, &[(7, ENDED)]), [rest]);
        assert_eq!(pass(&mut progress, &[(7, ENDED)]), []);
        assert_eq!(pass(&mut progress, &[]), []);
        assert!(progress.found.is_empty());
        assert_eq!(pass(&mut progress, &[]), []);
        assert!(progress.looked.is_empty(), "forgotten sessions take no room");
    }

    #[test]
    fn short_lived_session_is_swept() {
        let mut progress = Progress::default();
        progress.all_looked(marks(&[]));
        let all = [Stretch::of(SESSION, 0, ENDED)];
        assert_eq!(pass(&mut progress, &[(7, ENDED)]), all);
        assert_eq!(pass(&mut progress, &[(7, ENDED)]), all);
        assert_eq!(pass(&mut progress, &[(7, ENDED)]), []);
    }

    #[test]
    fn failed_pass_is_repeated() {
        let mut progress = Progress::default();
        progress.all_looked(marks(&[(7, 10)]));
        pass(&mut progress, &[(7, 20)]);
        assert_eq!(progress.stretches(&marks(&[(7, 30)])).len(), 1);
        assert_eq!(pass(&mut progress, &[(7, 40)]), [Stretch::of(SESSION, 10, 20)]);
        assert_eq!(pass(&mut progress, &[(7, 40)]), [Stretch::of(SESSION, 20, 40)]);
    }

    #[test]
    fn stretch_bounds_are_exact() {
        let id = |session, counter| ChunkId {
            session: SessionId(session),
            counter,
        };
        let stretch = Stretch::of(SESSION, 0, 3);
        assert_eq!(stretch.after, Some(id(6, u64::MAX)));
        assert!(stretch.reaches(id(7, 2)) && !stretch.reaches(id(7, 3)));
        assert_eq!(Stretch::of(SESSION, 5, 9).after, Some(id(7, 4)));
        assert_eq!(Stretch::of(SessionId(0), 0, 9).after, None);
        let rest = Stretch::of(SESSION, 5, ENDED);
        assert!(rest.reaches(id(7, u64::MAX - 1)) && !rest.reaches(id(8, 1)));
        assert!(Stretch::ALL.reaches(id(u64::MAX, u64::MAX)));
    }
}
