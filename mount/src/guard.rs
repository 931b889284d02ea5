//! A watchdog process that aborts the FUSE connection when the mount process is killed.
//!
//! The kernel ends a connection when the last descriptor of its device is closed, but a killed process may never get that far.
//! Its thread that invalidates pages can be waiting for an application that holds a page lock, while that application waits for a
//! reply that will never come. Neither can be killed, and every other access to the mount hangs too. The guard holds no reference
//! to the mount. It aborts the connection, so that applications get an error instead.

use std::ffi::{CStr, CString};
use std::io;
use std::mem::MaybeUninit;
use std::ptr;

use nix::sys::signal::Signal;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use crate::mountpoint::call_in_child;

/// The usual mount point of `fusectl`, which lists the FUSE connections.
const CONNECTIONS: &CStr = c"/sys/fs/fuse/connections";

/// The name that `ps -o comm` shows. At most 15 bytes.
const PROCESS_NAME: &CStr = c"quorumfs-guard";

/// The signal that the guard receives when the main thread of the mount process exits.
const DEATH: libc::c_int = libc::SIGUSR1;

/// A handle to the watchdog process.
#[derive(Debug)]
pub struct Guard {
    process: Pid,
}

impl Guard {
    /// Starts a guard for `connection`, the minor device number of the mount. The guard aborts the connection if this process
    /// exits before [`Guard::end`]. Must be called on the main thread, because the kernel reports the exit of the calling thread.
    pub fn start(connection: u32) -> io::Result<Guard> {
        let this = Pid::this();
        if nix::unistd::gettid() != this {
            return Err(io::Error::other("the guard must start on the main thread"));
        }
        let file = CString::new(format!("{connection}/abort"))?;
        // SAFETY: these are plain system calls, which touch no memory but their own and `file`.
        let process = unsafe {
            call_in_child(|| {
                // Open the file now, which binds it to this connection. The kernel reuses connection numbers, so opening it later
                // could abort a different mount.
                let abort = open_control(&file);
                wait_for_death(this);
                libc::write(abort, c"1".as_ptr().cast(), 1);
                0
            })
        }?;
        Ok(Guard { process })
    }

    /// Stops the guard. Call this after the kernel has released the mount.
    pub fn end(self) {
        // The guard has not been reaped, so its process id cannot have been reused.
        let _ = nix::sys::signal::kill(self.process, Signal::SIGKILL);
        let _ = waitpid(self.process, None);
    }
}

/// Waits until the main thread of `parent` exits. Blocks all other signals, such as those from a terminal or service manager.
fn wait_for_death(parent: Pid) {
    let mut signals = MaybeUninit::<libc::sigset_t>::uninit();
    let mut signal = 0;
    // SAFETY: these calls touch no memory but the two variables, and sigfillset and sigemptyset initialize the first.
    unsafe {
        libc::sigfillset(signals.as_mut_ptr());
        libc::sigprocmask(libc::SIG_SETMASK, signals.as_ptr(), ptr::null_mut());
        // The guard must not keep a directory busy.
        libc::chdir(c"/".as_ptr());
        libc::prctl(libc::PR_SET_NAME, PROCESS_NAME.as_ptr());
        libc::prctl(libc::PR_SET_PDEATHSIG, DEATH);
        if libc::getppid() != parent.as_raw() {
            // The parent died before the signal was set up.
            return;
        }
        libc::sigemptyset(signals.as_mut_ptr());
        libc::sigaddset(signals.as_mut_ptr(), DEATH);
        libc::sigwait(signals.as_ptr(), &raw mut signal);
    }
}

/// Opens `file` below [`CONNECTIONS`] for writing. Returns -1 if that is not possible.
fn open_control(file: &CStr) -> libc::c_int {
    /// The command of fsconfig(2) that makes the filesystem.
    const FSCONFIG_CMD_CREATE: libc::c_uint = 6;
    // SAFETY: these calls touch no memory but the strings that they are given.
    unsafe {
        let shown = libc::open(CONNECTIONS.as_ptr(), libc::O_PATH);
        let opened = libc::openat(shown, file.as_ptr(), libc::O_WRONLY);
        if opened >= 0 {
            return opened;
        }
        // Containers often do not mount `fusectl`. A detached mount of it is invisible to other processes.
        let context = libc::syscall(libc::SYS_fsopen, c"fusectl".as_ptr(), 0);
        let nothing = ptr::null::<u8>();
        libc::syscall(
            libc::SYS_fsconfig,
            context,
            FSCONFIG_CMD_CREATE,
            nothing,
            nothing,
            0,
        );
        let own = libc::syscall(libc::SYS_fsmount, context, 0, 0);
        libc::openat(own as libc::c_int, file.as_ptr(), libc::O_WRONLY)
    }
}
