//! Serves the lock requests of fcntl(2) and flock(2).

use std::sync::Arc;

use fuser::{FileHandle, INodeNo, LockOwner as KernelOwner, LockType, ReplyEmpty, ReplyLock, Request};
use quorumfs_fs::WantedLock;
use quorumfs_proto::FsError;
use quorumfs_proto::lock::{Lock, LockMode, LockOwner, LockRange};

use super::adapter::FuseAdapter;
use super::lock_owners::LockOwners;
use super::replies::reply_ok;
use crate::statistics::Verb;

/// The last byte of a lock that extends to the end of the file (the kernel's `OFFSET_MAX`). Later bytes are
/// for the mount's own locks.
const FILE_END: u64 = i64::MAX as u64;

/// The arguments of a lock request.
#[derive(Clone, Copy, Debug)]
pub(super) struct LockArguments {
    handle: FileHandle,
    /// `None` for flock(2), where the handle identifies the owner.
    owner: Option<KernelOwner>,
    /// The first and the last byte.
    range: (u64, u64),
    kind: LockType,
    process: u32,
}

impl LockArguments {
    pub(super) fn new(
        handle: FileHandle,
        owner: Option<KernelOwner>,
        range: (u64, u64),
        kind: LockType,
        process: u32,
    ) -> Self {
        LockArguments {
            handle,
            owner,
            range,
            kind,
            process,
        }
    }

    fn range(&self) -> Result<LockRange, FsError> {
        let (first, last) = self.range;
        LockRange::new(first, last.min(FILE_END)).ok_or(FsError::InvalidArgument)
    }

    /// Returns the requested lock, or `None` for an unlock.
    fn wanted(&self, owner: LockOwner) -> Result<Option<WantedLock>, FsError> {
        let mode = match self.kind {
            LockType::Read => LockMode::Shared,
            LockType::Write => LockMode::Exclusive,
            LockType::Unlock => return Ok(None),
        };
        Ok(Some(WantedLock {
            owner,
            range: self.range()?,
            mode,
            process: self.process,
        }))
    }

    async fn owner(&self, owners: &LockOwners, thread: u32, inode: INodeNo) -> LockOwner {
        match self.owner {
            Some(owner) => owners.identify(thread, inode, self.handle.0, owner.0).await,
            None => LockOwner::Flock(self.handle.0),
        }
    }
}

impl FuseAdapter {
    pub(super) fn set_lock(
        &self,
        request: &Request,
        inode: INodeNo,
        lock: LockArguments,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let thread = request.pid();
        let owners = Arc::clone(&self.lock_owners);
        let place = self.place_of(inode);
        self.serve(
            (Verb::SetLock, request, inode, reply),
            move |fs| async move {
                let owner = lock.owner(&owners, thread, inode).await;
                match lock.wanted(owner)? {
                    Some(wanted) => fs.locks().lock_named(lock.handle.0, place, wanted, waits).await,
                    None => fs.locks().unlock(lock.handle.0, owner, lock.range()?).await,
                }
            },
            reply_ok,
        );
    }

    pub(super) fn get_lock(&self, request: &Request, inode: INodeNo, lock: LockArguments, reply: ReplyLock) {
        let thread = request.pid();
        let owners = Arc::clone(&self.lock_owners);
        let session = self.filesystem.cluster().session();
        let asked = lock.range;
        let name = self.place_of(inode).map(|(_, name)| name);
        self.serve(
            (Verb::GetLock, request, inode, reply),
            move |fs| async move {
                let wanted = lock.wanted(lock.owner(&owners, thread, inode).await)?;
                let wanted = wanted.ok_or(FsError::InvalidArgument)?;
                fs.locks().find_lock_named(lock.handle.0, name, wanted).await
            },
            move |reply, found: Option<Lock>| match found {
                Some(found) => {
                    let kind = match found.mode {
                        LockMode::Shared => LockType::Read,
                        LockMode::Exclusive => LockType::Write,
                    };
                    // A process id from another mount has no meaning here.
                    let process = if found.session == session {
                        found.process
                    } else {
                        0
                    };
                    let (first, last) = (found.range.first(), found.range.last().min(FILE_END));
                    reply.locked(first, last, kind, process);
                }
                None => reply.locked(asked.0, asked.1, LockType::Unlock, 0),
            },
        );
    }
}
