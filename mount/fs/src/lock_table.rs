//! The locks that applications on this mount hold. This module does not know the cluster; [`crate::locks`] talks to it.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorumfs_proto::lock::Locks;
use quorumfs_proto::{FsError, InodeNumber, SessionId};
use tokio::sync::{Notify, OwnedMutexGuard};

use crate::handles::{Handle, SharedInode};

/// The number of tracked files at which those without locks are evicted.
const FILES_MAX: usize = 1024;

/// The locks on one file.
#[derive(Debug)]
pub struct LockedFile {
    pub inode: InodeNumber,
    /// Notified when the cluster says that the locks have changed.
    pub news: Notify,
    // Held during a command about these locks, so that `LockState` is what the cluster knows.
    state: Arc<tokio::sync::Mutex<LockState>>,
}

/// This mount's locks on a file.
#[derive(Clone, Debug)]
pub struct LockState {
    /// The session that has the locks.
    pub session: SessionId,
    pub decider: Decider,
    /// The locks of this mount's applications.
    pub held: Locks,
}

/// The party that grants the locks on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decider {
    /// The cluster: each lock is a command.
    Cluster,
    /// This mount, until another one wants a lock.
    Mount,
    /// A command had an unknown outcome. The locks must be reported to the cluster before anything else.
    Unknown,
}

impl LockedFile {
    fn new(inode: InodeNumber) -> LockedFile {
        LockedFile {
            inode,
            news: Notify::new(),
            state: Arc::new(tokio::sync::Mutex::new(LockState::of(SessionId(0)))),
        }
    }

    /// Locks and returns the state for `session`. The state of any other session is discarded, because its locks have ended.
    pub async fn state_in(&self, session: SessionId) -> OwnedMutexGuard<LockState> {
        let mut state = Arc::clone(&self.state).lock_owned().await;
        if state.session != session {
            *state = LockState::of(session);
        }
        state
    }

    /// Returns the state if no task is using it and no application holds a lock on the file.
    fn idle(&self) -> Option<OwnedMutexGuard<LockState>> {
        let state = Arc::clone(&self.state).try_lock_owned().ok()?;
        state.held.is_empty().then_some(state)
    }
}

impl LockState {
    fn of(session: SessionId) -> LockState {
        LockState {
            session,
            decider: Decider::Cluster,
            held: Locks::default(),
        }
    }
}

#[derive(Debug, Default)]
pub struct LockTable {
    files: Mutex<HashMap<InodeNumber, Arc<LockedFile>>>,
    /// The handles through which locks were taken, with the session that has them.
    handles: Mutex<HashMap<Handle, (InodeNumber, SessionId)>>,
}

impl LockTable {
    pub fn find(&self, inode: InodeNumber) -> Option<Arc<LockedFile>> {
        self.files.lock().get(&inode).cloned()
    }

    /// Returns the entry of a file, creating it if needed. If the table is full, also returns the unused delegations, which the
    /// caller must give back to the cluster.
    pub fn file(
        &self,
        inode: InodeNumber,
    ) -> (Arc<LockedFile>, Vec<(InodeNumber, OwnedMutexGuard<LockState>)>) {
        let mut files = self.files.lock();
        let mut unused = Vec::new();
        if files.len() >= FILES_MAX && !files.contains_key(&inode) {
            files.retain(|_, file| {
                // The table has the only reference, and no other can be created while it is locked.
                let idle = match Arc::strong_count(file) {
                    1 => file.idle(),
                    _ => None,
                };
                match idle {
                    Some(state) if state.decider != Decider::Cluster => {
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

    /// Records that a lock was taken through a handle.
    pub fn taken(&self, handle: Handle, inode: InodeNumber, session: SessionId) {
        self.handles.lock().insert(handle, (inode, session));
    }

    /// Records that no application of `session` has a lock on the file any more.
    pub fn released(&self, inode: InodeNumber, session: SessionId) {
        self.handles.lock().retain(|_, held| *held != (inode, session));
    }

    pub fn closed(&self, handle: Handle) {
        self.handles.lock().remove(&handle);
    }

    /// Whether a lock that was taken through the handle ended with its session: another mount may have taken it.
    pub fn has_lost(&self, handle: Handle, session: impl FnOnce() -> SessionId) -> bool {
        let handles = self.handles.lock();
        // Usually there are no locks, which makes this check free.
        !handles.is_empty()
            && handles
                .get(&handle)
                .is_some_and(|(_, taken_in)| *taken_in != session())
    }

    /// Whether an application on this mount may have a lock on the file.
    pub fn is_locked(&self, inode: InodeNumber) -> bool {
        self.handles.lock().values().any(|(locked, _)| *locked == inode)
    }

    /// Fails with [`FsError::Io`] if a lock on the file was lost, because another mount may have changed the file since.
    pub fn check_fence<Put>(
        &self,
        node: &SharedInode<Put>,
        session: impl Fn() -> SessionId,
    ) -> Result<(), FsError> {
        let locked_in = node.state.lock().locked_in;
        if locked_in.is_some_and(|locked_in| locked_in != session()) || self.has_lost_on(node.inode, session)
        {
            return Err(FsError::Io);
        }
        Ok(())
    }

    /// Like [`LockTable::has_lost`], for any handle of the file.
    fn has_lost_on(&self, inode: InodeNumber, session: impl FnOnce() -> SessionId) -> bool {
        let handles = self.handles.lock();
        if handles.is_empty() {
            return false;
        }
        let session = session();
        let mut locked = handles.values();
        locked.any(|(locked, taken_in)| *locked == inode && *taken_in != session)
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::lock::{Lock, LockMode, LockOwner, LockRange};

    use super::*;

    const SESSION: SessionId = SessionId(1);

    #[tokio::test]
    async fn files_are_bounded_and_those_with_locks_stay() {
        let table = LockTable::default();
        for number in 0..FILES_MAX as u64 {
            let (file, unused) = table.file(InodeNumber(number));
            assert!(unused.is_empty());
            let mut state = file.state_in(SESSION).await;
            if number < 3 {
                state.decider = Decider::Mount;
            }
            if number == 0 {
                state.held.take(Lock {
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
        let (inode, next) = (InodeNumber(5), SessionId(2));
        table.taken(1, inode, SESSION);
        assert!(!table.has_lost(1, || SESSION) && !table.has_lost_on(inode, || SESSION));
        assert!(table.has_lost(1, || next) && table.has_lost_on(inode, || next));
        assert!(!table.has_lost(2, || next), "it took none");
        table.released(inode, next);
        assert!(table.has_lost(1, || next), "until it is closed");
        table.closed(1);
        assert!(!table.has_lost_on(inode, || next));
    }
}
