//! Locks on files, with several sessions.

use std::assert_matches;
use std::collections::BTreeSet;

use quorumfs_proto::command::{Command, NewKind, Operation};
use quorumfs_proto::lock::{
    FileLocks, Lock, LockAction, LockMode, LockOwner, LockRange, LockResult, Locks as HeldLocks,
};
use quorumfs_proto::{FsError, InodeNumber, OperationResult, SessionId, Timestamp, limits};

use super::support::{Node, at, create, truncate};
use crate::store::overlay::KeyRange;
use crate::tables::{LockSessions, LockWaits, Locks};
use crate::{LogBody, LogCommand};

/// A node with two sessions and two files.
struct Files {
    node: Node,
    one: InodeNumber,
    other: InodeNumber,
}

pub(super) fn lock(session: u64, owner: u64, first: u64) -> Lock {
    Lock {
        session: SessionId(session),
        owner: LockOwner::Process(owner),
        range: LockRange::new(first, first + 9).unwrap(),
        mode: LockMode::Exclusive,
        process: 0,
    }
}

impl Files {
    fn new() -> Files {
        let mut node = Node::at_newest_level(3);
        let one = node.entry(create(InodeNumber::ROOT, "one", NewKind::File));
        let other = node.entry(create(InodeNumber::ROOT, "other", NewKind::File));
        Files { node, one, other }
    }

    fn act(&mut self, session: u64, inode: InodeNumber, action: LockAction) -> Result<LockResult, FsError> {
        let command = Command::single(Operation::Locks { inode, action });
        let outcome = self.node.call(session, command).0?;
        self.check();
        match outcome.results.into_iter().next() {
            Some(OperationResult::Locks(result)) => Ok(result),
            other => panic!("no result of locks: {other:?}"),
        }
    }

    fn take(&mut self, inode: InodeNumber, lock: Lock, waits: bool) -> Result<LockResult, FsError> {
        self.act(lock.session.0, inode, LockAction::Take { lock, waits })
    }

    fn state(&mut self, session: u64, inode: InodeNumber, locks: &[Lock]) {
        let locks = locks.to_vec();
        let stated = self.act(session, inode, LockAction::State { locks });
        assert_eq!(stated, Ok(LockResult::Released));
    }

    fn release(&mut self, inode: InodeNumber, lock: Lock) {
        let owner = lock.owner;
        let range = lock.range;
        let released = self.act(lock.session.0, inode, LockAction::Release { owner, range });
        assert_eq!(released, Ok(LockResult::Released));
    }

    fn holds(&self, inode: InodeNumber, lock: &Lock) -> bool {
        let file = self.node.view().locks(inode).unwrap();
        file.delegate.is_none() && file.held.covers(lock)
    }

    /// Checks that the per-session tables are consistent with the locks.
    fn check(&self) {
        let view = self.node.view();
        let all = || KeyRange::ALL;
        let mut named = BTreeSet::new();
        let mut waiting = BTreeSet::new();
        for row in view.layers.scan::<Locks>(all()).unwrap() {
            let (inode, file) = row.unwrap();
            let queued = file.queue.iter().map(|queued| (queued.lock.session, inode));
            waiting.extend(queued.clone());
            named.extend(queued);
            named.extend(file.held.iter().map(|lock| (lock.session, inode)));
            named.extend(file.delegate.map(|delegate| (delegate, inode)));
        }
        let sessions = view.layers.scan_keys::<LockSessions>(all()).unwrap();
        assert_eq!(sessions.map(Result::unwrap).collect::<BTreeSet<_>>(), named);
        let waits = view.layers.scan_keys::<LockWaits>(all()).unwrap();
        assert_eq!(waits.map(Result::unwrap).collect::<BTreeSet<_>>(), waiting);
    }
}

#[test]
fn sole_session_manages_locks_until_contended() {
    let mut files = Files::new();
    let one = lock(1, 1, 0);
    let inode = files.one;
    let alone = LockResult::Taken {
        delegated: Some(HeldLocks::from_iter([one])),
    };
    assert_eq!(files.take(inode, one, false), Ok(alone));
    // The session with the delegation may hold any lock by now, so even a non-blocking request is queued.
    let free = lock(2, 1, 100);
    let taken = lock(3, 1, 55);
    assert_eq!(files.take(inode, free, false), Ok(LockResult::Queued));
    assert_eq!(files.take(inode, taken, false), Ok(LockResult::Queued));
    let own = lock(1, 1, 50);
    files.state(1, inode, &[own]);
    assert!(files.holds(inode, &own) && files.holds(inode, &free));
    assert!(!files.holds(inode, &one), "it was released in the meantime");
    assert_eq!(files.take(inode, taken, false), Err(FsError::WouldBlock));
    assert_eq!(
        files.take(inode, free, false),
        Ok(LockResult::Taken { delegated: None })
    );
    files.release(inode, own);
    files.release(inode, free);
    assert_matches!(
        files.take(inode, taken, false),
        Ok(LockResult::Taken { delegated: Some(_) })
    );
}

#[test]
fn queued_locks_are_granted_in_turn_and_their_sessions_are_told() {
    let mut files = Files::new();
    let inode = files.one;
    files.take(inode, lock(1, 1, 0), false).unwrap();
    files.state(1, inode, &[lock(1, 1, 0)]);
    for session in [2, 3] {
        assert_eq!(
            files.take(inode, lock(session, 1, 0), true),
            Ok(LockResult::Queued)
        );
    }
    let release = Command::single(Operation::Locks {
        inode,
        action: LockAction::Release {
            owner: LockOwner::Process(1),
            range: LockRange::WHOLE,
        },
    });
    let release = LogBody::Call(files.node.mutation(SessionId(1), release));
    files.node.index += 1;
    let index = files.node.index;
    let stamp = Timestamp::default();
    let mut batch = files.node.store.begin();
    batch.apply(index, &LogCommand { stamp, body: release }).unwrap();
    assert_eq!(batch.take_lock_news(), [(SessionId(2), inode)]);
    batch.publish(at(index));
    assert!(files.holds(inode, &lock(2, 1, 0)));
    // The third session stops waiting, and the second session ends.
    let stop = LockAction::StopWaiting { lock: lock(3, 1, 0) };
    assert_eq!(files.act(3, inode, stop.clone()), Ok(LockResult::Released));
    assert_eq!(files.take(inode, lock(3, 1, 0), true), Ok(LockResult::Queued));
    files.node.apply(LogBody::EndSession {
        session: SessionId(2),
    });
    files.check();
    assert!(files.holds(inode, &lock(3, 1, 0)));
    let granted = LockResult::Taken { delegated: None };
    assert_eq!(files.act(3, inode, stop), Ok(granted), "it was granted before");
}

#[test]
fn deadlocks_are_reported() {
    let mut files = Files::new();
    let one = files.one;
    let other = files.other;
    for (session, inode) in [(1, one), (2, other)] {
        files.take(inode, lock(session, 1, 0), false).unwrap();
        files.state(session, inode, &[lock(session, 1, 0)]);
    }
    assert_eq!(files.take(other, lock(1, 1, 0), true), Ok(LockResult::Queued));
    assert_eq!(files.take(one, lock(2, 1, 0), true), Err(FsError::Deadlock));
    assert_eq!(files.take(one, lock(2, 1, 0), false), Err(FsError::WouldBlock));
    // Another program of the second mount may wait.
    assert_eq!(files.take(one, lock(2, 2, 0), true), Ok(LockResult::Queued));

    // While a session has the delegation, its locks are unknown. The deadlock is detected when it reports
    // them.
    let mut files = Files::new();
    let one = files.one;
    let other = files.other;
    for (session, inode) in [(1, one), (2, other)] {
        files.take(inode, lock(session, 1, 0), false).unwrap();
    }
    assert_eq!(files.take(other, lock(1, 1, 0), true), Ok(LockResult::Queued));
    assert_eq!(files.take(one, lock(2, 1, 0), true), Ok(LockResult::Queued));
    files.state(1, one, &[lock(1, 1, 0)]);
    files.state(2, other, &[lock(2, 1, 0)]);
    assert_eq!(files.take(other, lock(1, 1, 0), true), Err(FsError::Deadlock));
}

#[test]
fn locks_end_with_their_file_and_are_bounded() {
    let mut files = Files::new();
    let inode = files.one;
    for number in 0..limits::FILE_LOCKS_MAX as u64 {
        let lock = lock(1 + number % 2, 1, 20 * number);
        match files.take(inode, lock, false).unwrap() {
            LockResult::Taken { .. } => {}
            _ => files.state(1, inode, &[self::lock(1, 1, 0)]),
        }
    }
    assert_eq!(
        files.take(inode, lock(1, 1, 1 << 40), false),
        Err(FsError::NoLocks)
    );
    files.node.unlink_for_all("one");
    files.node.reclaim(100);
    files.check();
    assert_eq!(files.node.view().locks(inode).unwrap(), FileLocks::default());
    assert_eq!(files.take(inode, lock(1, 1, 0), false), Err(FsError::Stale));
}

impl Files {
    /// Gives session 1 a lock on both files, and lets the session expire.
    fn with_dormant_locks() -> Files {
        let mut files = Files::new();
        for inode in [files.one, files.other] {
            files.take(inode, lock(1, 1, 0), false).unwrap();
        }
        files.node.apply(LogBody::ExpireSession {
            session: SessionId(1),
        });
        files
    }

    /// Lets session 2 reclaim both files.
    fn reclaim(&mut self, from: u64) -> Result<(), FsError> {
        let from = SessionId(from);
        let inodes = vec![self.one, self.other];
        let reclaimed = self
            .node
            .call(2, Command::single(Operation::ReclaimLocks { from, inodes }));
        self.check();
        reclaimed.0.map(drop)
    }
}

#[test]
fn dormant_locks_are_hidden_until_reclaimed() {
    let mut files = Files::with_dormant_locks();
    assert_eq!(files.node.view().locks(files.one).unwrap(), FileLocks::default());
    assert_eq!(files.node.view().locked_files().unwrap(), 0);
    assert_eq!(
        [1, 1].map(|from| files.reclaim(from)),
        [Ok(()), Err(FsError::Stale)]
    );
    assert_eq!(
        files.reclaim(2),
        Err(FsError::Stale),
        "a live session keeps its locks"
    );
    assert_eq!(
        files.take(files.one, lock(3, 1, 0), false),
        Ok(LockResult::Queued)
    );
}

#[test]
fn ended_dormant_locks_stay_ended() {
    let session = SessionId(1);
    for end in [
        None,
        Some(LogBody::EndSession { session }),
        Some(LogBody::ForgetSession { session }),
    ] {
        let mut files = Files::with_dormant_locks();
        match end {
            Some(end) => drop(files.node.apply(end)),
            None => {
                let taken = files.take(files.other, lock(3, 1, 0), false);
                assert_matches!(taken, Ok(LockResult::Taken { .. }));
            }
        }
        assert_eq!(files.reclaim(1), Err(FsError::Stale));
        assert_eq!(files.node.view().locks(files.one).unwrap(), FileLocks::default());
    }
}

#[test]
fn expiry_grants_the_waiter() {
    let mut files = Files::new();
    files.take(files.one, lock(1, 1, 0), false).unwrap();
    assert_eq!(files.take(files.one, lock(2, 1, 0), true), Ok(LockResult::Queued));
    files.node.apply(LogBody::ExpireSession {
        session: SessionId(1),
    });
    files.check();
    assert!(files.holds(files.one, &lock(2, 1, 0)));
}

fn shared(session: u64) -> Lock {
    Lock {
        mode: LockMode::Shared,
        ..lock(session, 1, 0)
    }
}

impl Files {
    /// Lets session 2 reclaim `lock` on the first file.
    fn reclaim_shared(&mut self, lock: Lock) -> Result<(), FsError> {
        let from = SessionId(1);
        let files = vec![(self.one, vec![lock])];
        let command = Command::single(Operation::ReclaimSharedLocks { from, files });
        command.validate(SessionId(2))?;
        let reclaimed = self.node.call(2, command);
        self.check();
        reclaimed.0.map(drop)
    }
}

#[test]
fn marked_locks_return_only_as_shared() {
    let mut files = Files::with_dormant_locks();
    assert_eq!(
        files.take(files.one, shared(3), false),
        Ok(LockResult::Taken { delegated: None })
    );
    assert_eq!(files.node.view().locks(files.one).unwrap().held.len(), 1);
    files.release(files.one, shared(3));
    assert_eq!(files.reclaim(1), Err(FsError::Stale), "an older mount");
    for invalid in [lock(2, 1, 0), shared(3), Lock::mark(SessionId(2))] {
        assert_eq!(files.reclaim_shared(invalid), Err(FsError::InvalidArgument));
    }
    for _process in 0..2 {
        files.reclaim_shared(shared(2)).unwrap();
    }
    assert_eq!(
        files.take(files.one, lock(3, 1, 0), false),
        Err(FsError::WouldBlock)
    );
}

#[test]
fn conflicts_delete_marks() {
    for writes in [false, true] {
        let mut files = Files::with_dormant_locks();
        files.take(files.one, shared(3), false).unwrap();
        if writes {
            files
                .node
                .call(3, Command::single(truncate(files.one, 5)))
                .0
                .unwrap();
        } else {
            files.take(files.one, lock(3, 1, 0), false).unwrap();
        }
        files.state(3, files.one, &[]);
        assert_eq!(files.reclaim_shared(shared(2)), Err(FsError::Stale));
    }
}

#[test]
fn shared_waiter_marks_at_expiry() {
    let mut files = Files::new();
    files.take(files.one, shared(1), false).unwrap();
    assert_eq!(files.take(files.one, shared(3), false), Ok(LockResult::Queued));
    files.node.apply(LogBody::ExpireSession {
        session: SessionId(1),
    });
    assert!(files.holds(files.one, &shared(3)));
    files.reclaim_shared(shared(2)).unwrap();
    assert!(files.holds(files.one, &shared(2)));
}

#[test]
fn probes_spare_dormant_locks() {
    let mut files = Files::new();
    let probe = Lock {
        range: LockRange::PROBE,
        ..shared(3)
    };
    for inode in [files.one, files.other] {
        files.take(inode, lock(1, 1, 0), false).unwrap();
    }
    assert_eq!(files.take(files.one, probe, false), Ok(LockResult::Queued));
    files.node.apply(LogBody::ExpireSession {
        session: SessionId(1),
    });
    assert_eq!(files.node.view().locks(files.one).unwrap(), FileLocks::default());
    assert_eq!(files.take(files.other, probe, false), Err(FsError::WouldBlock));
    assert_eq!(files.reclaim(1), Ok(()));
}
