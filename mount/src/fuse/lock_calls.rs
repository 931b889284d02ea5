//! Locks: the requests of fcntl(2) and flock(2) in the terms of the filesystem.
//!
//! The kernel sends both alike, with a flag that fuser does not pass on. But the caller waits in its system call, which can
//! be seen.

use std::time::{Duration, Instant};

use fuser::{Errno, FileHandle, LockOwner as KernelOwner, ReplyEmpty, ReplyLock, Request};
use quorumfs_fs::{Cluster, WantedLock};
use quorumfs_proto::FsError;
use quorumfs_proto::lock::{Lock, LockMode, LockOwner, LockRange};

use super::adapter::{FuseAdapter, Refuse};
use super::replies::answer_ok;
use super::system_call::{self, SystemCall};
use crate::statistics::Verb;

/// The end of a lock up to the end of the file (`OFFSET_MAX` of the kernel).
const FILE_END: u64 = i64::MAX as u64;

/// Time for a caller to begin to wait: it is answered sooner only on a busy machine.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const CALL_PAUSE: Duration = Duration::from_millis(1);
/// Attempts without a pause.
const QUICK_READS_MAX: u32 = 10;

/// The number of flock(2) for 32-bit programs on x86-64. For others it is of a call that locks no file.
#[cfg(target_arch = "x86_64")]
const OTHER_FLOCK: Option<i64> = Some(143);
#[cfg(not(target_arch = "x86_64"))]
const OTHER_FLOCK: Option<i64> = None;

/// The system call that locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockCall {
    /// flock(2).
    Flock,
    /// fcntl(2) with `F_OFD_SETLK` and the like.
    OpenFile,
    /// fcntl(2) with `F_SETLK` and the like.
    Process,
}

impl LockCall {
    fn of(call: &SystemCall) -> LockCall {
        let open_file =
            [libc::F_OFD_GETLK, libc::F_OFD_SETLK, libc::F_OFD_SETLKW].map(|command| command as u64);
        let command = call.arguments.get(1);
        if call.number == libc::SYS_flock || Some(call.number) == OTHER_FLOCK {
            LockCall::Flock
        } else if command.is_some_and(|command| open_file.contains(command)) {
            LockCall::OpenFile
        } else {
            LockCall::Process
        }
    }
}

/// The arguments of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct LockArguments {
    pub(super) handle: FileHandle,
    pub(super) owner: KernelOwner,
    /// The first and the last byte.
    pub(super) range: (u64, u64),
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub(super) kind: i32,
    pub(super) process: u32,
}

impl LockArguments {
    fn range(&self) -> Result<LockRange, FsError> {
        let (first, last) = self.range;
        let last = if last >= FILE_END { u64::MAX } else { last };
        LockRange::new(first, last).ok_or(FsError::InvalidArgument)
    }

    /// Returns the lock that `owner` wants; `None` if it gives one up.
    fn wanted(&self, owner: LockOwner) -> Result<Option<WantedLock>, FsError> {
        let mode = match self.kind {
            libc::F_RDLCK => LockMode::Shared,
            libc::F_WRLCK => LockMode::Exclusive,
            libc::F_UNLCK => return Ok(None),
            _ => return Err(FsError::InvalidArgument),
        };
        Ok(Some(WantedLock {
            owner,
            range: self.range()?,
            mode,
            process: self.process,
        }))
    }

    /// Returns the owner, for a request of the waiting `thread`.
    async fn owner(&self, thread: u32) -> LockOwner {
        match lock_call(thread).await {
            // The file of a handle is opened once, so the handle stands for it.
            LockCall::Flock => LockOwner::Flock(self.handle.0),
            LockCall::OpenFile => LockOwner::OpenFile(self.handle.0),
            LockCall::Process => process(self.owner),
        }
    }
}

/// Returns the owner of the locks of a process.
fn process(owner: KernelOwner) -> LockOwner {
    LockOwner::Process(owner.0)
}

impl<C: Cluster> FuseAdapter<C> {
    pub(super) fn set_lock(&self, request: &Request, lock: LockArguments, waits: bool, reply: ReplyEmpty) {
        let thread = request.pid();
        self.serve(
            (Verb::SetLock, thread, reply),
            move |fs| async move {
                let owner = lock.owner(thread).await;
                match lock.wanted(owner)? {
                    Some(wanted) => fs.lock(lock.handle.0, wanted, waits).await,
                    None => fs.unlock(lock.handle.0, owner, lock.range()?).await,
                }
            },
            answer_ok,
        );
    }

    /// Serves a close of a descriptor: a process loses its locks when it closes any of the file.
    pub(super) fn close_descriptor(
        &self,
        request: &Request,
        handle: FileHandle,
        owner: KernelOwner,
        reply: ReplyEmpty,
    ) {
        self.serve(
            (Verb::Flush, request.pid(), reply),
            move |fs| async move {
                let flushed = fs.flush(handle.0).await;
                let unlocked = fs.unlock(handle.0, process(owner), LockRange::WHOLE).await;
                flushed.and(unlocked)
            },
            answer_ok,
        );
    }

    pub(super) fn get_lock(&self, request: &Request, lock: LockArguments, reply: ReplyLock) {
        let thread = request.pid();
        let (session, asked) = (self.session(), lock.range);
        self.serve(
            (Verb::GetLock, thread, reply),
            move |fs| async move {
                let wanted = lock.wanted(lock.owner(thread).await)?;
                let wanted = wanted.ok_or(FsError::InvalidArgument)?;
                fs.find_lock(lock.handle.0, wanted).await
            },
            move |reply, found: Option<Lock>| match found {
                Some(found) => {
                    let kind = match found.mode {
                        LockMode::Shared => libc::F_RDLCK,
                        LockMode::Exclusive => libc::F_WRLCK,
                    };
                    // Processes of other machines have no number here.
                    let process = if found.session == session {
                        found.process
                    } else {
                        0
                    };
                    let (first, last) = (found.range.first(), found.range.last().min(FILE_END));
                    reply.locked(first, last, kind, process);
                }
                None => reply.locked(asked.0, asked.1, libc::F_UNLCK, 0),
            },
        );
    }
}

impl Refuse for ReplyLock {
    fn refuse(self, errno: Errno) {
        self.error(errno);
    }
}

/// Returns the call in which `thread` waits. If that cannot be seen, it is the most frequent one.
async fn lock_call(thread: u32) -> LockCall {
    let began = Instant::now();
    let mut reads = 0;
    loop {
        // Read in place: it waits for nothing that waits for an answer.
        match system_call::of_thread(thread) {
            Ok(Some(call)) => return LockCall::of(&call),
            // It has sent its request, and is about to wait: mostly it needs only this core for that.
            Ok(None) if reads < QUICK_READS_MAX => std::thread::yield_now(),
            Ok(None) if began.elapsed() < CALL_TIMEOUT => tokio::time::sleep(CALL_PAUSE).await,
            _ => return LockCall::Process,
        }
        reads += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_told_apart() {
        let call = |number, command| {
            LockCall::of(&SystemCall {
                number,
                arguments: vec![3, command as u64, 0x7ffe],
            })
        };
        assert_eq!(call(libc::SYS_flock, libc::LOCK_EX), LockCall::Flock);
        assert_eq!(call(libc::SYS_fcntl, libc::F_SETLK), LockCall::Process);
        assert_eq!(call(libc::SYS_fcntl, libc::F_OFD_SETLKW), LockCall::OpenFile);
        assert_eq!(call(-1, 0), LockCall::Process);
    }
}
