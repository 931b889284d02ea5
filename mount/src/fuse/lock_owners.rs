//! Determines whether an fcntl(2) lock belongs to a process or to an open file description (an OFD lock).
//!
//! FUSE sends both kinds as the same request, but they differ in when they are released and in deadlock
//! detection. The caller is blocked in its system call, so the command is read from `/proc`. That fails if
//! the caller is in another PID namespace or this process may not trace it. The lock then counts as a process
//! lock.
//!
//! Process locks are tracked here until their owner closes the file, and otherwise released with their
//! handle. The kernel reports no close for an open file description, nor for a process whose mapped pages it
//! has failed to write back.

use std::collections::BTreeMap;
use std::time::Duration;

use fuser::INodeNo;
use parking_lot::Mutex;
use quorumfs_fs::Handle;
use quorumfs_proto::lock::LockOwner;
use quorumfs_runtime::Retry;

use super::system_call::{self, SystemCall};

/// Maximum time to wait for a caller to block after it has sent its request. This takes long only on a busy
/// machine.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Number of polls that only yield the CPU, which is usually all that the caller needs in order to block.
const QUICK_POLLS: u32 = 10;

/// The kernel's lock owners that have yet to close the handle that they used, with its file.
#[derive(Default)]
pub(super) struct LockOwners(Mutex<BTreeMap<(Handle, u64), INodeNo>>);

impl LockOwners {
    /// Returns the owner of the lock that `thread` is requesting through `handle`.
    pub(super) async fn identify(
        &self,
        thread: u32,
        inode: INodeNo,
        handle: Handle,
        owner: u64,
    ) -> LockOwner {
        if blocked_call(thread).await.is_some_and(|call| is_ofd_lock(&call)) {
            return LockOwner::OpenFile(handle);
        }
        self.0.lock().insert((handle, owner), inode);
        LockOwner::Process(owner)
    }

    /// Records that a process has closed a descriptor of `handle`.
    pub(super) fn closed(&self, handle: Handle, owner: u64) {
        self.0.lock().remove(&(handle, owner));
    }

    /// Returns the owners whose locks must be released together with `handle`.
    pub(super) fn released(&self, handle: Handle) -> Vec<LockOwner> {
        let mut open = self.0.lock();
        let mut owners = Vec::from_iter(open.extract_if((handle, 0)..=(handle, u64::MAX), |_, _| true));
        // A process may have opened and locked the file again by now.
        owners.retain(|((_, owner), inode)| {
            !open
                .iter()
                .any(|((_, other), file)| (other, file) == (owner, inode))
        });
        Vec::from_iter(
            owners
                .into_iter()
                .map(|((_, owner), _)| LockOwner::Process(owner)),
        )
    }
}

fn is_ofd_lock(call: &SystemCall) -> bool {
    let command = call.arguments.get(1).map(|command| *command as i32);
    matches!(
        command,
        Some(libc::F_OFD_GETLK | libc::F_OFD_SETLK | libc::F_OFD_SETLKW)
    )
}

async fn blocked_call(thread: u32) -> Option<SystemCall> {
    let retry = Retry::every(POLL_INTERVAL).within(BLOCK_TIMEOUT);
    let mut polls = 0;
    loop {
        // This read is safe on a serving thread, because it never depends on a reply from this mount.
        match system_call::of_thread(thread).ok()? {
            None if polls < QUICK_POLLS => std::thread::yield_now(),
            None if retry.again().await => {}
            call => return call,
        }
        polls += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_told_apart() {
        let is_ofd = |number, command| {
            is_ofd_lock(&SystemCall {
                number,
                arguments: vec![3, command as u64, 0x7ffe],
            })
        };
        assert!(!is_ofd(libc::SYS_fcntl, libc::F_SETLK));
        assert!(is_ofd(libc::SYS_fcntl, libc::F_OFD_SETLKW));
        assert!(!is_ofd(-1, 0));
    }

    #[tokio::test]
    async fn an_invisible_owner_that_never_closes_is_released_with_its_handle() {
        let owners = LockOwners::default();
        for (handle, owner) in [(1, 10), (1, 11), (1, 12), (2, 12)] {
            owners.identify(0, INodeNo(5), handle, owner).await;
        }
        owners.closed(1, 10);
        assert_eq!(owners.released(1), [LockOwner::Process(11)]);
        assert_eq!(owners.released(1), []);
    }
}
