//! Makes sync(2) wait until everything that was written before it is committed or saved on the local disk.
//!
//! Linux does not tell a FUSE mount about sync(2), but the call waits for the dirty pages of every block
//! device. The *sync listener*, a child process, keeps one dirty page on a loop device and serves the file
//! below that ([`device`]). When the page is written, it asks this side, and lets the write wait for the
//! response. The kernel also writes the page by age, every half minute, which costs no more than a commit.
//!
//! Invariants:
//! - A stopped or frozen process of the mount blocks sync(2) for seconds only ([`process`]). A listener that
//!   ends is replaced.
//! - sync(2) cannot return an error, so all reports are left to `fsync` and `umount`. For the same reason, it
//!   waits for as long as neither the cluster nor the local disk takes the changes.

mod device;
pub mod process;

use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use quorumfs_fs::{Filesystem, spawn_commit};
use quorumfs_runtime::{Backoff, blocking};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The name under which the program runs as the listener. At most 15 bytes.
pub const NAME: &str = "quorumfs-sync";

/// The listener's messages. If it cannot start, it sends the reason as text instead.
const READY: u8 = 0;
const COMMIT: u8 = 1;
const GAVE_UP: u8 = 2;
/// The messages of the mount process.
const BUSY: u8 = 0;
const DONE: u8 = 1;

const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which one side waits for a silent other.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// After this time, a slow commit is saved too. The kernel reports a task that waits twice as long as hung.
pub(crate) const COMMIT_TIME_MAX: Duration = Duration::from_secs(60);

/// The mount's side of the sync listener.
#[derive(Default)]
pub(crate) struct SyncListener {
    /// Until it is set, the mount has accepted no change.
    pub(crate) filesystem: OnceLock<Arc<Filesystem>>,
    pub(crate) is_on: Arc<AtomicBool>,
}

impl SyncListener {
    /// Starts the listener, and a task that responds to it.
    pub(crate) fn start(self: &Arc<Self>) -> anyhow::Result<()> {
        let mut listener = spawn()?;
        self.is_on.store(true, SeqCst);
        let this = Arc::clone(self);
        quorumfs_runtime::spawn(async move {
            loop {
                let (mut child, socket) = listener;
                let _ended = this.respond(socket).await;
                this.is_on.store(false, SeqCst);
                tracing::warn!(
                    "the sync listener has ended, so `sync` may have committed nothing; starting another"
                );
                let _ = child.kill();
                drop(blocking(move || child.wait()));
                listener = spawn_again().await;
                this.is_on.store(true, SeqCst);
            }
        });
        Ok(())
    }

    /// Returns when the listener has ended.
    async fn respond(&self, socket: UnixStream) -> std::io::Result<()> {
        socket.set_nonblocking(true)?;
        let mut socket = tokio::net::UnixStream::from_std(socket)?;
        loop {
            if socket.read_u8().await? == GAVE_UP {
                tracing::warn!("this process did not respond in time, so `sync` may have committed nothing");
                continue;
            }
            if let Some(filesystem) = self.filesystem.get().cloned() {
                let mut working = spawn_commit(async move { filesystem.make_safe(COMMIT_TIME_MAX).await });
                let result = loop {
                    match tokio::time::timeout(BUSY_INTERVAL, &mut working).await {
                        Ok(result) => break result,
                        Err(_) => socket.write_u8(BUSY).await?,
                    }
                };
                if let Err(error) = result {
                    tracing::error!(
                        %error,
                        "`sync` returns although changes are neither committed nor saved on this machine"
                    );
                }
            }
            socket.write_u8(DONE).await?;
        }
    }
}

/// Starts a listener, and waits until it is ready. Blocking.
fn spawn() -> anyhow::Result<(Child, UnixStream)> {
    ensure!(nix::unistd::geteuid().is_root(), "it needs root");
    let (mut ours, theirs) = UnixStream::pair()?;
    // This path works even after an upgrade has replaced the program.
    let mut child = Command::new("/proc/self/exe")
        .arg0(NAME)
        .current_dir("/")
        .stdin(OwnedFd::from(theirs))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start its process")?;
    ours.set_read_timeout(Some(SILENCE_MAX))?;
    let mut said = vec![!READY];
    let first = ours.read_exact(&mut said);
    if said == [READY] {
        return Ok((child, ours));
    }
    let rest = first.and_then(|()| ours.read_to_end(&mut said));
    let _ = child.kill();
    let _ = child.wait();
    rest.context("its process has not started")?;
    bail!("{}", String::from_utf8_lossy(&said))
}

async fn spawn_again() -> (Child, UnixStream) {
    let mut pauses = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
    loop {
        tokio::time::sleep(pauses.take()).await;
        match blocking(spawn).await.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(listener) => return listener,
            Err(error) => tracing::warn!("cannot start the sync listener: {error:#}"),
        }
    }
}
