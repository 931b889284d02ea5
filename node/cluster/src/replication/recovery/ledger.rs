//! The recovery ledger: how many chunks are referenced, which are missing, and which is fetched next. Does no
//! I/O.
//!
//! Invariants:
//! - Every known missing chunk is in `missing`, and is in one of the queues or being fetched. Chunks beyond
//!   [`MISSING_CHUNKS_MAX`] are counted in `overflow`, and a *refill* finds them again, from the lowest on.
//!   Chunks that no node has do not count against that limit, because they would keep all others from being
//!   fetched.
//! - That no node has a chunk holds only for the members that were asked.
//! - A walk of all referenced chunks is requested if and only if something may have been missed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use quorumfs_api::healing::WalkReason;
use quorumfs_planner::gate::Whereabouts;
use quorumfs_proto::{ChunkId, NodeId};

use quorumfs_metadata::NamedChange;

/// Maximum number of missing chunks that are tracked, 40 bytes each, not counting those that no node has. A
/// refill finds the others later.
pub const MISSING_CHUNKS_MAX: usize = 256 << 10;
/// Delay after a failed fetch; doubled with each failure.
const RETRY_MS_MIN: u64 = 1_000;
/// Maximum delay if a node that may have the chunk did not respond. It is short, because that node may return
/// at any moment.
const RETRY_MS_MAX: u64 = 4_000;
/// Maximum delay if all nodes responded.
const LOST_RETRY_MS_MAX: u64 = 30_000;
/// Maximum number of lost chunks that are tracked.
const LOST_CHUNKS_MAX: usize = 4096;

/// A number of chunks and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Number of chunks.
    pub chunks: u64,
    /// Sum of their lengths, in bytes.
    pub bytes: u64,
}

impl Totals {
    /// Adds one chunk.
    pub fn add(&mut self, length: u32) {
        self.chunks += 1;
        self.bytes += u64::from(length);
    }

    fn subtract(&mut self, length: u32) {
        self.chunks = self.chunks.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(u64::from(length));
    }
}

/// When a missing chunk is fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchTime {
    /// Before all others, because a reader waits.
    Urgent,
    /// In the order of discovery.
    Normal,
    /// After all others, because the chunk is being moved here and still has its current holders.
    Last,
    /// Not before this time, because the chunk is probably in transit.
    NotBefore(Instant),
}

#[derive(Clone, Copy, Debug)]
struct Missing {
    length: u32,
    /// Number of failed fetches.
    failures: u32,
    fetching: bool,
    /// Whether the chunk was queued as urgent since the last attempt.
    is_urgent: bool,
    /// The result of the last attempt, if nothing has changed since.
    whereabouts: Whereabouts,
}

impl Missing {
    /// Whether every member has reported that it cannot provide the chunk.
    fn is_nowhere(&self) -> bool {
        self.whereabouts != Whereabouts::Unknown
    }
}

/// The recovery ledger of a node.
#[derive(Debug, Default)]
pub struct Ledger {
    missing: BTreeMap<ChunkId, Missing>,
    missing_totals: Totals,
    /// The number of missing chunks that no node has.
    nowhere_count: usize,
    /// The members that were asked for all of these chunks.
    asked: BTreeSet<NodeId>,
    /// The missing chunks that are not tracked.
    overflow: Option<Totals>,
    /// No chunk in `overflow` has a lower ID, unless a refill is examining it.
    overflow_from: Option<ChunkId>,
    ready: VecDeque<ChunkId>,
    moves: VecDeque<ChunkId>,
    /// Ordered by the earliest time at which each chunk may be fetched.
    delayed: BTreeSet<(Instant, ChunkId)>,
    walk_requested: Option<WalkReason>,
    /// Whether a walk is in progress.
    pub(super) is_walking: bool,
    /// Referenced chunks at the last walk, and [`NamedChange`] at that time.
    last_walk: Option<(Totals, NamedChange)>,
    effects_dropped: u64,
    /// Chunks that no node has, as confirmed by all nodes.
    lost: BTreeSet<ChunkId>,
}

impl Ledger {
    /// Creates the ledger of a node that has started.
    pub fn new() -> Ledger {
        Ledger {
            walk_requested: Some(WalkReason::Start),
            ..Ledger::default()
        }
    }

    /// Adds `id`, which is missing.
    pub fn add(&mut self, id: ChunkId, length: u32, time: FetchTime) {
        if let Some(missing) = self.missing.get_mut(&id) {
            // Moved to the front only once per attempt.
            if time == FetchTime::Urgent && !std::mem::replace(&mut missing.is_urgent, true) {
                self.ready.push_front(id);
            }
            return;
        }
        if self.obtainable_count() >= MISSING_CHUNKS_MAX {
            self.overflow.get_or_insert_default().add(length);
            self.end_refill(Some(id));
            return;
        }
        self.missing.insert(
            id,
            Missing {
                length,
                failures: 0,
                fetching: false,
                is_urgent: time == FetchTime::Urgent,
                whereabouts: Whereabouts::Unknown,
            },
        );
        self.missing_totals.add(length);
        match time {
            FetchTime::Urgent => self.ready.push_front(id),
            FetchTime::Normal => self.ready.push_back(id),
            FetchTime::Last => self.moves.push_back(id),
            FetchTime::NotBefore(due) => drop(self.delayed.insert((due, id))),
        }
    }

    /// Whether all missing chunks are probably still in transit, which is normal during any long write.
    pub fn misses_only_new(&self, now: Instant) -> bool {
        self.ready.is_empty()
            && self.moves.is_empty()
            && self.delayed.first().is_none_or(|(due, _)| *due > now)
            && self
                .missing
                .values()
                .all(|missing| !missing.fetching && missing.failures == 0)
    }

    /// Whether all chunks that wait for a fetch are new, or are being moved here and have not failed.
    pub fn queues_only_moves(&self) -> bool {
        let has_failed = |id| self.missing.get(id).is_some_and(|missing| missing.failures > 0);
        !self.ready.iter().any(|id| self.contains(*id)) && !self.delayed.iter().any(|(_, id)| has_failed(id))
    }

    /// Removes `id`, which is held now or no longer needed.
    pub fn remove(&mut self, id: ChunkId) {
        if let Some(missing) = self.missing.remove(&id) {
            self.missing_totals.subtract(missing.length);
            self.nowhere_count -= usize::from(missing.is_nowhere());
        }
        self.lost.remove(&id);
    }

    /// Whether `id` is tracked as missing.
    pub fn contains(&self, id: ChunkId) -> bool {
        self.missing.contains_key(&id)
    }

    fn obtainable_count(&self) -> usize {
        self.missing.len() - self.nowhere_count
    }

    /// Whether there are untracked missing chunks, and the ledger is at most half full.
    pub fn needs_refill(&self) -> bool {
        self.overflow_from.is_some() && self.obtainable_count() <= MISSING_CHUNKS_MAX / 2
    }

    /// If there are untracked missing chunks and `count` more fit, returns the ID from which to look for
    /// them. The caller passes each to [`Ledger::refill`], and then calls [`Ledger::end_refill`].
    pub fn begin_refill(&mut self, count: usize) -> Option<ChunkId> {
        let has_room = self.obtainable_count() + count <= MISSING_CHUNKS_MAX;
        self.overflow_from.take_if(|_| has_room)
    }

    /// Like [`Ledger::add`], for a chunk that has been counted already.
    pub fn refill(&mut self, id: ChunkId, length: u32, time: FetchTime) {
        if !self.contains(id) {
            self.overflow
                .iter_mut()
                .for_each(|totals| totals.subtract(length));
            self.add(id, length, time);
        }
    }

    /// Records the ID from which the chunks remain to be examined, if any do.
    pub fn end_refill(&mut self, rest: Option<ChunkId>) {
        self.overflow_from = self.overflow_from.into_iter().chain(rest).min();
        if self.overflow_from.is_none() {
            self.overflow = None;
        }
    }

    /// Returns the next chunk to fetch with its length in bytes; the caller then removes or postpones it. If
    /// none is due, returns the time at which one will be.
    pub fn next(&mut self, now: Instant) -> Result<(ChunkId, u32), Option<Instant>> {
        while self.delayed.first().is_some_and(|(due, _)| *due <= now) {
            self.ready.extend(self.delayed.pop_first().map(|(_, id)| id));
        }
        while let Some(id) = self.ready.pop_front().or_else(|| self.moves.pop_front()) {
            // The chunk may have been removed, or queued twice.
            if let Some(missing) = self.missing.get_mut(&id)
                && !missing.fetching
            {
                missing.fetching = true;
                missing.is_urgent = false;
                return Ok((id, missing.length));
            }
        }
        Err(self.delayed.first().map(|(due, _)| *due))
    }

    /// Schedules another fetch of `id`, which the members in `asked` have failed to provide.
    pub fn postpone(
        &mut self,
        id: ChunkId,
        now: Instant,
        whereabouts: Whereabouts,
        mut asked: BTreeSet<NodeId>,
    ) {
        let all_answered = whereabouts != Whereabouts::Unknown;
        let Some(missing) = self.missing.get_mut(&id) else {
            return;
        };
        missing.fetching = false;
        let delay_ms_max = if all_answered {
            LOST_RETRY_MS_MAX
        } else {
            RETRY_MS_MAX
        };
        let delay_ms = (RETRY_MS_MIN << missing.failures.min(8)).min(delay_ms_max);
        missing.failures += 1;
        self.nowhere_count -= usize::from(missing.is_nowhere());
        missing.whereabouts = whereabouts;
        if all_answered {
            asked.retain(|node| self.nowhere_count == 0 || self.asked.contains(node));
            self.asked = asked;
            self.nowhere_count += 1;
            if self.lost.len() < LOST_CHUNKS_MAX {
                self.lost.insert(id);
            }
        } else {
            self.lost.remove(&id);
        }
        self.delayed.insert((now + Duration::from_millis(delay_ms), id));
    }

    /// Puts `id` back until `due`, because it is in transit to this node.
    pub fn defer(&mut self, id: ChunkId, due: Instant) {
        if let Some(missing) = self.missing.get_mut(&id) {
            missing.fetching = false;
            self.delayed.insert((due, id));
        }
    }

    /// Whether one of `members` may have a chunk that counts as being nowhere.
    pub fn has_not_asked(&self, members: &BTreeSet<NodeId>) -> bool {
        self.nowhere_count > 0 && !members.is_subset(&self.asked)
    }

    /// Makes all delayed chunks due now, because conditions have improved.
    pub fn retry_now(&mut self) {
        if std::mem::take(&mut self.nowhere_count) > 0 {
            self.missing
                .values_mut()
                .for_each(|missing| missing.whereabouts = Whereabouts::Unknown);
        }
        for (_, id) in std::mem::take(&mut self.delayed) {
            self.ready.push_back(id);
        }
    }

    /// Returns the first `max` delayed chunks.
    pub fn delayed(&self, max: usize) -> Vec<ChunkId> {
        self.delayed.iter().take(max).map(|(_, id)| *id).collect()
    }

    /// Requests a walk.
    pub fn request_walk(&mut self, reason: WalkReason) {
        self.walk_requested = self.walk_requested.max(Some(reason));
    }

    /// Records the total number of dropped effects; an increase requests a walk.
    pub fn note_dropped_effects(&mut self, dropped: u64) {
        if dropped > self.effects_dropped {
            self.effects_dropped = dropped;
            self.request_walk(WalkReason::EffectsDropped);
        }
    }

    /// Returns the reason for the requested walk, if any.
    pub fn walk_requested(&self) -> Option<WalkReason> {
        self.walk_requested
    }

    /// Whether a walk is requested or in progress, so that missing chunks may be unknown.
    pub fn awaits_walk(&self) -> bool {
        self.is_walking || self.walk_requested.is_some()
    }

    /// Starts the requested walk and returns its reason. Anything missed from now on triggers another walk.
    pub fn begin_walk(&mut self) -> Option<WalkReason> {
        self.is_walking = self.walk_requested.is_some();
        let reason = self.walk_requested.take()?;
        self.overflow = None;
        self.overflow_from = None;
        Some(reason)
    }

    /// Ends a walk. `named` has the totals of the referenced chunks, and `at` is the [`NamedChange`] of the
    /// view that was walked.
    pub fn end_walk(&mut self, named: Totals, at: NamedChange) {
        self.last_walk = Some((named, at));
    }

    /// Returns the totals of referenced chunks at [`NamedChange`] `now`; `None` until a walk of the same
    /// generation has finished.
    pub fn named(&self, now: NamedChange) -> Option<Totals> {
        let (totals, base) = self
            .last_walk
            .filter(|(_, base)| base.generation == now.generation)?;
        Some(Totals {
            chunks: totals.chunks.saturating_add_signed(now.chunks - base.chunks),
            bytes: totals.bytes.saturating_add_signed(now.bytes - base.bytes),
        })
    }

    /// Returns the totals of known missing chunks.
    pub fn missing(&self) -> Totals {
        let overflow = self.overflow.unwrap_or_default();
        Totals {
            chunks: self.missing_totals.chunks + overflow.chunks,
            bytes: self.missing_totals.bytes + overflow.bytes,
        }
    }

    /// Returns the first `max` missing chunks.
    pub fn missing_ids(&self, max: usize) -> BTreeSet<ChunkId> {
        self.missing.keys().take(max).copied().collect()
    }

    /// Returns the missing chunks that another node may have, with their lengths; `None` if not all of them
    /// are tracked.
    pub fn obtainable(&self) -> Option<Vec<(ChunkId, u32)>> {
        let obtainable = self.missing.iter().filter(|(_, missing)| !missing.is_nowhere());
        self.overflow
            .is_none()
            .then(|| obtainable.map(|(id, missing)| (*id, missing.length)).collect())
    }

    /// Returns the number of missing chunks that only an absent disk may have.
    pub fn on_absent_disks(&self) -> u64 {
        self.missing
            .values()
            .filter(|missing| missing.whereabouts == Whereabouts::AbsentDisk)
            .count() as u64
    }

    /// Returns up to `LOST_CHUNKS_MAX` chunks that no node has, as confirmed by all nodes.
    pub fn lost(&self) -> &BTreeSet<ChunkId> {
        &self.lost
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::SessionId;

    use super::*;

    fn id(counter: u64) -> ChunkId {
        ChunkId {
            session: SessionId(1),
            counter,
        }
    }

    #[test]
    fn missing_chunks_are_ordered_and_counted_once() {
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let mut ledger = Ledger::new();
        ledger.add(id(1), 10, FetchTime::NotBefore(later));
        ledger.add(id(2), 20, FetchTime::Normal);
        ledger.add(id(3), 30, FetchTime::Urgent);
        ledger.add(id(3), 30, FetchTime::Urgent);
        assert_eq!(ledger.missing(), Totals { chunks: 3, bytes: 60 });
        assert_eq!(ledger.next(now), Ok((id(3), 30)));
        ledger.remove(id(3));
        assert_eq!(ledger.next(now), Ok((id(2), 20)));
        assert_eq!(ledger.next(now), Err(Some(later)));
        ledger.postpone(id(2), now, Whereabouts::Nowhere, BTreeSet::new());
        assert!(ledger.lost().contains(&id(2)));
        assert_eq!(ledger.next(later), Ok((id(1), 10)));
        assert_eq!(ledger.next(later), Ok((id(2), 20)));
        ledger.remove(id(1));
        ledger.remove(id(2));
        assert_eq!(ledger.missing(), Totals::default());
        assert!(ledger.lost().is_empty());
        assert_eq!(ledger.next(later), Err(None));
    }

    #[test]
    fn lost_chunk_is_not_awaited() {
        let now = Instant::now();
        let mut ledger = Ledger::new();
        for (counter, whereabouts) in [(1, Whereabouts::Nowhere), (2, Whereabouts::Unknown)] {
            ledger.add(id(counter), 10, FetchTime::Normal);
            ledger.postpone(id(counter), now, whereabouts, BTreeSet::new());
        }
        assert_eq!(ledger.obtainable(), Some(vec![(id(2), 10)]));
        ledger.retry_now();
        assert_eq!(ledger.obtainable(), Some(vec![(id(1), 10), (id(2), 10)]));
    }

    #[test]
    fn lost_chunks_do_not_block_fetches() {
        let now = Instant::now();
        let mut ledger = Ledger::new();
        let last = MISSING_CHUNKS_MAX as u64;
        ledger.begin_walk();
        (0..=last).for_each(|counter| ledger.add(id(counter), 1, FetchTime::Normal));
        while let Ok((chunk, _)) = ledger.next(now) {
            ledger.postpone(chunk, now, Whereabouts::Nowhere, BTreeSet::new());
        }
        assert_eq!(ledger.begin_refill(1), Some(id(last)));
        ledger.refill(id(last), 1, FetchTime::Normal);
        assert_eq!(ledger.next(now), Ok((id(last), 1)));
    }

    #[test]
    fn loss_holds_only_for_asked_members() {
        let members = |count| {
            BTreeSet::from_iter((1..=count).map(|slot| NodeId {
                slot,
                ..NodeId::default()
            }))
        };
        // A fetch that began before node 2 joined may end before or after one that asked it.
        for counts in [&[1][..], &[1, 2], &[2, 1]] {
            let now = Instant::now();
            let mut ledger = Ledger::new();
            for (counter, count) in (0..).zip(counts) {
                ledger.add(id(counter), 10, FetchTime::Normal);
                ledger.postpone(id(counter), now, Whereabouts::Nowhere, members(*count));
            }
            assert!(!ledger.has_not_asked(&members(1)));
            assert!(ledger.has_not_asked(&members(2)));
            ledger.retry_now();
            ledger.postpone(id(0), now, Whereabouts::Nowhere, members(2));
            assert!(!ledger.has_not_asked(&members(2)));
        }
    }

    #[test]
    fn repairs_go_before_moves() {
        let now = Instant::now();
        let mut ledger = Ledger::new();
        ledger.add(id(1), 10, FetchTime::Last);
        assert!(ledger.queues_only_moves() && !ledger.misses_only_new(now));
        ledger.add(id(2), 20, FetchTime::Normal);
        assert!(!ledger.queues_only_moves());
        assert_eq!(
            [ledger.next(now), ledger.next(now)],
            [Ok((id(2), 20)), Ok((id(1), 10))]
        );
        ledger.postpone(id(2), now, Whereabouts::Unknown, BTreeSet::new());
        assert!(!ledger.queues_only_moves());
    }

    #[test]
    fn a_walk_is_requested_only_when_something_may_have_been_missed() {
        let mut ledger = Ledger::new();
        assert_eq!(ledger.begin_walk(), Some(WalkReason::Start));
        ledger.end_walk(Totals::default(), NamedChange::default());
        ledger.note_dropped_effects(0);
        assert_eq!(ledger.walk_requested(), None);
        ledger.note_dropped_effects(3);
        assert_eq!(ledger.begin_walk(), Some(WalkReason::EffectsDropped));
        ledger.note_dropped_effects(3);
        assert_eq!(ledger.walk_requested(), None);
    }

    #[test]
    fn chunks_beyond_the_bound_are_counted_and_found_by_a_refill() {
        let mut ledger = Ledger::new();
        ledger.begin_walk();
        let count = MISSING_CHUNKS_MAX as u64 + 10;
        (0..count).for_each(|counter| ledger.add(id(counter), 1, FetchTime::Normal));
        assert_eq!(ledger.begin_walk(), None, "a periodic pass must not forget them");
        assert_eq!(ledger.missing().chunks, count);
        assert_eq!(ledger.obtainable(), None);
        assert_eq!(ledger.begin_refill(1), None);
        (0..count / 2).for_each(|counter| ledger.remove(id(counter)));
        assert!(ledger.needs_refill());
        for (from, to, rest) in [
            (count - 10, count - 4, Some(id(count - 5))),
            (count - 5, count, None),
        ] {
            assert_eq!(ledger.obtainable(), None);
            assert_eq!(ledger.begin_refill(6), Some(id(from)));
            (from..to).for_each(|counter| ledger.refill(id(counter), 1, FetchTime::Normal));
            ledger.end_refill(rest);
            assert_eq!(ledger.missing().chunks, count / 2);
        }
        assert_eq!(ledger.obtainable().unwrap().len() as u64, count / 2);
        assert_eq!(ledger.walk_requested(), None);
    }

    #[test]
    fn referenced_totals_follow_changes() {
        let mut ledger = Ledger::new();
        let change = |generation, chunks, bytes| NamedChange {
            generation,
            chunks,
            bytes,
        };
        assert_eq!(ledger.named(change(0, 5, 50)), None);
        ledger.end_walk(Totals { chunks: 7, bytes: 70 }, change(0, 5, 50));
        let named = ledger.named(change(0, 4, 40));
        assert_eq!(named, Some(Totals { chunks: 6, bytes: 60 }));
        assert_eq!(ledger.named(change(1, 0, 0)), None, "replaced by a snapshot");
    }

    #[test]
    fn a_chunk_is_new_until_its_fetch_is_due() {
        let mut ledger = Ledger::new();
        let now = Instant::now();
        let due = now + Duration::from_secs(1);
        ledger.add(
            ChunkId {
                session: quorumfs_proto::SessionId(1),
                counter: 1,
            },
            5,
            FetchTime::NotBefore(due),
        );
        assert!(ledger.misses_only_new(now) && !ledger.misses_only_new(due));
    }
}
