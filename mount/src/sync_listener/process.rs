//! The process of the sync listener. It holds each write of the dirty page until the mount has responded.
//!
//! Invariants:
//! - The page is dirty again before the mount is asked, so each sync(2) waits for a commit that begins after
//!   the call.
//! - A mount that is silent for [`SILENCE_MAX`] is not waited for until it responds again.
//! - If this process is stopped or frozen, a timer of the kernel kills it, which ends all waits for it. A
//!   timeout for FUSE requests would also end the wait for changes that have no copy yet.
//! - Closing the loop device writes the page, and so waits for this process. The thread that has it open
//!   therefore has descriptors of its own. When the process is killed, the other thread ends that wait.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, RawFd};
use std::os::unix::fs::FileExt as _;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigEvent, SigSet, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;

use super::device::{PageFile, attach_loop_device};
use super::{COMMIT, DONE, GAVE_UP, NAME, READY, SILENCE_MAX};

/// The kernel kills this process if it has not run for this time.
const LIFETIME: Duration = SILENCE_MAX.saturating_mul(3);
/// A kernel may let the write to the page wait for the write of the page.
const DIRTYING_TIME_MAX: Duration = Duration::from_secs(1);

/// While the machine has much dirty data, the kernel writes the page as often as it can. Beyond a burst of
/// [`BURST_TIME`], each write takes this long.
const WRITE_TIME: Duration = Duration::from_millis(50);
const BURST_TIME: Duration = Duration::from_secs(2);

/// Listens until the mount process has ended. Standard input is the socket to that process.
pub fn run() -> ! {
    exit(listen())
}

fn exit(result: anyhow::Result<()>) -> ! {
    if let (Err(error), Ok(mut socket)) = (&result, socket()) {
        let _ = write!(socket, "{error:#}");
    }
    std::process::exit(result.is_err().into())
}

fn socket() -> io::Result<File> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

fn listen() -> anyhow::Result<()> {
    // At shutdown, every process gets SIGTERM while the mount still has changes.
    SigSet::all().thread_block()?;
    nix::sys::prctl::set_name(&CString::new(NAME)?)?;
    let kill = SigevNotify::SigevSignal {
        signal: Signal::SIGKILL,
        si_value: 0,
    };
    let mut mount = Mount {
        socket: socket()?,
        timer: Timer::new(ClockId::CLOCK_MONOTONIC, SigEvent::new(kill))?,
        unanswered: 0,
        is_silent: false,
    };
    let file = PageFile::mount().context("cannot mount FUSE")?;
    let (path, device) = (file.path(), file.as_fd().as_raw_fd());
    let (dirty, wanted) = mpsc::channel();
    std::thread::Builder::new().spawn(move || exit(keep_page_dirty(&path, device, &wanted)))?;
    // Dropping the sender makes the other thread close the loop device and exit.
    let mut dirty = Some(dirty);
    let mut busy_until = Instant::now();
    loop {
        let socket = dirty.is_some().then(|| mount.socket.as_fd());
        let (has_request, has_message) = wait(&mut mount.timer, Some(file.as_fd()), socket, SILENCE_MAX)?;
        let mut is_connected = !has_message || mount.receive().is_ok();
        if has_request && let Some(write) = file.next_write()? {
            if let Some(dirty) = &dirty {
                busy_until = busy_until.max(Instant::now()) + WRITE_TIME;
                std::thread::sleep(busy_until.saturating_duration_since(Instant::now() + BURST_TIME));
                let (done, is_done) = mpsc::channel::<()>();
                dirty.send(done)?;
                let _ = is_done.recv_timeout(DIRTYING_TIME_MAX);
                is_connected &= mount.commit().is_ok();
            }
            file.finish(write);
        }
        dirty.take_if(|_| !is_connected);
    }
}

/// Makes the page dirty, at first and for each message, whose sender it then drops.
fn keep_page_dirty(
    path: &str,
    device: RawFd,
    wanted: &mpsc::Receiver<mpsc::Sender<()>>,
) -> anyhow::Result<()> {
    // SAFETY: these calls touch no memory. After the first, the second closes only this thread's copy of the
    // descriptor, which it never uses.
    Errno::result(unsafe { libc::unshare(libc::CLONE_FILES) })?;
    // SAFETY: see above.
    unsafe { libc::close(device) };
    let page = attach_loop_device(path).context("cannot get a loop device")?;
    page.write_all_at(&[0], 0)?;
    socket()?.write_all(&[READY])?;
    for _done in wanted {
        page.write_all_at(&[0], 0)?;
    }
    Ok(())
}

/// Waits at most `time`, and returns which of the two descriptors is readable.
fn wait(
    timer: &mut Timer,
    device: Option<BorrowedFd<'_>>,
    socket: Option<BorrowedFd<'_>>,
    time: Duration,
) -> io::Result<(bool, bool)> {
    timer.set(Expiration::OneShot(LIFETIME.into()), TimerSetTimeFlags::empty())?;
    let sources = device.into_iter().chain(socket);
    let mut polled = Vec::from_iter(sources.map(|source| PollFd::new(source, PollFlags::POLLIN)));
    poll(
        &mut polled,
        PollTimeout::try_from(time).unwrap_or(PollTimeout::MAX),
    )?;
    let is_ready = |polled: Option<&PollFd<'_>>| polled.and_then(PollFd::any) == Some(true);
    Ok((
        device.is_some() && is_ready(polled.first()),
        socket.is_some() && is_ready(polled.last()),
    ))
}

/// The connection to the mount process. Its methods fail once that has ended.
struct Mount {
    socket: File,
    timer: Timer,
    unanswered: u32,
    is_silent: bool,
}

impl Mount {
    fn receive(&mut self) -> io::Result<()> {
        let mut message = [0];
        self.socket.read_exact(&mut message)?;
        self.unanswered -= u32::from(message == [DONE]);
        self.is_silent = false;
        Ok(())
    }

    /// Requests a commit, and waits for it.
    fn commit(&mut self) -> io::Result<()> {
        if !self.is_silent {
            self.socket.write_all(&[COMMIT])?;
            self.unanswered += 1;
        }
        while self.unanswered > 0 && !self.is_silent {
            if wait(&mut self.timer, None, Some(self.socket.as_fd()), SILENCE_MAX)?.1 {
                self.receive()?;
            } else {
                self.socket.write_all(&[GAVE_UP])?;
                self.is_silent = true;
            }
        }
        Ok(())
    }
}
