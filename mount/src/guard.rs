//! Ends a mount whose process was killed, when that process cannot.
//!
//! The kernel ends a FUSE connection when the last descriptor of its device is closed. A killed process may be unable to close
//! it: its thread that declares pages invalid waits for a program that writes to one of them, and the program waits for an
//! answer that nobody will give. Neither can be killed, and whatever touches the mount hangs with them. So a second, tiny
//! process, which holds nothing of the mount, learns of the death of the first and aborts the connection: programs get an
//! error, as after any other death.
//!
//! This module does not know what is mounted, nor where.

use std::ffi::{CStr, CString};
use std::io;
use std::mem::MaybeUninit;
use std::ptr;

use nix::sys::signal::Signal;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use crate::mountpoint::call_apart;

/// Where the kernel shows its FUSE connections, if a filesystem of the type `fusectl` is mounted there.
const CONNECTIONS: &CStr = c"/sys/fs/fuse/connections";

/// The name that `ps -o comm` shows. At most 15 bytes.
const PROCESS_NAME: &CStr = c"quorumfs-guard";

/// Tells the guard that the first thread of the other process has ended.
const DEATH: libc::c_int = libc::SIGUSR1;

/// The process that waits for the death of this one.
#[derive(Debug)]
pub struct Guard {
    process: Pid,
}

impl Guard {
    /// Starts to watch over the connection with this number: the second part of its device number. It is aborted when this process ends
    /// in any way before [`Guard::end`].
    ///
    /// # Errors
    /// If no process can be made, or if another thread than the first calls this: the kernel reports the end of that thread.
    pub fn start(connection: u32) -> io::Result<Guard> {
        let this = Pid::this();
        if nix::unistd::gettid() != this {
            return Err(io::Error::other(
                "only the first thread lives as long as its process",
            ));
        }
        let file = CString::new(format!("{connection}/abort"))?;
        // SAFETY: these are plain system calls, which touch no memory but their own and `file`.
        let process = unsafe {
            call_apart(|| {
                // Opened now: the kernel gives the number to another mount when this one has ended, and a late guard would
                // abort that. The open file stays with this connection.
                let abort = open_control(&file);
                wait_for_death(this);
                libc::write(abort, c"1".as_ptr().cast(), 1);
                0
            })
        }?;
        Ok(Guard { process })
    }

    /// Ends the guard. To be called when the kernel has released the mount.
    pub fn end(self) {
        // It cannot have ended, so its number belongs to no other process.
        let _ = nix::sys::signal::kill(self.process, Signal::SIGKILL);
        let _ = waitpid(self.process, None);
    }
}

/// Returns when the first thread of `parent` has ended. Whatever a terminal or a service manager asks of both processes is left to the other.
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
            // It died before the line above.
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
        // Containers often lack that filesystem. One that is attached nowhere disturbs nobody.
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
