//! A watchdog process that aborts the FUSE connection when the mount process is killed, and can then take its
//! place.
//!
//! The kernel ends a connection when the last descriptor of its device is closed, but a killed process may
//! never get that far. Its thread that invalidates pages can be waiting for an application that holds a page
//! lock, while that application waits for a reply that will never come. Neither can be killed, and every
//! other access to the mount hangs too. The guard holds no reference to the mount. It aborts the connection,
//! so that applications get an error instead.
//!
//! The guard is forked before any thread exists, so it has the options and credentials of the mount, and
//! needs no file to start again.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::Mode;
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, Pid};
use quorumfs_fs::AtRisk;

use crate::{daemon, detached_mount};

/// The usual mount point of `fusectl`, which lists the FUSE connections.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// The name that `ps -o comm` shows. At most 15 bytes.
const PROCESS_NAME: &CStr = c"quorumfs-guard";

/// The signal that the guard receives when the main thread of the mount process exits.
const DEATH: Signal = Signal::SIGUSR1;

/// The memory that both processes share. It starts as zeros.
#[derive(Debug)]
struct Shared {
    at_risk: AtRisk,
    /// Set from when the mount is reported as ready until it begins to stop. An exit during that time is a
    /// crash.
    is_in_service: AtomicBool,
}

/// The process in which [`Guard::fork`] returned.
#[derive(Debug)]
pub enum Role {
    /// The calling process.
    Mount(Guard),
    /// The new process.
    Guard(Watch),
}

/// A handle to the watchdog process.
#[derive(Debug)]
pub struct Guard {
    process: Pid,
    socket: UnixStream,
    shared: &'static Shared,
}

/// The guard's view of the mount process.
#[derive(Debug)]
pub struct Watch {
    parent: Pid,
    socket: UnixStream,
    shared: &'static Shared,
}

/// The remains of a mount process that has ended unexpectedly.
#[derive(Debug)]
pub struct Crash {
    /// The minor device number of the dead mount.
    pub(crate) connection: u32,
    /// Descriptions of what applications may have lost.
    pub(crate) lost: Vec<&'static str>,
}

impl Guard {
    /// Starts the guard. No other thread may be running.
    pub fn fork() -> io::Result<Role> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let kind = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
        // SAFETY: a new mapping affects no existing memory.
        let memory = unsafe { libc::mmap(ptr::null_mut(), size_of::<Shared>(), access, kind, -1, 0) };
        if memory == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the mapping is aligned and never removed, and `Shared` consists of atomics, for which zero
        // is valid.
        let shared = unsafe { &*memory.cast::<Shared>() };
        let parent = Pid::this();
        let (ours, theirs) = UnixStream::pair()?;
        Ok(match daemon::fork()? {
            ForkResult::Parent { child } => Role::Mount(Guard {
                process: child,
                socket: ours,
                shared,
            }),
            ForkResult::Child => Role::Guard(Watch {
                parent,
                socket: theirs,
                shared,
            }),
        })
    }

    /// Has the guard abort `connection`, the minor device number of the mount, if this process exits before
    /// [`Guard::end`].
    pub(crate) fn watch(&self, connection: u32) -> io::Result<()> {
        (&self.socket).write_all(&connection.to_ne_bytes())?;
        (&self.socket).read_exact(&mut [0])
    }

    pub(crate) fn at_risk(&self) -> &'static AtRisk {
        &self.shared.at_risk
    }

    /// From now on, an exit of this process is a crash.
    pub(crate) fn begin_service(&self) {
        self.shared.is_in_service.store(true, SeqCst);
    }

    /// From now on, the mount is not restarted.
    pub(crate) fn end_service(&self) {
        self.shared.is_in_service.store(false, SeqCst);
    }

    /// Stops the guard. Call this after the last commit, or if the mount was never served.
    pub(crate) fn end(self) {
        // The guard has not been reaped, so its process id cannot have been reused.
        let _ = nix::sys::signal::kill(self.process, Signal::SIGKILL);
        let _ = waitpid(self.process, None);
    }
}

impl Watch {
    /// Waits until the mount process has ended, and aborts its connection. Returns `None` unless it has
    /// crashed. Signals from a terminal or service manager take effect only afterwards.
    pub fn wait(mut self) -> io::Result<Option<Crash>> {
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        let name = prctl::get_name()?;
        prctl::set_name(PROCESS_NAME)?;
        prctl::set_pdeathsig(DEATH)?;
        // The guard must not keep a directory busy.
        nix::unistd::chdir("/")?;
        let mut connection = [0; 4];
        if self.socket.read_exact(&mut connection).is_err() {
            return Ok(None);
        }
        let connection = u32::from_ne_bytes(connection);
        // Open the file now, which binds it to this connection. The kernel reuses connection numbers, so
        // opening it later could abort a different mount.
        let abort = open_control(&format!("{connection}/abort"));
        // The parent may have died before the signal was set up.
        if (&self.socket).write_all(&[0]).is_ok() && Pid::parent() == self.parent {
            self.wait_for_death()?;
        }
        // The connection may have ended already.
        let _ = abort.and_then(|mut abort| abort.write_all(b"1"));
        // The kernel repeats `DEATH` for each thread of the parent.
        prctl::set_pdeathsig(None)?;
        (mask | DEATH).thread_set_mask()?;
        // The socket closes when the last thread has exited. Only then is the shared memory final.
        let _ = io::copy(&mut self.socket, &mut io::sink());
        prctl::set_name(&name)?;
        let lost = self.shared.at_risk.describe();
        Ok(self
            .shared
            .is_in_service
            .load(SeqCst)
            .then_some(Crash { connection, lost }))
    }

    fn wait_for_death(&self) -> io::Result<()> {
        let death = SignalFd::with_flags(
            &SigSet::from(DEATH),
            SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC,
        )?;
        // The mount process sends nothing more, so the socket becomes readable only when it is closed.
        let mut polled =
            [self.socket.as_fd(), death.as_fd()].map(|source| PollFd::new(source, PollFlags::POLLIN));
        while let Err(error) = poll(&mut polled, PollTimeout::NONE) {
            if error != Errno::EINTR {
                return Err(error.into());
            }
        }
        Ok(death.read_signal().map(drop)?)
    }
}

/// Opens `file` below [`CONNECTIONS`] for writing.
fn open_control(file: &str) -> io::Result<File> {
    File::options()
        .write(true)
        .open(format!("{CONNECTIONS}/{file}"))
        .or_else(|_| {
            // Containers often do not mount `fusectl`.
            let own = detached_mount::mount(c"fusectl", &[])?;
            Ok(openat(own, file, OFlag::O_WRONLY, Mode::empty())?.into())
        })
}
