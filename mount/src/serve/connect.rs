//! Connects to the cluster, resolves the root directory, builds the filesystem, and commits what earlier
//! mounts have saved. This module never touches the mount point.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use quorumfs_client::ClusterExt as _;
use quorumfs_client::{Client, ClientOptions, ConnectError, DiskCache};
use quorumfs_fs::{AtRisk, Cluster, Durability, Filesystem, FsOptions, Saving, Synchronous};
use quorumfs_proto::command::AttributeChanges;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, Query};
use quorumfs_runtime::{Step, Tasks};

use crate::fuse::FuseAdapter;
use crate::options::{CACHE_BYTES_MAX, MountRequest};

const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A filesystem that is ready to be served.
pub(super) struct Connected {
    pub(super) filesystem: Arc<Filesystem>,
    pub(super) adapter: FuseAdapter,
    /// Whether the token permits only reading.
    pub(super) is_read_only: bool,
}

/// What the filesystem needs to know of the machine that it runs on.
pub(super) struct ThisMachine<'a> {
    pub(super) mount_point: &'a Path,
    /// The directory of the saved queues.
    pub(super) queues: Option<PathBuf>,
    pub(super) credential: String,
    /// Whether the sync listener was wanted, but cannot work.
    pub(super) misses_sync: bool,
    pub(super) at_risk: &'static AtRisk,
}

pub(super) fn open_disk_cache(directory: &Path, bytes_max: Option<u64>) -> anyhow::Result<DiskCache> {
    DiskCache::open(directory, bytes_max.unwrap_or(CACHE_BYTES_MAX))
        .map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => anyhow!("another mount uses it"),
            _ => error.into(),
        })
        .with_context(|| format!("cannot use the cache directory {}", directory.display()))
}

pub(super) async fn connect(
    request: &MountRequest,
    options: ClientOptions,
    machine: ThisMachine<'_>,
) -> anyhow::Result<Connected> {
    if let Some(tls) = &options.tls {
        tls.follow_files(&options.tasks);
    }
    // For the clients of replays, which leave the local files to this one.
    let further = ClientOptions {
        address_file: None,
        authority_file: None,
        disk_cache: None,
        waits: None,
        ..options.clone()
    };
    let client = match (Client::connect(options).await, &request.options.identity_file) {
        (Err(ConnectError::Fenced), Some(file)) => bail!(
            "an administrator has fenced this mount or its machine, so its services may now run on another machine; make \
             sure that they do not start here. Then run `quorumfs machines unfence` on a node, or if only this mount is \
             fenced, delete {}, and mount again",
            file.display()
        ),
        (connected, _) => connected.context("cannot mount")?,
    };
    tracing::info!("connected to the cluster");
    let building = build(request, client.clone(), further, machine);
    let built = unless_silent(&client, request, building).await;
    if built.is_err() {
        // Otherwise the cluster would list this attempt as a mount that may return.
        client.close().await;
    }
    built
}

/// Runs a step of the startup, but fails if the cluster is silent for the mount timeout. Without the option
/// `timeout`, the step's calls would wait forever.
pub(super) async fn unless_silent<T>(
    client: &dyn Cluster,
    request: &MountRequest,
    step: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut step = Box::pin(step);
    while !client.is_silent(request.mount_timeout) {
        if let Ok(result) = tokio::time::timeout(SILENCE_CHECK_INTERVAL, &mut step).await {
            return result;
        }
    }
    bail!("cannot mount: the cluster has stopped responding; check the network and `quorumfs status`")
}

async fn build(
    request: &MountRequest,
    client: Client,
    mut options: ClientOptions,
    machine: ThisMachine<'_>,
) -> anyhow::Result<Connected> {
    let tasks = options.tasks.clone();
    let scope = client.scope();
    let top = scope.map_or(InodeNumber::ROOT, |scope| scope.root);
    // A deleted directory remains without links until every mount has released it.
    if scope.is_some()
        && matches!(
            client.ask(Query::attributes(top)).await.map(|found| found.links),
            Ok(0) | Err(FsError::Stale)
        )
    {
        bail!(
            "the directory of the mount token was deleted; an administrator can run `quorumfs restore` or create a new token"
        );
    }
    let top = match &request.options.snapshot {
        Some(name) => resolve_snapshot(&client, top, name).await?,
        None => top,
    };
    let root = resolve_root(&client, top, &request.spec.subdirectory).await?;
    let queues = machine.queues.filter(|_| request.options.snapshot.is_none());
    let saving = queues.map(|location| Saving {
        location,
        mount_point: machine.mount_point.to_owned(),
        credential: machine.credential,
        cluster: client.cluster(),
        client: options.client.clone(),
    });
    let durability = choose_durability(&client, request, machine.misses_sync).await;
    let defaults = FsOptions::default();
    let filesystem = Filesystem::with_leases(
        client.clone(),
        FsOptions {
            at_risk: Some(machine.at_risk),
            saving,
            call_timeout: request.options.call_timeout,
            durability,
            synchronous: request.synchronous(),
            // A remount can change `ro` and `noatime`, so the kernel and the adapter apply these options
            // instead.
            access_times: true,
            root,
            snapshots_name: request.options.snapshots_name.clone(),
            shows_snapshots_to_all: request.options.shows_snapshots_to_all,
            manages_snapshots: request.options.manages_snapshots,
            extent_cache_bytes: request
                .options
                .extent_cache_bytes
                .unwrap_or(defaults.extent_cache_bytes),
            ..defaults
        },
        &tasks,
    );
    start_heartbeat(&filesystem, &tasks);
    // The configured nodes may be gone.
    options.addresses.splice(..0, client.leader());
    filesystem.replay_saved_queues(options).await;

    let mut adapter = FuseAdapter::new(
        Arc::clone(&filesystem),
        request.options.kernel_cache,
        tasks,
        tokio::runtime::Handle::current(),
    );
    adapter.learn_root().await;
    let (uid, gid) = (request.options.uid, request.options.gid);
    match scope.and_then(|scope| scope.owner) {
        Some(owner) => {
            let (user, group) = request.options.local_owner.unzip();
            adapter.map_owner(owner, uid.or(user), gid.or(group));
        }
        None if uid.or(gid).is_some() => {
            bail!("the options uid and gid need a mount token that was created with --owner")
        }
        None => {}
    }
    let counted = Arc::downgrade(&filesystem);
    let statistics = Arc::clone(&adapter.statistics);
    client.set_statistics_source(move || {
        let held = counted
            .upgrade()
            .map(|fs| (fs.cache_statistics(), fs.request_statistics(), fs.dirty_bytes()));
        let (cache, requests, dirty_bytes) = held.unwrap_or_default();
        statistics.report(cache, requests, dirty_bytes)
    });
    Ok(Connected {
        filesystem,
        adapter,
        is_read_only: scope.is_some_and(|scope| scope.is_read_only),
    })
}

/// Gives the root directory to this user if it is empty and owned by root. Otherwise only root could use a
/// new filesystem. This grants nothing new: the cluster trusts every mount to check permissions itself.
pub(super) async fn claim_root(fs: &Arc<Filesystem>) -> Result<(), FsError> {
    let root = InodeNumber::ROOT;
    if fs.attributes(root, None).await?.uid == 0
        && fs.directories().list_directory(root, 0).await?.entries.is_empty()
    {
        let changes = AttributeChanges {
            uid: Some(nix::unistd::geteuid().into()),
            gid: Some(nix::unistd::getegid().into()),
            ..AttributeChanges::default()
        };
        fs.set_attributes(root, None, changes).await?;
    }
    Ok(())
}

/// Lets `filesystem` notice when this process was stopped, while applications may have gone on making calls.
fn start_heartbeat(filesystem: &Arc<Filesystem>, tasks: &Arc<Tasks>) {
    tasks
        .worker("heartbeat", &Arc::downgrade(filesystem))
        .now_and_every(Duration::from_secs(1))
        .start(|weak| async move {
            let Some(filesystem) = weak.upgrade() else {
                return Ok(Step::Done);
            };
            filesystem.note_running(Instant::now());
            Ok(Step::Idle)
        });
}

/// Returns the directory `top` as it is in the snapshot `name`.
async fn resolve_snapshot(client: &Client, top: InodeNumber, name: &Name) -> anyhow::Result<InodeNumber> {
    let list = top.in_snapshot(SnapshotId::LIST);
    let found = client.ask(Query::lookup(list, name.clone())).await;
    found.map(|root| root.inode).map_err(|error| {
        anyhow!("cannot mount the snapshot `{name}`: {error}; `quorumfs snapshot list` shows the snapshots")
    })
}

/// Returns the inode of the mounted subdirectory of `top`.
async fn resolve_root(client: &Client, top: InodeNumber, path: &[Name]) -> anyhow::Result<InodeNumber> {
    if path.is_empty() {
        return Ok(top);
    }
    let resolved = match client.ask(Query::resolve(top, path.to_vec())).await {
        Ok(attributes) if attributes.kind == FileKind::Directory => Ok(attributes.inode),
        Ok(_) => Err(FsError::NotDirectory),
        Err(error) => Err(error),
    };
    let path = Vec::from_iter(path.iter().map(Name::to_string)).join("/");
    resolved.with_context(|| format!("cannot mount the subdirectory /{path}"))
}

/// Returns the durability of the mount and logs it. `sync` and `dirsync` override `durability=fsync`.
async fn choose_durability(client: &Client, request: &MountRequest, misses_sync: bool) -> Durability {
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
        (Synchronous::Nothing, None) if misses_sync => {
            (Durability::Close, ", because plain `sync` commits nothing")
        }
        // If the query fails, use the safer mode.
        (Synchronous::Nothing, None) => (
            client.ask(Query::durability()).await.unwrap_or(Durability::Close),
            "",
        ),
    };
    tracing::info!("durability={durability}{reason}");
    durability
}
