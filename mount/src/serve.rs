//! Runs one mount from connecting to unmounting.
//!
//! 1. Connect to the cluster and resolve the root directory. Nothing is mounted until both have succeeded.
//! 2. Mount, start fuser's threads, and report that the mount is ready.
//! 3. On SIGTERM, SIGINT or SIGHUP, flush everything and unmount. A busy mount is detached, and served for at most
//!    [`STOP_TIMEOUT`] or until a second signal.
//! 4. After an external unmount, keep running until everything is committed or a signal arrives.
//!
//! Invariant: no thread of this process ever waits for its own mount.

use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use nix::mount::MsFlags;
use quorumfs_client::{Client, ClientOptions, ConnectError, DiskCache};
use quorumfs_proto::command::AttributeChanges;
use quorumfs_proto::query::EntryDetail;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, Query};
use quorumfs_runtime::Tasks;
use quorumfs_runtime::tls::Certificates;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::contact::Contact;
use crate::daemon::{Readiness, Report};
use crate::fuse::{FuseAdapter, serve_kernel};
use crate::guard::Guard;
use crate::mountpoint::{MountPoint, MountPointError, Mounted, Unmounting, Urgency};
use crate::options::{Access, CACHE_BYTES_MAX, MountRequest};
use quorumfs_fs::{AccessTime, Cluster, Durability, Filesystem, FsOptions, Synchronous, spawn_commit};

/// Maximum time that a stopping mount keeps serving. This leaves time to flush before a service manager kills it after 90 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of the final flush, enough for a few seconds of writing and a leader change.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of the final lazy unmount. It waits only for write-back, which ends with this process anyway.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for closing the session. A session that is not closed expires.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of inodes that a log message about lost data lists.
const NAMED_FILES_MAX: usize = 16;

/// prctl(2)'s flag for a process that serves a filesystem; the libc crate does not define it.
const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// Why a mount failed to start or to stop cleanly. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// Threads or signals could not be set up.
    #[error("cannot {doing}: {error}")]
    System {
        /// The action that failed.
        doing: &'static str,
        /// The cause of the failure.
        error: io::Error,
    },
    /// No cluster was found, or it refuses this mount.
    #[error("cannot mount: {0}")]
    Connect(ConnectError),
    /// The cache on a local disk cannot be used.
    #[error("cannot use the cache directory {}: {error}", directory.display())]
    DiskCache {
        /// The cache directory.
        directory: PathBuf,
        /// The cause of the failure.
        error: io::Error,
    },
    /// A signal came before the mount was ready.
    #[error("interrupted before the mount was ready")]
    Interrupted,
    /// The subdirectory cannot be mounted.
    #[error("cannot mount the subdirectory /{path}: {error}")]
    Subdirectory {
        /// The path in the filesystem.
        path: String,
        /// The cause of the failure.
        error: FsError,
    },
    /// The snapshot cannot be mounted.
    #[error("cannot mount the snapshot `{0}`: {1}; `quorumfs snapshot list` shows the snapshots")]
    Snapshot(Name, FsError),
    /// The option `claim-root` could not be applied.
    #[error("cannot take ownership of the root directory: {0}")]
    ClaimRoot(FsError),
    /// The option `uid` or `gid` has no owner to translate.
    #[error("the options uid and gid need a mount token that was created with --owner")]
    NoFixedOwner,
    /// The token outlived its directory.
    #[error("the directory of the mount token was deleted; create a new token")]
    ScopeDeleted,
    /// Mounting or unmounting failed.
    #[error(transparent)]
    MountPoint(#[from] MountPointError),
    /// Some written data was not committed.
    #[error("data written through this mount did not reach the cluster and is lost: {0}")]
    Unflushed(FsError),
}

impl ServeError {
    fn system(doing: &'static str) -> impl FnOnce(io::Error) -> ServeError {
        move |error| ServeError::System { doing, error }
    }
}

/// Mounts on `mount_point`, reports progress through `readiness`, and returns when the mount has ended. The caller must report
/// errors, including those that occur after the mount was ready.
pub fn serve(
    request: &MountRequest,
    mount_point: &MountPoint,
    contact: Contact,
    readiness: &mut Readiness,
) -> Result<(), ServeError> {
    // SAFETY: prctl with these arguments touches no memory.
    // The kernel must not wait for this mount when it needs memory for a thread of this process. New threads inherit the flag.
    if unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0) } != 0 {
        tracing::debug!(error = %io::Error::last_os_error(), "cannot become an I/O flusher");
    }
    // Use few workers: a call is a chain of short tasks, and each handover between threads costs a context switch. Cache hits are
    // served on fuser's threads anyway.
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
    let runtime = runtime.map_err(ServeError::system("start the runtime"))?;
    let serving = async {
        let mut stop = stop_requests()?;
        let (waits, mut waited_for) = mpsc::unbounded_channel();
        let mut starting = std::pin::pin!(start(request, mount_point, contact, waits));
        let (client, service) = loop {
            tokio::select! {
                ready = &mut starting => break ready?,
                Some(reason) = waited_for.recv() => {
                    tracing::warn!(reason, "waiting for the cluster");
                    readiness.report(&Report::Waiting { reason });
                }
                _ = stop.recv() => return Err(ServeError::Interrupted),
            }
        };
        tracing::info!(source = request.source, directory = %mount_point.path().display(), "mounted");
        readiness.report(&Report::Ready);
        let flushed = service.run(&mut stop, STOP_TIMEOUT).await;
        if tokio::time::timeout(CLOSE_TIMEOUT, client.close()).await.is_err() {
            tracing::info!("the session was not closed in time; it will expire");
        }
        tracing::info!(directory = %mount_point.path().display(), "unmounted");
        flushed.map_err(ServeError::Unflushed)
    };
    let result = run_beside_tasks(&runtime, workers, serving)?;
    // Any remaining tasks are waiting for an unreachable cluster, so they are abandoned.
    runtime.shutdown_background();
    result
}

/// Runs `work`, which may block, on this thread while other threads run the tasks of `runtime`. A single-worker runtime avoids
/// the cost of work stealing but has no thread of its own, so one is started here.
fn run_beside_tasks<T>(
    runtime: &tokio::runtime::Runtime,
    workers: usize,
    work: impl Future<Output = T>,
) -> Result<T, ServeError> {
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
            .map_err(ServeError::system("start the thread of the runtime"))?;
        let result = runtime.handle().block_on(work);
        drop(working);
        Ok(result)
    })
}

/// Returns a receiver with one item for each SIGTERM, SIGINT or SIGHUP.
fn stop_requests() -> Result<mpsc::Receiver<()>, ServeError> {
    // The first signal stops the mount, and the second ends the grace period. Further signals have no effect.
    let (sender, requests) = mpsc::channel(2);
    for kind in [
        SignalKind::terminate(),
        SignalKind::interrupt(),
        SignalKind::hangup(),
    ] {
        let mut signals = signal(kind).map_err(ServeError::system("listen for signals"))?;
        let sender = sender.clone();
        quorumfs_runtime::spawn(async move {
            while signals.recv().await.is_some() && sender.send(()).await.is_ok() {}
        });
    }
    Ok(requests)
}

/// A mount that is being served.
struct Service<C: Cluster> {
    filesystem: Arc<Filesystem<C>>,
    mounted: Mounted,
    /// Resolves when the kernel has released the mount.
    ended: oneshot::Receiver<io::Result<()>>,
    /// Ends the mount if this process is killed before the kernel has released it.
    guard: Option<Guard>,
}

impl<C: Cluster> Service<C> {
    /// Serves until the mount is unmounted or a `stop` request arrives. After such a request, the mount's users have `stop_timeout`
    /// to finish.
    async fn run(mut self, stop: &mut mpsc::Receiver<()>, stop_timeout: Duration) -> Result<(), FsError> {
        let early = tokio::select! {
            ended = &mut self.ended => {
                self.released(ended);
                // After `umount -f` the kernel has released the mount, but leaves it in the tree if files are open.
                self.detach().await;
                self.commit_after_unmount(stop).await
            }
            _ = stop.recv() => {
                tracing::info!("asked to stop");
                self.stop(stop, Instant::now() + stop_timeout).await
            }
        };
        let last = until(Instant::now() + FLUSH_TIMEOUT, self.filesystem.flush_all()).await;
        let unwritten = self.filesystem.unwritten();
        if !unwritten.is_empty() {
            let bytes = self.filesystem.dirty_bytes();
            let (files, inodes) = (
                unwritten.len(),
                &unwritten[..unwritten.len().min(NAMED_FILES_MAX)],
            );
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

    /// Commits the remaining changes, because umount(2) does not wait for them. Only a `stop` request ends the wait early.
    async fn commit_after_unmount(&self, stop: &mut mpsc::Receiver<()>) -> Result<(), FsError> {
        let filesystem = Arc::clone(&self.filesystem);
        let mut committing = spawn_commit(async move {
            filesystem.write_back().drain_queue().await;
            filesystem.commit_all().await
        });
        let mut notice = std::pin::pin!(tokio::time::sleep(FLUSH_TIMEOUT).fuse());
        loop {
            tokio::select! {
                committed = &mut committing => return committed,
                _ = stop.recv() => return Err(FsError::TimedOut),
                () = &mut notice => tracing::warn!(
                    "unmounted, and waiting for the cluster to commit pending writes; SIGTERM abandons them"
                ),
            }
        }
    }

    /// Flushes and unmounts, and returns the result of the flush. A busy mount is served until `deadline` or a second `stop`
    /// request, and is detached in any case.
    async fn stop(&mut self, stop: &mut mpsc::Receiver<()>, deadline: Instant) -> Result<(), FsError> {
        let mut flushed = Err(FsError::TimedOut);
        let stopping = async {
            flushed = until(deadline, self.filesystem.flush_all()).await;
            match unmount(&self.mounted, Urgency::Polite).await {
                Some(Unmounting::Busy) => {
                    tracing::info!(
                        "the mount is busy: it was detached, and is served until its users are done"
                    );
                    unmount(&self.mounted, Urgency::Detach).await;
                }
                Some(Unmounting::Done) | None => {}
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
        self.detach().await;
        flushed
    }

    /// Notes that the kernel has released the mount.
    fn released(&mut self, ended: Result<io::Result<()>, oneshot::error::RecvError>) {
        if let Some(guard) = self.guard.take() {
            guard.end();
        }
        match ended {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the connection to the kernel failed"),
            Err(_) => tracing::error!("the thread that serves the kernel panicked"),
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

fn open_disk_cache(directory: &Path, bytes_max: Option<u64>) -> Result<DiskCache, ServeError> {
    DiskCache::open(directory, bytes_max.unwrap_or(CACHE_BYTES_MAX)).map_err(|error| ServeError::DiskCache {
        directory: directory.to_owned(),
        error: match error.kind() {
            io::ErrorKind::WouldBlock => io::Error::new(error.kind(), "another mount uses it"),
            _ => error,
        },
    })
}

async fn start(
    request: &MountRequest,
    mount_point: &MountPoint,
    contact: Contact,
    waits: mpsc::UnboundedSender<String>,
) -> Result<(Client, Service<Client>), ServeError> {
    let tasks = Arc::new(Tasks::default());
    if let Some(tls) = &contact.tls {
        tasks.supervise("certificates", tls.clone(), Certificates::follow_files);
    }
    let disk_cache = match &request.options.cache_directory {
        Some(path) => Some(Arc::new(open_disk_cache(path, request.options.cache_bytes)?)),
        None => None,
    };
    let client = Client::connect(ClientOptions {
        addresses: contact.addresses,
        description: description(mount_point),
        call_timeout: request.options.call_timeout,
        connect_timeout: request.mount_timeout,
        waits: Some(waits),
        tls: contact.tls,
        token: contact.token,
        disk_cache,
        tasks: tasks.clone(),
        ..ClientOptions::default()
    })
    .await
    .map_err(ServeError::Connect)?;
    let scope = client.scope();
    let mut flags = request.options.flags;
    if scope.is_some_and(|scope| scope.is_read_only) {
        flags |= MsFlags::MS_RDONLY;
    }
    let top = scope.map_or(InodeNumber::ROOT, |scope| scope.root);
    // A deleted directory remains without links until every mount has released it.
    if scope.is_some()
        && matches!(
            client.ask(Query::attributes(top)).await.map(|found| found.links),
            Ok(0) | Err(FsError::Stale)
        )
    {
        return Err(ServeError::ScopeDeleted);
    }
    let top = match &request.options.snapshot {
        Some(name) => resolve_snapshot(&client, top, name).await?,
        None => top,
    };
    let root = resolve_root(&client, top, &request.spec.subdirectory).await?;
    let durability = choose_durability(&client, request).await;
    let filesystem = Filesystem::with_leases(
        client.clone(),
        filesystem_options(request, root, durability),
        &tasks,
    );

    let mut adapter = FuseAdapter::new(
        Arc::clone(&filesystem),
        root,
        request.options.kernel_cache,
        tasks,
        tokio::runtime::Handle::current(),
    );
    let (uid, gid) = (request.options.uid, request.options.gid);
    match scope.and_then(|scope| scope.owner) {
        Some(owner) => adapter.map_owner(owner, uid, gid),
        None if uid.or(gid).is_some() => return Err(ServeError::NoFixedOwner),
        None => {}
    }
    let (counted, statistics) = (Arc::downgrade(&filesystem), Arc::clone(&adapter.statistics));
    client.set_statistics_source(move || {
        let filesystem = counted.upgrade();
        let filesystem = filesystem.as_ref();
        statistics.report(
            filesystem.map_or_else(Default::default, |fs| fs.cache_statistics()),
            filesystem.map_or(0, |fs| fs.dirty_bytes()),
        )
    });
    let access = request
        .options
        .access
        .unwrap_or(if nix::unistd::geteuid().is_root() {
            Access::Everyone
        } else {
            Access::Owner
        });
    let access_time = Arc::clone(&adapter.access_time);
    if flags.intersects(MsFlags::MS_RDONLY | MsFlags::MS_NOATIME) {
        *access_time.lock() = AccessTime::Never;
    } else if flags.contains(MsFlags::MS_STRICTATIME) {
        *access_time.lock() = AccessTime::Strict;
    }
    let (mounted, device) = mount_point.mount(&request.source, flags, access)?;
    // From here on, accesses to the directory wait for this process. The root is claimed before the kernel can cache its owner.
    if request.options.claims_root
        && !request.options.flags.contains(MsFlags::MS_RDONLY)
        && let Err(error) = claim_root(&filesystem).await
    {
        drop(device);
        unmount(&mounted, Urgency::Detach).await;
        return Err(ServeError::ClaimRoot(error));
    }
    let ended = match serve_kernel(adapter, device, access) {
        Ok(ended) => ended,
        Err(error) => {
            // The mount is not served, so it must not stay.
            if let Err(error) = mounted.unmount(Urgency::Detach) {
                tracing::error!(%error, "cannot remove a mount that is not served: unmount it with umount -l");
            }
            return Err(ServeError::system("serve the mount")(error));
        }
    };
    let following = mounted.clone().follow_remounts(access_time);
    quorumfs_runtime::spawn(following.inspect_err(|error| {
        tracing::warn!(%error, "cannot watch the mount table; a remount will not affect access times");
    }));
    if let Err(error) = mounted.raise_read_ahead() {
        tracing::info!(%error, "cannot raise the kernel's readahead; using its default");
    }
    let guard = match mounted.connection() {
        Some(connection) => Guard::start(connection),
        None => Err(io::Error::other("the mount has already been removed")),
    };
    let guard = guard
        .inspect_err(|error| tracing::warn!(%error, "cannot start the guard process; applications may hang if this process is killed"))
        .ok();
    let service = Service {
        filesystem,
        mounted,
        ended,
        guard,
    };
    Ok((client, service))
}

/// Gives the root directory to this user if it is empty and owned by root. Otherwise only root could use a new filesystem.
/// This grants nothing new: the cluster trusts every mount to check permissions itself.
async fn claim_root(fs: &Arc<Filesystem<Client>>) -> Result<(), FsError> {
    let handle = fs.directories().open_directory(InodeNumber::ROOT).await?;
    let entries = fs
        .directories()
        .read_directory(handle, 0, EntryDetail::Name, 4096)
        .await?;
    fs.directories().release_directory(handle)?;
    let is_empty = entries
        .iter()
        .all(|entry| entry.name == "." || entry.name == "..");
    if is_empty && fs.attributes(InodeNumber::ROOT, None).await?.uid == 0 {
        let changes = AttributeChanges {
            uid: Some(nix::unistd::geteuid().into()),
            gid: Some(nix::unistd::getegid().into()),
            ..AttributeChanges::default()
        };
        fs.set_attributes(InodeNumber::ROOT, None, changes).await?;
    }
    Ok(())
}

/// Returns the description of this mount that administrators see in the list of sessions.
fn description(mount_point: &MountPoint) -> String {
    let host = nix::sys::utsname::uname().map(|names| names.nodename().to_string_lossy().into_owned());
    let host = host.unwrap_or_else(|_| "unknown host".to_owned());
    let process = std::process::id();
    format!(
        "mount on {host}:{} (version {}, process {process})",
        mount_point.path().display(),
        env!("CARGO_PKG_VERSION")
    )
}

/// Returns the directory `top` as it is in the snapshot `name`.
async fn resolve_snapshot(client: &Client, top: InodeNumber, name: &Name) -> Result<InodeNumber, ServeError> {
    let list = top.in_snapshot(SnapshotId::LIST);
    let found = client.ask(Query::lookup(list, name.clone())).await;
    found
        .map(|root| root.inode)
        .map_err(|error| ServeError::Snapshot(name.clone(), error))
}

/// Returns the inode of the mounted subdirectory of `top`.
async fn resolve_root(client: &Client, top: InodeNumber, path: &[Name]) -> Result<InodeNumber, ServeError> {
    if path.is_empty() {
        return Ok(top);
    }
    let resolved = match client.ask(Query::resolve(top, path.to_vec())).await {
        Ok(attributes) if attributes.kind == FileKind::Directory => Ok(attributes.inode),
        Ok(_) => Err(FsError::NotDirectory),
        Err(error) => Err(error),
    };
    resolved.map_err(|error| ServeError::Subdirectory {
        path: path.iter().map(Name::to_string).collect::<Vec<_>>().join("/"),
        error,
    })
}

/// Returns the durability of the mount and logs it. `sync` and `dirsync` override `durability=fsync`.
async fn choose_durability(client: &Client, request: &MountRequest) -> Durability {
    let (durability, reason) = match (request.synchronous(), request.options.durability) {
        (Synchronous::Everything, _) => (
            Durability::Close,
            ", sync: every change and write is durable on return",
        ),
        (Synchronous::Directories, _) => (
            Durability::Close,
            ", dirsync: every change of a directory is durable on return",
        ),
        (Synchronous::Nothing, Some(chosen)) => (chosen, ""),
        // Older nodes do not have this setting. If the query fails, use the safer mode.
        (Synchronous::Nothing, None) => (
            client.ask(Query::durability()).await.unwrap_or(Durability::Close),
            "",
        ),
    };
    tracing::info!("durability={durability}{reason}");
    durability
}

fn filesystem_options(request: &MountRequest, root: InodeNumber, durability: Durability) -> FsOptions {
    FsOptions {
        call_timeout: request.options.call_timeout,
        durability,
        synchronous: request.synchronous(),
        // A remount can change `ro` and `noatime`, so the kernel and the adapter apply these options instead.
        access_times: true,
        root,
        snapshots_name: request.options.snapshots_name.clone(),
        manages_snapshots: request.options.manages_snapshots,
        ..FsOptions::default()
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
