//! The locks that applications on this mount hold. This module does not know the cluster; [`crate::locks`]
//! talks to it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Instant;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use quorumfs_proto::lock::{Lock, Locks};
use quorumfs_proto::{FsError, InodeNumber, SessionId};
use tokio::sync::{Notify, OwnedMutexGuard};

use crate::at_risk::RiskFlag;
use crate::handles::{Handle, SharedInode};

/// The number of tracked files at which those without locks are evicted.
const FILES_MAX: usize = 1024;

/// The locks on one file.
#[derive(Debug)]
pub struct LockedFile {
    pub inode: InodeNumber,
    /// Notified when the cluster says that the locks have changed.
    pub news: Notify,
    pub hosting: Hosting,
    // Held during a command about these locks, so that `LockState` is what the cluster knows.
    state: Arc<tokio::sync::Mutex<LockState>>,
    // Shared with `state`. A reclaim cannot wait for that, because a command that holds it may be waiting for
    // the new session.
    holdings: Arc<Mutex<Holdings>>,
}

/// What `locks/sqlite.rs` records about a file.
#[derive(Debug, Default)]
pub struct Hosting {
    /// The number of requests in progress that need the host lock.
    pub entering: AtomicU32,
    /// Whether the host lock was dropped since the locks were last reported.
    pub has_left: AtomicBool,
    /// When a refusal was last logged.
    pub warned_at: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Holdings {
    locks: Locks,
    /// The process that took the latest lock. Its data may still be uncommitted after the unlock.
    last_process: u32,
}

/// This mount's locks on a file.
#[derive(Debug)]
pub struct LockState {
    /// The session that has the locks.
    pub session: SessionId,
    pub manager: LockManager,
    holdings: Arc<Mutex<Holdings>>,
}

/// The party that grants the locks on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockManager {
    /// The cluster: each lock is a command.
    Cluster,
    /// This mount, until another one wants a lock.
    Mount,
    /// A command had an unknown outcome. The locks must be reported to the cluster before anything else.
    Unknown,
}

impl LockedFile {
    fn new(inode: InodeNumber) -> LockedFile {
        let holdings = Arc::default();
        let state = LockState {
            session: SessionId(0),
            manager: LockManager::Cluster,
            holdings: Arc::clone(&holdings),
        };
        LockedFile {
            inode,
            news: Notify::new(),
            hosting: Hosting::default(),
            state: Arc::new(tokio::sync::Mutex::new(state)),
            holdings,
        }
    }

    /// Locks and returns the state, which the caller must bring up to date with
    /// [`LockTable::follow_session`].
    #[quorumfs_macros::compiled_once]
    pub async fn state(&self) -> OwnedMutexGuard<LockState> {
        Arc::clone(&self.state).lock_owned().await
    }

    /// Returns the locks that applications hold and the process that took the latest one, without waiting for
    /// a command.
    pub fn holders(&self) -> (Vec<Lock>, u32) {
        let holdings = self.holdings.lock();
        (holdings.locks.iter().copied().collect(), holdings.last_process)
    }

    /// Returns the state if no task is using it and no application holds a lock on the file.
    fn idle(&self) -> Option<OwnedMutexGuard<LockState>> {
        let state = Arc::clone(&self.state).try_lock_owned().ok()?;
        let is_idle = state.held().is_empty();
        is_idle.then_some(state)
    }
}

impl LockState {
    /// Returns the locks that this mount's applications were told they hold. The cluster may have granted
    /// more to queued requests.
    pub fn held(&self) -> MappedMutexGuard<'_, Locks> {
        MutexGuard::map(self.holdings.lock(), |holdings| &mut holdings.locks)
    }

    /// Records a lock that its owner is about to be told of.
    pub fn grant(&mut self, lock: Lock) {
        let mut holdings = self.holdings.lock();
        holdings.locks.take(lock);
        holdings.last_process = lock.process;
    }
}

#[derive(Debug, Default)]
pub struct LockTable {
    files: Mutex<HashMap<InodeNumber, Arc<LockedFile>>>,
    /// The handles through which locks were taken, with the session that has them.
    handles: Mutex<HashMap<Handle, (InodeNumber, SessionId)>>,
    /// For each file whose locks were reclaimed, the sessions that have held them in turn. Locked after
    /// `handles`.
    successions: Mutex<HashMap<InodeNumber, Vec<SessionId>>>,
    /// Set while `handles` is not empty.
    has_locks: RiskFlag,
}

impl LockTable {
    pub(crate) fn new(has_locks: RiskFlag) -> LockTable {
        LockTable {
            has_locks,
            ..LockTable::default()
        }
    }

    pub fn find(&self, inode: InodeNumber) -> Option<Arc<LockedFile>> {
        self.files.lock().get(&inode).cloned()
    }

    /// Returns the entry of a file, creating it if needed. If the table is full, also returns the unused
    /// delegations, which the caller must give back to the cluster.
    pub fn file(
        &self,
        inode: InodeNumber,
    ) -> (Arc<LockedFile>, Vec<(InodeNumber, OwnedMutexGuard<LockState>)>) {
        let mut files = self.files.lock();
        let mut unused = Vec::new();
        if files.len() >= FILES_MAX && !files.contains_key(&inode) {
            files.retain(|_, file| {
                // If the table has the only reference, no other can be created while it is locked.
                if Arc::strong_count(file) > 1 {
                    return true;
                }
                match file.idle() {
                    Some(state) if state.manager != LockManager::Cluster => {
                        unused.push((file.inode, state));
                        true
                    }
                    idle => idle.is_none(),
                }
            });
        }
        let file = files
            .entry(inode)
            .or_insert_with(|| Arc::new(LockedFile::new(inode)));
        (Arc::clone(file), unused)
    }

    /// Records that a lock was taken through a handle. A handle that has lost a lock stays that way.
    pub fn taken(&self, handle: Handle, inode: InodeNumber, session: SessionId) {
        let mut handles = self.handles.lock();
        handles.entry(handle).or_insert((inode, session));
        self.has_locks.set(true);
    }

    /// Records that no application of `session` has a lock on the file any more.
    pub fn released(&self, inode: InodeNumber, session: SessionId) {
        let is_released = |(locked, taken_in)| locked == inode && self.survives(inode, taken_in, session);
        let mut handles = self.handles.lock();
        handles.retain(|_, held| !is_released(*held));
        self.has_locks.set(!handles.is_empty());
    }

    pub fn closed(&self, handle: Handle) {
        let mut handles = self.handles.lock();
        handles.remove(&handle);
        self.has_locks.set(!handles.is_empty());
    }

    /// Whether the locks that were taken on a file in the session `taken_in` are still held in `session`.
    pub fn survives(&self, inode: InodeNumber, taken_in: SessionId, session: SessionId) -> bool {
        let has_both = |line: &Vec<SessionId>| line.contains(&taken_in) && line.contains(&session);
        taken_in == session || self.successions.lock().get(&inode).is_some_and(has_both)
    }

    /// Returns the handles that hold locks in `session`, each with its file.
    pub fn locking_handles(&self, session: SessionId) -> Vec<(Handle, InodeNumber)> {
        let handles = self.handles.lock();
        let held = handles
            .iter()
            .filter(|(_, (inode, taken_in))| self.survives(*inode, *taken_in, session));
        held.map(|(handle, (inode, _))| (*handle, *inode)).collect()
    }

    /// Records that the session `to` has taken over the locks of `from` on `files`, and on no others.
    pub fn reclaimed(&self, files: &[InodeNumber], from: SessionId, to: SessionId) {
        let mut successions = self.successions.lock();
        let mut earlier = std::mem::take(&mut *successions);
        for inode in files {
            let line = earlier.remove(inode).filter(|line| line.last() == Some(&from));
            let mut line = line.unwrap_or_else(|| vec![from]);
            line.push(to);
            successions.insert(*inode, line);
        }
    }

    /// Moves the `state` of a file to the current `session`, and returns whether that is a new one. Locks
    /// that the session has not reclaimed are discarded.
    pub fn follow_session(&self, inode: InodeNumber, state: &mut LockState, session: SessionId) -> bool {
        let before = state.session;
        if before == session {
            return false;
        }
        if self.survives(inode, before, session) {
            state.held().transfer(before, session);
            state.session = session;
            state.manager = LockManager::Unknown;
        } else {
            *state.held() = Locks::default();
            state.session = session;
            state.manager = LockManager::Cluster;
        }
        true
    }

    /// Whether a lock that was taken through the handle ended with its session: another mount may have taken
    /// it.
    pub fn has_lost(&self, handle: Handle, session: impl FnOnce() -> SessionId) -> bool {
        let handles = self.handles.lock();
        // Usually there are no locks, which makes this check free.
        handles
            .get(&handle)
            .is_some_and(|(inode, taken_in)| !self.survives(*inode, *taken_in, session()))
    }

    /// Whether an application on this mount may have a lock on the file.
    pub fn is_locked(&self, inode: InodeNumber) -> bool {
        self.handles.lock().values().any(|(locked, _)| *locked == inode)
    }

    /// Fails with [`FsError::Io`] if a lock on the file was lost, because another mount may have changed the
    /// file since.
    pub fn check_fence<Put>(
        &self,
        open_inode: &SharedInode<Put>,
        session: impl Fn() -> SessionId,
    ) -> Result<(), FsError> {
        let locked_in = open_inode.locked_in();
        let handles = self.handles.lock();
        let of_file = handles.values().filter(|(inode, _)| *inode == open_inode.inode);
        let mut sessions = of_file.map(|(_, taken_in)| *taken_in).chain(locked_in);
        if sessions.all(|taken_in| self.survives(open_inode.inode, taken_in, session())) {
            Ok(())
        } else {
            Err(FsError::Io)
        }
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::lock::{LockMode, LockOwner, LockRange};

    use super::*;

    const SESSION: SessionId = SessionId(1);

    #[tokio::test]
    async fn files_are_bounded_and_those_with_locks_stay() {
        let table = LockTable::default();
        for number in 0..FILES_MAX as u64 {
            let (file, unused) = table.file(InodeNumber(number));
            assert!(unused.is_empty());
            let mut state = file.state().await;
            table.follow_session(InodeNumber(number), &mut state, SESSION);
            if number < 3 {
                state.manager = LockManager::Mount;
            }
            if number == 0 {
                state.grant(Lock {
                    session: SESSION,
                    owner: LockOwner::Process(1),
                    range: LockRange::WHOLE,
                    mode: LockMode::Shared,
                    process: 0,
                });
            }
        }
        let (_, unused) = table.file(InodeNumber(1 << 20));
        let mut given_up: Vec<u64> = unused.iter().map(|(inode, _)| inode.0).collect();
        given_up.sort_unstable();
        assert_eq!(given_up, [1, 2], "the cluster must be told first");
        assert_eq!(table.files.lock().len(), 4);
    }

    #[test]
    fn handles_lose_their_locks_with_the_session() {
        let table = LockTable::default();
        let inode = InodeNumber(5);
        let next = SessionId(2);
        table.taken(1, inode, SESSION);
        assert!(!table.has_lost(1, || SESSION));
        assert!(table.has_lost(1, || next));
        assert!(!table.has_lost(2, || next), "it took none");
        table.released(inode, next);
        assert!(table.has_lost(1, || next), "until it is closed");
        table.closed(1);
        assert!(!table.has_lost(1, || next));
    }
}
