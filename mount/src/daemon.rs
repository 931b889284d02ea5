//! Moves the mount process into the background, and reports the result of its startup to the parent.
//!
//! [`into_background`] forks before any other thread exists. The parent keeps the terminal and waits on a
//! pipe for the final report, so `mount` returns success only when the directory is usable. Until the mount
//! is ready, the child receives SIGTERM if its parent dies, so `^C` ends both.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::{FromRawFd, IntoRawFd, RawFd};

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, dup2_stderr, dup2_stdin, dup2_stdout};

/// The process in which `into_background` returned.
#[derive(Debug)]
pub enum Side {
    /// The process that the user started.
    Parent(Waiting),
    /// The process that stays in the background.
    Child(Readiness),
}

/// Why the mount failed.
#[derive(Debug)]
pub struct Failure {
    /// The exit code of the command.
    pub exit_code: u8,
    /// The error message for the user.
    pub message: String,
}

/// The parent's end of the pipe.
#[derive(Debug)]
pub struct Waiting {
    child: Pid,
    pipe: io::PipeReader,
}

/// The child's end of the pipe.
#[derive(Debug)]
pub struct Readiness {
    pipe: Option<File>,
}

/// The descriptor on which the child reports. All higher descriptors are closed.
const REPORT_FD: RawFd = 3;

/// The first byte of a report. `WAITING` is followed by a NUL-terminated reason. Any value other than these
/// two is the exit code of a [`Failure`], followed by the message.
const READY: u8 = 0;
const WAITING: u8 = u8::MAX;

/// The exit code of a mount that failed, as defined by mount(8).
const EXIT_MOUNT_FAILED: u8 = 32;

/// Forks. The child leaves the terminal and the working directory, and closes every descriptor it inherited.
/// Its standard streams go to `/dev/null`, except that standard error goes to `log` if one is given.
///
/// # Errors
/// If the kernel cannot create a process.
///
/// # Panics
/// If other threads are running: locks that they hold would stay locked in the child forever.
pub fn into_background(log: Option<File>) -> io::Result<Side> {
    let (read, write) = io::pipe()?;
    let parent = Pid::this();
    match fork()? {
        ForkResult::Parent { child } => Ok(Side::Parent(Waiting { child, pipe: read })),
        ForkResult::Child => {
            drop(read);
            let pipe = leave_everything(parent, write, log)?;
            Ok(Side::Child(Readiness { pipe: Some(pipe) }))
        }
    }
}

/// Forks, and panics if other threads are running.
pub(crate) fn fork() -> io::Result<ForkResult> {
    let threads = std::fs::read_dir("/proc/self/task")?.count();
    assert_eq!(threads, 1, "forking is only sound before any other thread exists");
    // SAFETY: there is only this thread, so the child may continue as usual.
    Ok(unsafe { nix::unistd::fork() }?)
}

fn leave_everything(parent: Pid, pipe: io::PipeWriter, log: Option<File>) -> io::Result<File> {
    let _ = set_pdeathsig(Signal::SIGTERM);
    if nix::unistd::getppid() != parent {
        // The parent died before the parent-death signal was set up.
        return Err(io::Error::other("the mount command was terminated"));
    }
    nix::unistd::setsid()?;
    // This process must not keep a directory busy.
    nix::unistd::chdir("/")?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    dup2_stdin(&null)?;
    dup2_stdout(&null)?;
    dup2_stderr(log.as_ref().unwrap_or(&null))?;
    drop((null, log));
    // Descriptors that the shell left open (locks, pipes that another process reads to their end) must not
    // live as long as the mount.
    let old = pipe.into_raw_fd();
    // SAFETY: nothing in this process owns a descriptor above the standard streams any more: `null` and `log`
    // are closed, `pipe` was given up by `into_raw_fd`, and a program that has just started has opened no
    // others.
    unsafe {
        if old != REPORT_FD && libc::dup2(old, REPORT_FD) < 0 {
            return Err(io::Error::last_os_error());
        }
        libc::close_range((REPORT_FD + 1) as u32, u32::MAX, 0);
        Ok(File::from_raw_fd(REPORT_FD))
    }
}

impl Waiting {
    /// Waits until the child sends its final report or exits; `None` means that the mount is ready. Calls
    /// `tell` with the reason of each [`Readiness::waiting`].
    pub fn wait(self, tell: impl Fn(&str)) -> io::Result<Option<Failure>> {
        let mut pipe = BufReader::new(self.pipe);
        let mut bytes = Vec::new();
        loop {
            match pipe.fill_buf()?.first() {
                Some(&READY) => return Ok(None),
                Some(&WAITING) => {
                    pipe.read_until(0, &mut bytes)?;
                    tell(String::from_utf8_lossy(&bytes[1..]).trim_end_matches('\0'));
                    bytes.clear();
                }
                _ => break,
            }
        }
        pipe.read_to_end(&mut bytes)?;
        // The child has reported everything, or has already ended.
        let end = waitpid(self.child, None);
        Ok(Some(match bytes.split_first() {
            Some((&exit_code, message)) => Failure {
                exit_code,
                message: String::from_utf8_lossy(message).into_owned(),
            },
            None => Failure {
                exit_code: EXIT_MOUNT_FAILED,
                message: match end {
                    Ok(WaitStatus::Signaled(_, signal, _)) => {
                        format!("the mount process was killed by {signal}")
                    }
                    Ok(status) => format!("the mount process ended before it was ready ({status:?})"),
                    Err(error) => format!("the mount process ended before it was ready ({error})"),
                },
            },
        }))
    }
}

impl Readiness {
    /// Creates a reporter that discards its reports, for a process that stays in the foreground.
    pub fn unobserved() -> Readiness {
        Readiness { pipe: None }
    }

    /// Reports that the cluster has not responded yet, with the response or connection error of each node.
    pub fn waiting(&self, reason: &str) {
        self.send(WAITING, &(reason.replace('\0', " ") + "\0"));
    }

    /// Reports that the mount is ready. Later reports are ignored.
    pub fn ready(&mut self) {
        if self.pipe.is_some() {
            let _ = set_pdeathsig(None);
        }
        self.send(READY, "");
        self.pipe = None;
    }

    /// Reports that the mount has failed.
    pub fn failed(self, exit_code: u8, message: &str) {
        self.send(exit_code.clamp(READY + 1, WAITING - 1), message);
    }

    /// Sends a report to the parent, if the parent still exists.
    fn send(&self, kind: u8, text: &str) {
        if let Some(mut pipe) = self.pipe.as_ref() {
            let _ = pipe.write_all(&[&[kind], text.as_bytes()].concat());
        }
    }
}
