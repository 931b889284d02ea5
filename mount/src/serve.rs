//! Runs one mount from connecting to unmounting.
//!
//! 1. Connect to the cluster and resolve the root directory ([`connect`]).
//! 2. Mount, start fuser's threads, and report that the mount is ready ([`startup`]).
//! 3. On SIGTERM, SIGINT or SIGHUP, flush everything and unmount. A busy mount is detached, and served for at
//!    most [`STOP_TIMEOUT`] or until a second signal.
//! 4. After an external unmount, keep running until everything is committed or a signal arrives.
//!
//! Invariants: no thread of this process ever waits for its own mount. Changes that cannot be committed in
//! time are saved on the local disk for the next mount.

mod connect;
mod recover;
mod startup;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use quorumfs_client::with_notice;
use quorumfs_proto::FsError;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::recover::recover;
use crate::connection_settings::Contact;
use crate::daemon::Readiness;
use crate::guard::Guard;
use crate::mountpoint::{MountPoint, Mounted, Unmounting, Urgency};
use crate::options::MountRequest;
use quorumfs_fs::{Filesystem, Safety, spawn_commit};

/// Maximum time that a stopping mount keeps serving. This leaves time to flush before a service manager kills
/// it after 90 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of the final flush, enough for a few seconds of writing and a leader change.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of the final lazy unmount. It waits only for write-back, which ends with this process anyway.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of inodes that a log message about lost data lists.
const NAMED_FILES_MAX: usize = 16;

/// prctl(2)'s flag for a process that serves a filesystem; the libc crate does not define it.
const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// Mounts on `mount_point`, reports progress through `readiness`, and returns when the mount has ended. The
/// caller must report errors, including those that occur after the mount was ready.
pub fn serve(
    request: &MountRequest,
    mount_point: &MountPoint,
    contact: Contact,
    guard: Guard,
    readiness: &mut Readiness,
) -> anyhow::Result<()> {
    // SAFETY: prctl with these arguments touches no memory.
    // The kernel must not wait for this mount when it needs memory for a thread of this process. New threads
    // inherit the flag.
    if unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0) } != 0 {
        tracing::debug!(error = %io::Error::last_os_error(), "cannot become an I/O flusher");
    }
    // Use few workers: a call is a chain of short tasks, and each handover between threads costs a context
    // switch. Cache hits are served on fuser's threads anyway.
    let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    let workers = (cores / 2).max(1);
    let runtime = match workers {
        1 => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        _ => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers)
            .enable_all()
            .thread_name("quorumfs")
            .build(),
    };
    let runtime = runtime.context("cannot start the runtime")?;
    let serving = async {
        let is_stopping = CancellationToken::new();
        let mut stop = stop_requests(&is_stopping)?;
        let mut service =
            match startup::start(request, mount_point, contact, &guard, readiness, &mut stop).await {
                Ok(Some(service)) => service,
                ended => {
                    guard.end();
                    return ended.map(drop);
                }
            };
        service.guard = Some(guard);
        let flushed = service.run(&mut stop, STOP_TIMEOUT).await;
        if let Some(guard) = service.guard.take() {
            guard.end();
        }
        if service.failure.is_some() {
            is_stopping.cancel();
        }
        if service.filesystem.write_back().has_save() {
            // The cluster would forget a closed session, which the next mount must resume.
            tracing::warn!("the next mount of this directory commits the saved changes");
        } else {
            service
                .filesystem
                .cluster()
                .close_before_exit(is_stopping.clone())
                .await;
        }
        let directory = mount_point.path().display();
        if service.failure.is_none() {
            tracing::info!(%directory, "unmounted");
        }
        flushed.context("data written through this mount did not reach the cluster and is lost")?;
        if let Some(error) = service.failure {
            bail!(
                "the kernel's connection to {directory} has ended: {error}; calls fail until you mount it again"
            );
        }
        Ok(())
    };
    let result = run_beside_tasks(&runtime, workers, serving)?;
    // Any remaining tasks are waiting for an unreachable cluster, so they are abandoned.
    runtime.shutdown_background();
    result
}

/// Runs `work`, which may block, on this thread while other threads run the tasks of `runtime`. A
/// single-worker runtime avoids the cost of work stealing but has no thread of its own, so one is started
/// here.
fn run_beside_tasks<T>(
    runtime: &tokio::runtime::Runtime,
    workers: usize,
    work: impl Future<Output = T>,
) -> anyhow::Result<T> {
    if workers > 1 {
        return Ok(runtime.block_on(work));
    }
    std::thread::scope(|scope| {
        let (working, done) = oneshot::channel::<()>();
        std::thread::Builder::new()
            .name("quorumfs".to_string())
            .spawn_scoped(scope, move || {
                // Ends with an error when the other side is dropped.
                let _ = runtime.block_on(done);
            })
            .context("cannot start the thread of the runtime")?;
        let result = runtime.handle().block_on(work);
        drop(working);
        Ok(result)
    })
}

/// Returns a receiver with one item for each SIGTERM, SIGINT or SIGHUP. The first also cancels `is_stopping`.
fn stop_requests(is_stopping: &CancellationToken) -> anyhow::Result<mpsc::Receiver<()>> {
    // The first signal stops the mount, and the second ends the grace period. Further signals have no effect.
    let (sender, requests) = mpsc::channel(2);
    for kind in [
        SignalKind::terminate(),
        SignalKind::interrupt(),
        SignalKind::hangup(),
    ] {
        let mut signals = signal(kind).context("cannot listen for signals")?;
        let sender = sender.clone();
        let is_stopping = is_stopping.clone();
        quorumfs_runtime::spawn(async move {
            while signals.recv().await.is_some() && sender.send(()).await.is_ok() {
                is_stopping.cancel();
            }
        });
    }
    Ok(requests)
}

/// A mount that is being served.
struct Service {
    filesystem: Arc<Filesystem>,
    mounted: Mounted,
    /// Resolves when the kernel has released the mount.
    ended: oneshot::Receiver<io::Result<()>>,
    /// Ends the mount if this process is killed.
    guard: Option<Guard>,
    /// Why the kernel has released the mount, unless it was unmounted.
    failure: Option<io::Error>,
}

impl Service {
    /// Serves until the mount is unmounted or a `stop` request arrives. After such a request, the mount's
    /// users have `stop_timeout` to finish.
    async fn run(&mut self, stop: &mut mpsc::Receiver<()>, stop_timeout: Duration) -> Result<(), FsError> {
        let early = tokio::select! {
            ended = &mut self.ended => {
                // After `umount -f` the kernel has released the mount, but leaves it in the tree if files are
                // open. A mount that has failed must stay, because applications would otherwise use the
                // directory below it.
                self.released(ended);
                if self.failure.is_none() {
                    self.detach().await;
                }
                self.commit_after_unmount(stop).await
            }
            _ = stop.recv() => {
                tracing::info!("asked to stop");
                self.stop(stop, Instant::now() + stop_timeout).await
            }
        };
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        if self.filesystem.commit_or_save(FLUSH_TIMEOUT).await == Safety::Saved {
            return Ok(());
        }
        let last = until(deadline, self.filesystem.flush_all()).await;
        let unwritten = self.filesystem.unwritten();
        if !unwritten.is_empty() && self.filesystem.commit_or_save(Duration::ZERO).await == Safety::InMemory {
            let bytes = self.filesystem.dirty_bytes();
            let files = unwritten.len();
            let inodes = &unwritten[..unwritten.len().min(NAMED_FILES_MAX)];
            tracing::error!(
                bytes,
                files,
                ?inodes,
                "written bytes did not reach the cluster and are lost"
            );
        }
        match early {
            // A flush that timed out was retried above. Data whose commit failed is lost, and is not retried.
            Ok(()) | Err(FsError::TimedOut) => last,
            Err(error) => Err(error),
        }
    }

    /// Commits the remaining changes, because umount(2) does not wait for them. Only a `stop` request ends
    /// the wait early.
    async fn commit_after_unmount(&self, stop: &mut mpsc::Receiver<()>) -> Result<(), FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let committing = spawn_commit(async move {
            // The machine may be shutting down.
            filesystem.commit_or_save(STOP_TIMEOUT).await;
            filesystem.write_back().drain_queue().await;
            filesystem.commit_all().await
        });
        let notice = || {
            tracing::warn!(
                "waiting for the cluster to commit pending writes; SIGTERM leaves them to the next mount"
            )
        };
        tokio::select! {
            committed = with_notice(FLUSH_TIMEOUT, committing, notice) => committed,
            _ = stop.recv() => Err(FsError::TimedOut),
        }
    }

    /// Flushes and unmounts, and returns the result of the flush. A busy mount is served until `deadline` or
    /// a second `stop` request, and is detached in any case.
    async fn stop(&mut self, stop: &mut mpsc::Receiver<()>, deadline: Instant) -> Result<(), FsError> {
        if let Some(guard) = &self.guard {
            guard.end_service();
        }
        let mut flushed = Err(FsError::TimedOut);
        let stopping = async {
            if self.filesystem.commit_or_save(STOP_TIMEOUT).await != Safety::Saved {
                flushed = until(deadline, self.filesystem.flush_all()).await;
            }
            if unmount(&self.mounted, Urgency::Polite).await == Some(Unmounting::Busy) {
                tracing::info!("the mount is busy: it was detached, and is served until its users are done");
                unmount(&self.mounted, Urgency::Detach).await;
            }
            let ended = (&mut self.ended).await;
            self.released(ended);
        };
        let left = tokio::select! {
            () = stopping => return flushed,
            () = tokio::time::sleep_until(deadline) => "the grace period has ended",
            _ = stop.recv() => "asked to stop again",
        };
        tracing::warn!("{left}: disconnecting the processes that still use the mount");
        self.filesystem.disconnect();
        self.detach().await;
        flushed
    }

    /// Notes that the kernel has released the mount.
    fn released(&mut self, ended: Result<io::Result<()>, oneshot::error::RecvError>) {
        if let Some(guard) = &self.guard {
            guard.end_service();
        }
        self.failure = ended.map_or_else(|_| Some(io::Error::other("its thread panicked")), Result::err);
        if self.failure.is_some() {
            tracing::warn!(
                "calls fail from now on, until you mount the directory again; committing pending changes"
            );
        }
    }

    /// Removes the mount from the tree, if it is there.
    async fn detach(&self) {
        if tokio::time::timeout(DETACH_TIMEOUT, unmount(&self.mounted, Urgency::Detach))
            .await
            .is_err()
        {
            tracing::info!("the kernel is still writing back; unmounting without waiting for it");
        }
    }
}

/// Unmounts; returns `None` after an error, which is logged.
async fn unmount(mounted: &Mounted, urgency: Urgency) -> Option<Unmounting> {
    let mounted = mounted.clone();
    match quorumfs_runtime::blocking(move || mounted.unmount(urgency)).await {
        Ok(Ok(done)) => Some(done),
        Ok(Err(error)) => {
            tracing::error!(%error, "cannot unmount");
            None
        }
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Returns the result of `work`, or [`FsError::TimedOut`] at `deadline`.
async fn until<T>(deadline: Instant, work: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
    tokio::time::timeout_at(deadline, work)
        .await
        .unwrap_or(Err(FsError::TimedOut))
}

#[cfg(test)]
mod tests;
