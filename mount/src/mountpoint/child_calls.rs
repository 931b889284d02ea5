//! System calls that may block unkillably on a mount, and therefore run in a child process.

use std::ffi::CString;
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::MntFlags;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid};
use quorumfs_runtime::Retry;

/// Maximum time to wait for a liveness probe. A dead mount fails immediately, so a mount that takes longer is
/// alive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

const PROBE_POLL: Duration = Duration::from_millis(5);

/// Calls umount2(2) in a child process. A thread that waits for a reply from its own process cannot be killed
/// while `/dev/fuse` is open, and the thread itself keeps the device open, so the process could never exit.
pub(super) fn unmount_in_child(path: &Path, flags: MntFlags) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: umount2 is a plain system call and touches no memory but `path`.
    let child = unsafe { call_in_child(|| libc::umount2(path.as_ptr(), flags.bits())) }?;
    loop {
        match waitpid(child, None) {
            Err(Errno::EINTR) => {}
            status => return outcome_of(status?),
        }
    }
}

/// Makes a system call in a separate process, whose exit code is 0 or the error number.
///
/// # Safety
/// Other threads are running, so `call` may only do what is safe in a signal handler.
unsafe fn call_in_child(call: impl FnOnce() -> libc::c_int) -> io::Result<Pid> {
    // SAFETY: close_range and _exit are plain system calls, and the caller guarantees that `call` is safe.
    match unsafe { nix::unistd::fork() }? {
        ForkResult::Child => unsafe {
            libc::close_range(0, u32::MAX, 0);
            match call() {
                0 => libc::_exit(0),
                // The error numbers of umount2 and statfs are far below 256.
                _ => libc::_exit(*libc::__errno_location()),
            }
        },
        ForkResult::Parent { child } => Ok(child),
    }
}

/// Converts the exit status of a child that [`call_in_child`] started.
fn outcome_of(status: WaitStatus) -> io::Result<()> {
    match status {
        WaitStatus::Exited(_, 0) => Ok(()),
        WaitStatus::Exited(_, errno) => Err(io::Error::from_raw_os_error(errno)),
        other => Err(io::Error::other(format!(
            "a helper process ended unexpectedly ({other:?})"
        ))),
    }
}

/// Whether the mount on `path` has lost its process. The probe is statfs(2), which is never cached. A timeout
/// means that the process exists, but is stopped or waiting for its cluster. The probe runs in a child,
/// because it may block unkillably.
pub(super) fn is_abandoned(path: &Path) -> io::Result<bool> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut answer = MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: statfs is a plain system call and touches no memory but `path` and `answer`.
    let child = unsafe { call_in_child(|| libc::statfs(path.as_ptr(), answer.as_mut_ptr())) }?;
    let retry = Retry::every(PROBE_POLL).within(PROBE_TIMEOUT);
    loop {
        match waitpid(child, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) if retry.again_blocking() => {}
            Ok(WaitStatus::StillAlive) => {
                // The child may not exit until the mount process replies or dies, so do not wait for it.
                nix::sys::signal::kill(child, Signal::SIGKILL)?;
                return Ok(false);
            }
            Err(Errno::EINTR) => {}
            status => return Ok(outcome_of(status?).is_err_and(|error| is_dead(&error))),
        }
    }
}

/// Whether the error means that the process of the mount is gone, or its connection was aborted.
pub(super) fn is_dead(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED))
}
