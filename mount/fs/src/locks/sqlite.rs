//! Keeps an SQLite database in WAL mode on one mount at a time, its *host*.
//!
//! Connections share an index by mapping the file `NAME-shm`. Mappings are not coherent across mounts, so a
//! second mount would corrupt the database. FUSE does not report mappings, but every connection locks byte
//! 128 of the index while it uses it (<https://sqlite.org/walformat.html>). This is the only place where the
//! mount recognizes a program.
//!
//! Invariants:
//! - While an application holds that byte, its mount holds the *host lock*: an ordinary lock beyond the
//!   offsets that fcntl(2) can name.
//! - The next host sees all data of a host that has left, and rebuilds the index.

use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use quorumfs_proto::lock::{Lock, LockMode, LockOwner, LockRange};
use quorumfs_proto::{FsError, InodeNumber, Name, Query};

use super::{FileLocks, NO_HANDLE, WantedLock};
use crate::handles::Handle;
use crate::mount::lock_table::{LockManager, LockState, LockedFile};

const INDEX_SUFFIX: &[u8] = b"-shm";
/// The byte of the index that each connection locks.
const IN_USE: LockRange = LockRange::byte(128);
/// The byte of the database that a connection locks briefly before it reads.
const PENDING: LockRange = LockRange::byte(1 << 30);
/// The byte of the host lock. Probe locks use the next one.
const HOST: LockRange = LockRange::byte(u64::MAX - 1);
const HOST_OWNER: LockOwner = LockOwner::OpenFile(NO_HANDLE);

/// Minimum time between warnings about one file. SQLite retries many times a second.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

impl FileLocks {
    /// Like [`FileLocks::lock`], but refuses SQLite's locks on a database that another mount uses in WAL
    /// mode. `place` is the file's directory and name, if known.
    #[quorumfs_macros::compiled_once]
    pub async fn lock_named(
        self: &Arc<Self>,
        handle: Handle,
        place: Option<(InodeNumber, Name)>,
        wanted: WantedLock,
        waits: bool,
    ) -> Result<(), FsError> {
        let inode = self.file_of_request(handle)?.open_inode.inode;
        let (parent, name) = match place {
            Some(place) if !inode.is_past() => place,
            _ => return self.lock(handle, wanted, waits).await,
        };
        if uses_index(&name, wanted) {
            // A new connection must not share the index with one that has lost its locks.
            self.mount.open.require_fresh_pages(inode)?;
            return Box::pin(self.lock_as_host(&self.locked_file(inode), handle, &name, wanted, waits)).await;
        }
        self.lock(handle, wanted, waits).await?;
        if (wanted.range, wanted.mode, waits) == (PENDING, LockMode::Shared, false) {
            // Safety rests on the host lock alone. But SQLite retries that for 10 s and then reports a
            // protocol error, whereas here it obeys its busy timeout and says that the database is locked.
            let file = self.locked_file(inode);
            let is_alone = self.state_of(&file).await.manager == LockManager::Mount;
            if !is_alone && Box::pin(self.has_other_host(inode, parent, &name)).await == Ok(true) {
                explain_refusal(&file, &name);
                self.unlock(handle, wanted.owner, wanted.range).await?;
                return Err(FsError::WouldBlock);
            }
        }
        Ok(())
    }

    /// Like [`FileLocks::find_lock`], but shows another mount's use of an index as exclusive. SQLite trusts
    /// an index on which it has seen a shared lock, and would go on with a stale one if that mount's session
    /// ended just then.
    #[quorumfs_macros::compiled_once]
    pub async fn find_lock_named(
        self: &Arc<Self>,
        handle: Handle,
        name: Option<Name>,
        wanted: WantedLock,
    ) -> Result<Option<Lock>, FsError> {
        let mut found = self.find_lock(handle, wanted).await?;
        if let (Some(lock), Some(name)) = (&mut found, name)
            && uses_index(&name, wanted)
            && lock.session != self.mount.cluster.session()
        {
            lock.mode = LockMode::Exclusive;
            explain_refusal(
                &self.locked_file(self.file_of_request(handle)?.open_inode.inode),
                &name,
            );
        }
        Ok(found)
    }

    /// Takes the host lock, and then `wanted`.
    async fn lock_as_host(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        handle: Handle,
        name: &Name,
        wanted: WantedLock,
        waits: bool,
    ) -> Result<(), FsError> {
        // A read-only token permits only a shared lock, which still excludes every mount that can write.
        let mode = match self.mount.cluster.scope() {
            Some(scope) if scope.is_read_only => LockMode::Shared,
            _ => LockMode::Exclusive,
        };
        let host = WantedLock {
            owner: HOST_OWNER,
            range: HOST,
            mode,
            ..wanted
        };
        file.hosting.entering.fetch_add(1, SeqCst);
        let entering = DropGuard::new((), |()| _ = file.hosting.entering.fetch_sub(1, SeqCst));
        let mut taken = self.lock(handle, host, waits).await;
        match taken {
            Ok(()) => taken = self.lock(handle, wanted, waits).await,
            Err(FsError::WouldBlock) => explain_refusal(file, name),
            Err(_) => {}
        }
        drop(entering);
        let mut state = self.state_of(file).await;
        self.finish_release(file, &mut state);
        if state.manager == LockManager::Unknown {
            self.report_locks_later(file, &mut state);
        }
        taken
    }

    /// Whether another mount has locks on both a database and its index.
    async fn has_other_host(
        &self,
        database: InodeNumber,
        parent: InodeNumber,
        name: &Name,
    ) -> Result<bool, FsError> {
        let name = Name::new([name.as_bytes(), INDEX_SUFFIX].concat())?;
        let index = self.metadata.ask(Query::lookup(parent, name)).await?.inode;
        let locks = self.metadata.ask(Query::locks(index)).await?;
        let user = locks.held.iter().find(|lock| lock.range.overlaps(&IN_USE));
        let host = locks.delegate.or(user.map(|lock| lock.session));
        let Some(host) = host.filter(|host| *host != self.mount.cluster.session()) else {
            return Ok(false);
        };
        // A delegation may outlast the use of the index.
        let locks = self.metadata.ask(Query::locks(database)).await?;
        Ok(locks.held.iter().any(|lock| lock.session == host))
    }

    /// Commits all dirty files if the host lock of `file` has been dropped. SQLite never locks its log, and
    /// closes it after the index.
    pub(super) async fn commit_for_next_host(&self, file: &LockedFile) -> Result<(), FsError> {
        if file.hosting.has_left.load(SeqCst) {
            for open_inode in self.mount.dirty.open_inodes() {
                match self.commit_for_others(open_inode.inode).await {
                    Err(error) if error.is_undecided() => return Err(error),
                    // An unrelated file that the cluster refuses must not keep the database here.
                    _ => {}
                }
            }
            file.hosting.has_left.store(false, SeqCst);
        }
        Ok(())
    }
}

/// Drops the host lock from `state` if no application needs it. The caller must report the locks if that
/// leaves the lock manager unknown.
pub(super) fn drop_unused_host_lock(file: &LockedFile, state: &mut LockState) {
    let is_unused = {
        let held = state.held();
        let is_user =
            |lock: &Lock| !matches!(lock.owner, LockOwner::Flock(_)) && lock.range.overlaps(&IN_USE);
        held.holds_in(state.session, HOST_OWNER, &HOST) && !held.iter().any(is_user)
    };
    if is_unused && file.hosting.entering.load(SeqCst) == 0 {
        state.held().release(state.session, HOST_OWNER, HOST);
        file.hosting.has_left.store(true, SeqCst);
        if state.manager == LockManager::Cluster {
            state.manager = LockManager::Unknown;
        }
    }
}

fn uses_index(name: &Name, wanted: WantedLock) -> bool {
    wanted.range == IN_USE && name.as_bytes().ends_with(INDEX_SUFFIX)
}

fn explain_refusal(file: &LockedFile, name: &Name) {
    let mut warned_at = file.hosting.warned_at.lock();
    if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
        *warned_at = Some(Instant::now());
        tracing::warn!(
            inode = %file.inode,
            ?name,
            "refused a lock, because another mount has this SQLite database open in WAL mode, which works on one mount at a time; \
             close it there, or use `PRAGMA journal_mode=DELETE`"
        );
    }
}
