//! The volume plugin: provides volumes to Docker and Podman (`docker`), and to Kubernetes and Nomad (`csi`),
//! each on a Unix socket.
//!
//! Both front ends share a core. The cluster knows which volumes exist (`cluster`), and decides which worker
//! holds one (`holding`). The kernel and the state directory know which are mounted here (`host`). This
//! process serves no file, so it may be killed at any moment.
//!
//! This crate knows neither the commands nor their arguments.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "see `quorumfs_local::output`"
)]

mod binds;
mod cluster;
mod contact;
mod csi;
mod docker;
mod holding;
mod host;
mod previous_release;
mod probes;
mod request;
mod turns;

use std::os::fd::FromRawFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use itertools::Itertools as _;
use nix::sys::stat::{Mode, umask};
use quorumfs_api_client::{Connection, Node};
use quorumfs_local::joined_mounts::FILESYSTEM_TYPE;
use quorumfs_local::output::say_aside;
use quorumfs_local::progress::poll;
use quorumfs_runtime::mount_table;
use tokio::signal::unix::{SignalKind, signal};

use cluster::Cluster;
use contact::Contact;
use docker::restarts::{Restarts, start_deferred};
use docker::single::Volume;
use docker::{Plugin, REPLY_TIMEOUT};
use host::Host;
use probes::Probes;

pub use csi::readiness::problem_of_plugin;
pub use host::durable_location;
pub use probes::Condition;
pub use request::{Access, VolumeName};

/// The time within which a running plugin learns a new CA.
pub const LEARNING_TIME: Duration = REFRESH_INTERVAL.saturating_add(REPLY_TIMEOUT);
/// Interval at which the plugin prepares for an outage, and looks after its mounts.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// Interval at which the plugin looks for starts that an outage has deferred. It costs no request.
const RESUME_INTERVAL: Duration = Duration::from_secs(2);
/// The usual directory in the cluster for the volumes of Docker and Podman.
pub const DEFAULT_DIRECTORY: &str = "volumes";
/// The usual state directory.
pub const DEFAULT_STATE: &str = "/run/quorumfs-volumes";
/// The socket of the CSI driver, below the state directory. Its directory contains nothing else, because pods
/// mount it.
pub const CSI_SOCKET: &str = ".csi/csi.sock";
/// The state of the CSI volumes, below the state directory.
const CSI_STATE: &str = ".csi-volumes";
/// Exit code for a failure that may end by itself. The usual code 2 tells systemd not to restart the plugin.
const EXIT_TEMPORARY: i32 = 1;

/// Returns the name and condition of each volume's mount below the state directory `state`, and of each
/// replaced mount that a container still uses.
pub fn mounted_volumes(state: &Path) -> Vec<(String, Condition)> {
    let table = mount_table::read().unwrap_or_default();
    let current = table
        .iter()
        .filter(|mount| mount.kind == FILESYSTEM_TYPE && mount.path.starts_with(state))
        .filter_map(|mount| Some((mount.path.parent()?, &mount.device, mount.path.clone())));
    let binds = binds::outside(state).unwrap_or_default();
    let bound = binds
        .iter()
        .filter_map(|bind| Some((Path::new(&bind.source), &bind.device, bind.path()?)))
        .filter(|(source, ..)| source.starts_with(state));
    let probes = Probes::default();
    let mounts = current.chain(bound).unique_by(|(_, device, _)| *device);
    Vec::from_iter(mounts.filter_map(|(directory, device, path)| {
        let name = directory.file_name()?.to_string_lossy().into();
        Some((name, probes.condition(device, &path)))
    }))
}

/// The settings of the plugin.
pub struct Options {
    /// The directory in the cluster that contains the volumes of Docker and Podman.
    pub directory: &'static str,
    /// Further mount options for every volume.
    pub mount_options: Option<String>,
    /// Whether containers with a restart policy are restarted when their mount has died.
    pub restart_containers: bool,
    /// The socket for Docker and Podman.
    pub socket: PathBuf,
    /// The local directory for the mount points and the [`CSI_SOCKET`].
    pub state: PathBuf,
}

/// Changes the access of the Docker or Podman volume `name` in `directory`.
pub fn set_access(node: &Node, directory: &str, name: &VolumeName, access: Access) -> anyhow::Result<()> {
    let path = format!("{}/{name}", checked(directory)?);
    Volume::at(&Cluster::new(&node.first_ready()?), &path)?.change(access)
}

fn checked(directory: &str) -> anyhow::Result<&str> {
    let directory = directory.trim_matches('/');
    ensure!(
        directory.split('/').all(|name| !matches!(name, "" | "." | "..")),
        "--directory must be a path below the root without `.` or `..`, such as `volumes`"
    );
    Ok(directory)
}

/// Serves requests until the process is terminated. The cluster need not be up yet.
pub fn run(connection: &'static Connection, options: &Options) -> anyhow::Result<()> {
    let directory = checked(options.directory)?;
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the volume plugin mounts filesystems; run it as root"
    );
    host::check_state(&options.state)?;
    // Report unusable credentials now, instead of with the first request. A file that cannot be read may be
    // on a late disk.
    if let Err(error) = Node::of(connection)
        && !error.is::<std::io::Error>()
    {
        return Err(error);
    }
    if let Err(error) = serve(connection, options, directory) {
        say_aside!("{error:#}");
        std::process::exit(EXIT_TEMPORARY);
    }
    Ok(())
}

fn serve(connection: &'static Connection, options: &Options, directory: &'static str) -> anyhow::Result<()> {
    // Only root may reach the socket, the tokens and the volumes.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let open = |state: &Path| Host::open(state, options.mount_options.clone()).map(Arc::new);
    let host = open(&options.state)?;
    let csi_host = open(&host.state.join(CSI_STATE))?;
    let listen =
        |socket: &Path| listen(socket).with_context(|| format!("cannot listen on {}", socket.display()));
    let inherited = inherited(&options.socket)?;
    let owns_socket = inherited.is_none();
    let listener = inherited.map_or_else(|| listen(&options.socket), Ok)?;
    // The path of the state directory may be too long for a socket, which must not take Docker's volumes
    // away.
    let csi_listener =
        listen(&host.state.join(CSI_SOCKET)).inspect_err(|error| say_aside!("CSI is off: {error:#}"));
    let location = durable_location(&options.state);
    let mut restarts = options.restart_containers.then(|| Restarts::load(&location));
    let contact = Arc::new(Contact::new(connection, location));
    let driver = csi::Driver::new(contact.clone(), csi_host.clone())?;
    let plugin = Plugin::new(contact, host.clone(), driver.drafts.clone(), directory);

    // Neither a slow cluster nor a slow engine may delay the other thread's work.
    let refreshed = plugin.clone();
    let repaired = plugin.clone();
    let reviewed = driver.clone();
    let refreshed_host = csi_host.clone();
    repeat(REFRESH_INTERVAL, move || {
        reviewed.start_review(refreshed.refresh(refreshed_host.clone()));
    })?;
    repeat(REFRESH_INTERVAL, move || {
        if let Some(restarts) = &mut restarts
            && let Err(error) = restarts.run(&host, |name| repaired.replace_if_dead(name))
        {
            say_aside!("cannot look for dead mounts: {error:#}");
        }
        host.tidy();
        csi_host.tidy();
    })?;
    // This is no restart, and `restart_containers` must not keep containers down after a power cut.
    let resumed = plugin.clone();
    repeat(RESUME_INTERVAL, move || resumed.resume(start_deferred))?;

    sd_notify::notify(&[sd_notify::NotifyState::Ready]).context("cannot notify systemd")?;
    say_aside!(
        "serving the volumes in /{directory} on {}",
        options.socket.display()
    );

    let docker = async {
        anyhow::Ok(axum::serve(tokio::net::UnixListener::from_std(listener)?, plugin.router()).await?)
    };
    let csi = async {
        match csi_listener {
            Ok(listener) => driver.serve(tokio::net::UnixListener::from_std(listener)?).await,
            Err(_) => Ok(()),
        }
    };
    quorumfs_runtime::block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        tokio::select! {
            result = futures::future::try_join(docker, csi) => return result.map(drop),
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        // Docker would wait for this socket in every request about volumes.
        if owns_socket {
            std::fs::remove_file(&options.socket).ok();
        }
        // Dropping the runtime would wait for running requests.
        std::process::exit(0)
    })
}

/// Calls `work` on a thread of its own, now and after each `interval`.
fn repeat(interval: Duration, mut work: impl FnMut() + Send + 'static) -> std::io::Result<()> {
    let work = move || {
        poll::<()>(interval, || {
            work();
            Ok(None)
        })
    };
    std::thread::Builder::new().spawn(work).map(drop)
}

/// Returns the listener on `socket`, if systemd has passed it.
fn inherited(socket: &Path) -> anyhow::Result<Option<UnixListener>> {
    for descriptor in sd_notify::listen_fds()? {
        // SAFETY: systemd has opened the descriptor for this process, which takes it only here.
        let listener = unsafe { UnixListener::from_raw_fd(descriptor) };
        if listener.local_addr()?.as_pathname() == Some(socket) {
            listener.set_nonblocking(true)?;
            return Ok(Some(listener));
        }
    }
    Ok(None)
}

/// Binds the socket, replacing one that an earlier process has left behind.
fn listen(socket: &Path) -> anyhow::Result<UnixListener> {
    if let Some(parent) = socket.parent() {
        std::fs::create_dir_all(parent)?;
    }
    if let Ok(found) = socket.symlink_metadata() {
        ensure!(
            found.file_type().is_socket() && UnixStream::connect(socket).is_err(),
            "the path is in use; choose another one with --socket"
        );
        std::fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}
