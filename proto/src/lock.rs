//! File locks with the semantics of fcntl(2) and flock(2): conflicts, and the splitting and merging of
//! ranges.
//!
//! Nodes and mounts both keep locks in [`Locks`], so they reach the same decisions. This module does no I/O.

use serde::{Deserialize, Serialize};

use crate::ids::SessionId;

/// The process or open file that owns a lock. The numbers are local to its mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockOwner {
    /// A process, with `F_SETLK` of fcntl(2). The lock ends when the process closes any descriptor of the
    /// file.
    Process(u64),
    /// An open file, with `F_OFD_SETLK` of fcntl(2). Conflicts with the locks of processes.
    OpenFile(u64),
    /// An open file, with flock(2). Conflicts only with locks of its kind.
    Flock(u64),
    /// Stands for the dormant locks of a session after another session has taken a shared lock on the file.
    /// Conflicts with nothing. Only nodes create it, and mounts never see it.
    Mark,
}

impl LockOwner {
    /// Whether locks of both owners can conflict.
    fn meets(self, other: LockOwner) -> bool {
        matches!(self, LockOwner::Flock(_)) == matches!(other, LockOwner::Flock(_))
            && ![self, other].contains(&LockOwner::Mark)
    }
}

/// Whether others may hold the same lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockMode {
    /// Any number of owners (F_RDLCK, LOCK_SH).
    Shared,
    /// One owner (F_WRLCK, LOCK_EX).
    Exclusive,
}

/// A range of at least one byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "(u64, u64)", into = "(u64, u64)")]
pub struct LockRange {
    first: u64,
    last: u64,
}

impl TryFrom<(u64, u64)> for LockRange {
    type Error = &'static str;

    fn try_from((first, last): (u64, u64)) -> Result<LockRange, &'static str> {
        LockRange::new(first, last).ok_or("the range of a lock ends before it begins")
    }
}

impl From<LockRange> for (u64, u64) {
    fn from(range: LockRange) -> (u64, u64) {
        (range.first, range.last)
    }
}

impl LockRange {
    /// The whole file, however long it becomes.
    pub const WHOLE: LockRange = LockRange {
        first: 0,
        last: u64::MAX,
    };

    /// The byte of a [probe](Lock::is_probe), which fcntl(2) cannot name.
    pub const PROBE: LockRange = LockRange::byte(u64::MAX);

    /// Returns the inclusive range from `first` to `last`, or `None` if it is empty. A `last` of [`u64::MAX`]
    /// extends to the end of the file, however large it grows.
    pub fn new(first: u64, last: u64) -> Option<LockRange> {
        (first <= last).then_some(LockRange { first, last })
    }

    /// Returns the range of one byte.
    pub const fn byte(at: u64) -> LockRange {
        LockRange { first: at, last: at }
    }

    /// Returns the offset of the first byte.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// Returns the offset of the last byte.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Whether the ranges have a byte in common.
    pub fn overlaps(&self, other: &LockRange) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Whether `next` begins where this range ends.
    fn ends_at(&self, next: &LockRange) -> bool {
        self.last.checked_add(1) == Some(next.first)
    }

    /// Returns the parts of this range before and after `cut`.
    fn without(&self, cut: &LockRange) -> impl Iterator<Item = LockRange> {
        let before = (self.first < cut.first).then(|| LockRange {
            first: self.first,
            last: cut.first - 1,
        });
        let after = (cut.last < self.last).then(|| LockRange {
            first: cut.last + 1,
            last: self.last,
        });
        before.into_iter().chain(after)
    }
}

/// A held or requested lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lock {
    /// The session of the mount.
    pub session: SessionId,
    /// The owner within that session.
    pub owner: LockOwner,
    /// The locked bytes.
    pub range: LockRange,
    /// Whether others may hold it too.
    pub mode: LockMode,
    /// ID of the process for `F_GETLK`, as its own mount sees it.
    pub process: u32,
}

impl Lock {
    /// Returns the [`LockOwner::Mark`] of a session.
    pub fn mark(session: SessionId) -> Lock {
        Lock {
            session,
            owner: LockOwner::Mark,
            range: LockRange::WHOLE,
            mode: LockMode::Shared,
            process: 0,
        }
    }

    /// Whether a mount requests this lock only to make the lock delegate report its locks, for `F_GETLK`.
    pub fn is_probe(&self) -> bool {
        (self.range, self.mode) == (LockRange::PROBE, LockMode::Shared)
    }

    /// Whether both locks have the same owner.
    pub fn has_owner_of(&self, other: &Lock) -> bool {
        (self.session, self.owner) == (other.session, other.owner)
    }

    /// Whether the two locks cannot be held at the same time.
    fn conflicts_with(&self, other: &Lock) -> bool {
        !self.has_owner_of(other)
            && self.owner.meets(other.owner)
            && self.range.overlaps(&other.range)
            && (self.mode, other.mode) != (LockMode::Shared, LockMode::Shared)
    }
}

/// The locks held on one file. The locks of one owner never overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locks(Vec<Lock>);

impl Locks {
    /// Returns the locks, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &Lock> {
        self.0.iter()
    }

    /// Whether no lock is held.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of locks.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the locks with which `wanted` conflicts.
    pub fn conflicts<'a>(&'a self, wanted: &'a Lock) -> impl Iterator<Item = &'a Lock> {
        self.0.iter().filter(|held| held.conflicts_with(wanted))
    }

    /// Returns the conflicting lock with the lowest offset, for `F_GETLK`. An application can enumerate all
    /// locks by repeating the query after the end of each.
    pub fn first_conflict(&self, wanted: &Lock) -> Option<Lock> {
        self.conflicts(wanted)
            .min_by_key(|held| held.range.first)
            .copied()
    }

    /// Adds a lock, replacing its owner's locks in the same range. The caller must have checked for
    /// conflicts.
    pub fn take(&mut self, lock: Lock) {
        self.release(lock.session, lock.owner, lock.range);
        let mut taken = lock;
        self.0.retain(|held| {
            let joins = held.has_owner_of(&lock)
                && held.mode == lock.mode
                && (held.range.ends_at(&taken.range) || taken.range.ends_at(&held.range));
            if joins {
                taken.range.first = taken.range.first.min(held.range.first);
                taken.range.last = taken.range.last.max(held.range.last);
            }
            !joins
        });
        self.0.push(taken);
    }

    /// Releases the locks that `owner` of `session` holds in `range`.
    pub fn release(&mut self, session: SessionId, owner: LockOwner, range: LockRange) {
        let mut parts = Vec::new();
        self.0.retain(|held| {
            let is_concerned = (held.session, held.owner) == (session, owner) && held.range.overlaps(&range);
            if is_concerned {
                parts.extend(held.range.without(&range).map(|range| Lock { range, ..*held }));
            }
            !is_concerned
        });
        self.0.append(&mut parts);
    }

    /// Removes all locks of `session`.
    pub fn release_all(&mut self, session: SessionId) {
        self.0.retain(|held| held.session != session);
    }

    /// Gives all locks of the session `from` to the session `to`, which must have none.
    pub fn transfer(&mut self, from: SessionId, to: SessionId) {
        for held in self.0.iter_mut().filter(|held| held.session == from) {
            held.session = to;
        }
    }

    /// Returns the parts of `wanted` in which it would turn an exclusive lock of its owner into a shared one.
    pub fn downgrades(&self, wanted: &Lock) -> Vec<Lock> {
        let is_downgraded = |held: &&Lock| {
            held.has_owner_of(wanted) && held.mode > wanted.mode && held.range.overlaps(&wanted.range)
        };
        let part = |held: &Lock| Lock {
            range: LockRange {
                first: held.range.first.max(wanted.range.first),
                last: held.range.last.min(wanted.range.last),
            },
            ..*wanted
        };
        self.0.iter().filter(is_downgraded).map(part).collect()
    }

    /// Whether `owner` of `session` holds something in `range`.
    pub fn holds_in(&self, session: SessionId, owner: LockOwner, range: &LockRange) -> bool {
        let mut held = self.0.iter();
        held.any(|held| (held.session, held.owner) == (session, owner) && held.range.overlaps(range))
    }

    /// Whether the owner of `lock` holds all of it, in the same or a stronger mode.
    pub fn covers(&self, lock: &Lock) -> bool {
        let is_part = |held: &&Lock| held.has_owner_of(lock) && held.mode >= lock.mode;
        let mut parts: Vec<LockRange> = self.0.iter().filter(is_part).map(|held| held.range).collect();
        parts.sort_unstable_by_key(|part| part.first);
        // The first offset that is not covered yet, or `None` if coverage reaches the end of the file.
        let mut next = Some(lock.range.first);
        for part in parts {
            match next {
                Some(from) if part.first <= from && from <= part.last => next = part.last.checked_add(1),
                _ => {}
            }
        }
        next.is_none_or(|next| next > lock.range.last)
    }
}

impl FromIterator<Lock> for Locks {
    fn from_iter<I: IntoIterator<Item = Lock>>(locks: I) -> Locks {
        let mut all = Locks::default();
        locks.into_iter().for_each(|lock| all.take(lock));
        all
    }
}

/// A session's request concerning the locks on one file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockAction {
    /// Acquires a lock. On a conflict, the request is queued or fails with [`crate::FsError::WouldBlock`].
    Take {
        /// The lock, which must belong to the sending session.
        lock: Lock,
        /// Whether to queue the request on a conflict. [`crate::Query::Locks`] shows when it has been
        /// granted.
        waits: bool,
    },
    /// Releases an owner's locks in a range.
    Release {
        /// The owner.
        owner: LockOwner,
        /// The range.
        range: LockRange,
    },
    /// Takes a lock out of the queue.
    StopWaiting {
        /// The lock as it was queued.
        lock: Lock,
    },
    /// Reports all locks that the session holds on the file, and ends its right to manage them locally.
    State {
        /// The locks, which must belong to the sending session.
        locks: Vec<Lock>,
    },
}

/// The result of a [`LockAction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockResult {
    /// The lock is held.
    Taken {
        /// All of the session's locks on the file, if no other session has any. The session then manages
        /// locks locally, without commands, until another session requests one and it is told to report them.
        delegated: Option<Locks>,
    },
    /// The request waits for conflicting locks, or for the report of the session that manages the locks
    /// locally.
    Queued,
    /// The action has completed without acquiring a lock.
    Released,
}

/// The locks on one file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLocks {
    /// The lock delegate, which manages the file's locks locally. `held` then shows its locks at the time it
    /// was given that right.
    pub delegate: Option<SessionId>,
    /// Locks that are held.
    pub held: Locks,
    /// Pending requests, oldest first.
    pub queue: Vec<QueuedLock>,
}

impl FileLocks {
    /// Shows the unknown locks of a lock delegate that cannot report them as an exclusive lock on the whole
    /// file.
    pub fn presume_locked(&mut self) {
        if let Some(session) = self.delegate.take() {
            self.held = Locks(vec![Lock {
                session,
                owner: LockOwner::OpenFile(u64::MAX),
                range: LockRange::WHOLE,
                mode: LockMode::Exclusive,
                process: 0,
            }]);
        }
    }

    /// Removes the locks, requests and delegation of every session that `is_kept` rejects.
    pub fn retain_sessions(&mut self, is_kept: impl Fn(SessionId) -> bool) {
        self.delegate = self.delegate.filter(|delegate| is_kept(*delegate));
        self.held.0.retain(|held| is_kept(held.session));
        self.queue.retain(|queued| is_kept(queued.lock.session));
    }
}

/// A pending lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedLock {
    /// The lock.
    pub lock: Lock,
    /// Whether the request blocks on a conflict. Otherwise it leaves the queue as soon as the held locks are
    /// known.
    pub waits: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: SessionId = SessionId(1);

    fn lock(owner: LockOwner, first: u64, last: u64, mode: LockMode) -> Lock {
        Lock {
            session: HERE,
            owner,
            range: LockRange { first, last },
            mode,
            process: 0,
        }
    }

    fn ranges(locks: &Locks) -> Vec<(u64, u64, LockMode)> {
        let mut ranges: Vec<_> = locks
            .iter()
            .map(|lock| (lock.range.first, lock.range.last, lock.mode))
            .collect();
        ranges.sort_unstable();
        ranges
    }

    #[test]
    fn the_first_conflict_is_told_by_position() {
        let one = LockOwner::Process(1);
        let other = LockOwner::Process(2);
        let mut locks = Locks::default();
        for first in [10, 1, 20] {
            locks.take(lock(one, first, first + 4, LockMode::Exclusive));
        }
        let found = |from| locks.first_conflict(&lock(other, from, u64::MAX, LockMode::Shared));
        let firsts = [0, 6, 15, 25].map(|from| found(from).map(|held| held.range.first));
        assert_eq!(firsts, [Some(1), Some(10), Some(20), None]);
        assert_eq!(
            locks.first_conflict(&lock(one, 0, u64::MAX, LockMode::Exclusive)),
            None
        );
    }

    #[test]
    fn ranges_are_split_and_joined() {
        use LockMode::{Exclusive, Shared};
        let one = LockOwner::Process(1);
        let mut locks = Locks::default();
        locks.take(lock(one, 10, 19, Shared));
        locks.take(lock(one, 20, 29, Shared));
        assert_eq!(ranges(&locks), [(10, 29, Shared)], "joined");
        locks.take(lock(one, 15, 24, Exclusive));
        let split = [(10, 14, Shared), (15, 24, Exclusive), (25, 29, Shared)];
        assert_eq!(ranges(&locks), split);
        assert!(locks.covers(&lock(one, 10, 29, Shared)));
        assert!(!locks.covers(&lock(one, 10, 29, Exclusive)));
        assert!(!locks.covers(&lock(one, 10, 30, Shared)));
        locks.release(HERE, one, LockRange { first: 12, last: 26 });
        assert_eq!(ranges(&locks), [(10, 11, Shared), (27, 29, Shared)]);
        assert!(!locks.covers(&lock(one, 10, 29, Shared)), "a hole");
        locks.take(lock(one, 0, u64::MAX, Exclusive));
        assert_eq!(ranges(&locks), [(0, u64::MAX, Exclusive)]);
        assert!(locks.covers(&lock(one, 5, u64::MAX, Exclusive)));
        locks.release(HERE, one, LockRange::WHOLE);
        assert!(locks.is_empty());
    }

    #[test]
    fn only_locks_of_others_conflict_and_flock_is_apart() {
        use LockMode::{Exclusive, Shared};
        let one = LockOwner::Process(1);
        let other = LockOwner::OpenFile(1);
        let mut locks = Locks::default();
        locks.take(lock(one, 0, 9, Shared));
        let conflicts = |wanted: &Lock| locks.conflicts(wanted).count();
        assert_eq!(conflicts(&lock(one, 0, 9, Exclusive)), 0, "its own");
        assert_eq!(conflicts(&lock(other, 0, 9, Shared)), 0);
        assert_eq!(conflicts(&lock(other, 9, 9, Exclusive)), 1);
        assert_eq!(conflicts(&lock(other, 10, 19, Exclusive)), 0, "behind it");
        assert_eq!(conflicts(&lock(LockOwner::Flock(1), 0, 9, Exclusive)), 0);
        let elsewhere = Lock {
            session: SessionId(2),
            ..lock(one, 0, 9, Exclusive)
        };
        assert_eq!(conflicts(&elsewhere), 1, "the same number on another mount");
    }

    /// Every short sequence of calls has the same effect as in a model that locks each byte separately.
    #[test]
    fn ranges_match_bytewise_model() {
        const BYTES: u64 = 4;
        let one = LockOwner::Process(1);
        let mut calls = Vec::new();
        for first in 0..BYTES {
            for last in first..BYTES {
                calls.extend(
                    [None, Some(LockMode::Shared), Some(LockMode::Exclusive)]
                        .map(|mode| (LockRange { first, last }, mode)),
                );
            }
        }
        for a in &calls {
            for b in &calls {
                for c in &calls {
                    let mut locks = Locks::default();
                    let mut bytes = [None; BYTES as usize];
                    for (range, mode) in [a, b, c] {
                        match mode {
                            Some(mode) => locks.take(lock(one, range.first, range.last, *mode)),
                            None => locks.release(HERE, one, *range),
                        }
                        bytes[range.first as usize..=range.last as usize].fill(*mode);
                    }
                    for (at, expected) in (0..).zip(bytes) {
                        let byte = LockRange { first: at, last: at };
                        let found = locks.iter().find(|lock| lock.range.overlaps(&byte));
                        assert_eq!(
                            found.map(|lock| lock.mode),
                            expected,
                            "byte {at} after {a:?} {b:?} {c:?}"
                        );
                    }
                    let runs = bytes
                        .chunk_by(|one, next| one == next)
                        .filter(|run| run[0].is_some());
                    assert_eq!(locks.len(), runs.count(), "{a:?} {b:?} {c:?}");
                }
            }
        }
    }
}
