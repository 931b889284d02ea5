//! `quorumfs volume-plugin`: serves Docker's volume plugin protocol, which Podman also uses, on a Unix socket.
//!
//! The cluster knows which volumes exist (`catalog`), and the kernel and the state directory know which are mounted here (`host`).
//! A stored copy of the names (`known`) bridges outages. This process serves no file, so it may be killed at any moment. Changes to
//! one volume take turns; a volume that waits for the cluster does not delay the others.

mod catalog;
mod contact;
pub mod host;
mod known;
mod request;

use std::collections::HashMap;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse;
use nix::sys::stat::{Mode, umask};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::arguments::{Arguments, VolumePluginArgs};
use crate::node::Node;
use crate::output::complain;
use crate::progress::poll;
use catalog::{Catalog, QUORUM_TIMEOUT};
use contact::Contact;
use host::Host;
use known::{KnownVolumes, Names};
use request::{Request, VolumeName};

pub use catalog::TOKEN_PREFIX;

/// The time within which a running plugin learns a new CA.
pub const LEARNING_TIME: Duration = REFRESH_INTERVAL.saturating_add(REPLY_TIMEOUT);
const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1+json";
/// Interval at which the names are fetched, so that the volumes of other machines are known before an outage.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// Time after which a remembered response is given. It allows for one dead node, and is below Podman's default timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of names in [`Plugin::unanswered`].
const UNANSWERED_MAX: usize = 1_000;
/// Exit code for a failure that may end by itself. The usual code 2 tells systemd not to restart the plugin.
const EXIT_TEMPORARY: i32 = 1;

struct Plugin {
    contact: Contact,
    directory: &'static str,
    host: Host,
    known: Mutex<KnownVolumes>,
    /// When the queries to the cluster began to fail.
    outage: Mutex<Option<Instant>>,
    /// The names that an engine has looked up in vain during the outage.
    unanswered: Mutex<Names>,
    /// A lock for each volume that is being changed.
    turns: Mutex<HashMap<VolumeName, Weak<Mutex<()>>>>,
}

/// Serves requests until the process is terminated. The cluster need not be up yet.
pub fn run(arguments: &'static Arguments, options: &'static VolumePluginArgs) -> anyhow::Result<()> {
    let directory = options.directory.trim_matches('/');
    ensure!(
        directory.split('/').all(|name| !matches!(name, "" | "." | "..")),
        "--directory must be a path below the root without `.` or `..`, such as `volumes`"
    );
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the volume plugin mounts filesystems; run it as root"
    );
    host::check_state(&options.state)?;
    // Report unusable credentials now, instead of with the first request. A file that cannot be read may be on a late disk.
    if let Err(error) = Node::of(arguments)
        && !error.is::<std::io::Error>()
    {
        return Err(error);
    }
    if let Err(error) = serve(arguments, options, directory) {
        complain!("{error:#}");
        std::process::exit(EXIT_TEMPORARY);
    }
    Ok(())
}

fn serve(
    arguments: &'static Arguments,
    options: &VolumePluginArgs,
    directory: &'static str,
) -> anyhow::Result<()> {
    // Only root may reach the socket, the tokens and the volumes.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let host = Host::open(&options.state, options.mount_options.clone())?;
    let listener =
        listen(&options.socket).with_context(|| format!("cannot listen on {}", options.socket.display()))?;
    let location = host::durable_location(&options.state);
    let plugin = Arc::new(Plugin {
        contact: Contact::new(arguments, location.clone()),
        directory,
        host,
        known: Mutex::new(KnownVolumes::load(location, directory)),
        outage: Mutex::default(),
        unanswered: Mutex::default(),
        turns: Mutex::default(),
    });
    let refreshed = plugin.clone();
    std::thread::Builder::new().spawn(move || {
        poll::<()>(REFRESH_INTERVAL, || {
            // `query` logs the start of an outage.
            let _ = refreshed.query(Duration::ZERO, |plugin, catalog| {
                // An older node does not report its CA, and the next query meets any other error too.
                let _ = plugin.contact.learn(&catalog.node);
                plugin.fetch_names(catalog)
            });
            Ok(None)
        })
    })?;
    let router = axum::Router::new().fallback(respond).with_state(plugin);
    sd_notify::notify(&[sd_notify::NotifyState::Ready]).context("cannot notify systemd")?;
    complain!(
        "serving the volumes in /{directory} on {}",
        options.socket.display()
    );
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async { axum::serve(tokio::net::UnixListener::from_std(listener)?, router).await })?;
    Ok(())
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

async fn respond(State(plugin): State<Arc<Plugin>>, uri: Uri, body: Bytes) -> impl IntoResponse {
    // A blocking task runs to its end even if the engine stops waiting.
    let result = tokio::task::spawn_blocking(move || plugin.call(uri.path(), &body)).await;
    let (status, body) = match result.unwrap_or_else(|panic| Err(panic.into())) {
        Ok(body) => (StatusCode::OK, body),
        // Podman ignores `Err` in a response with the status 200.
        Err(error) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            json!({"Err": format!("{error:#}")}),
        ),
    };
    (status, [(header::CONTENT_TYPE, CONTENT_TYPE)], body.to_string())
}

impl Plugin {
    fn call(self: &Arc<Self>, method: &str, body: &[u8]) -> anyhow::Result<Value> {
        let change = match method {
            "/Plugin.Activate" => return Ok(json!({"Implements": ["VolumeDriver"]})),
            "/VolumeDriver.Capabilities" => return Ok(json!({"Capabilities": {"Scope": "global"}})),
            "/VolumeDriver.List" => return self.list(),
            "/VolumeDriver.Get" => return self.get(&Request::parse(body)?.name),
            "/VolumeDriver.Path" => return self.describe(&Request::parse(body)?.name),
            "/VolumeDriver.Create" => Plugin::create,
            "/VolumeDriver.Remove" => Plugin::remove,
            "/VolumeDriver.Mount" => Plugin::mount,
            "/VolumeDriver.Unmount" => Plugin::unmount,
            _ => bail!("{method} is not part of the volume plugin protocol"),
        };
        let request = Request::parse(body)?;
        let turn = self.turn(&request.name);
        let _turn = turn.lock();
        change(self, &request).inspect_err(|error| complain!("{method} {}: {error:#}", request.name))?;
        self.describe(&request.name)
    }

    fn turn(&self, name: &VolumeName) -> Arc<Mutex<()>> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(name.clone(), Arc::downgrade(&turn));
        turn
    }

    fn catalog(&self, timeout: Duration) -> anyhow::Result<Catalog> {
        Catalog::connect(&self.contact.nodes(&self.host)?, self.directory, timeout)
    }

    /// Runs `query`, waiting up to `timeout` for a quorum. A query that takes too long continues in the background.
    fn query<T: Send + 'static>(
        self: &Arc<Self>,
        timeout: Duration,
        query: impl FnOnce(&Plugin, &Catalog) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (plugin, (sender, receiver)) = (self.clone(), mpsc::channel());
        // An outage that is longer than an election gets one attempt, because Docker's local volumes wait for this too.
        let retry_for =
            timeout.saturating_sub(self.outage.lock().map_or(Duration::ZERO, |since| since.elapsed()));
        std::thread::Builder::new().spawn(move || {
            let result = plugin
                .catalog(retry_for)
                .and_then(|catalog| query(&plugin, &catalog));
            let mut outage = plugin.outage.lock();
            match &result {
                Ok(_) => *outage = None,
                Err(error) if outage.is_none() => {
                    complain!("reporting the last known volumes until this is resolved: {error:#}");
                    *outage = Some(Instant::now());
                }
                Err(_) => {}
            }
            let _ = sender.send(result);
        })?;
        receiver
            .recv_timeout(timeout + REPLY_TIMEOUT)
            .ok()
            .context("the cluster does not respond; check QUORUMFS_NODE and `quorumfs status`")?
    }

    fn fetch_names(&self, catalog: &Catalog) -> anyhow::Result<Names> {
        let version = self.known.lock().version();
        let names = catalog.names()?;
        self.known
            .lock()
            .update(version, |known| known.clone_from(&names));
        for name in std::mem::take(&mut *self.unanswered.lock()).intersection(&names) {
            complain!(
                "the volume {name} was requested during an outage, before this machine knew of it. Docker may have created an \
                 empty local volume instead; check the driver in `docker volume inspect {name}`"
            );
        }
        Ok(names)
    }

    fn fetch_existence(&self, catalog: &Catalog, name: &VolumeName) -> anyhow::Result<bool> {
        let version = self.known.lock().version();
        let exists = catalog.exists(name)?;
        if exists {
            self.known.lock().add(name);
        } else {
            self.forget(version, name);
        }
        Ok(exists)
    }

    fn forget(&self, version: u64, name: &VolumeName) {
        self.known
            .lock()
            .update(version, |known| known.retain(|other| other != name));
    }

    fn describe(&self, name: &VolumeName) -> anyhow::Result<Value> {
        let path = self.host.mounted_at(name)?.unwrap_or_default();
        Ok(json!({"Name": name, "Mountpoint": path.to_string_lossy()}))
    }

    fn list(self: &Arc<Self>) -> anyhow::Result<Value> {
        let known = self.known.lock().names().cloned();
        let names = match known {
            Some(known) => self.query(Duration::ZERO, Plugin::fetch_names).unwrap_or(known),
            None => self.query(QUORUM_TIMEOUT, Plugin::fetch_names)?,
        };
        let volumes: anyhow::Result<Vec<Value>> = names.iter().map(|name| self.describe(name)).collect();
        Ok(json!({"Volumes": volumes?}))
    }

    fn get(self: &Arc<Self>, name: &VolumeName) -> anyhow::Result<Value> {
        let is_known = self
            .known
            .lock()
            .names()
            .is_some_and(|names| names.contains(name));
        let wanted = name.clone();
        let fetch = move |plugin: &Plugin, catalog: &Catalog| plugin.fetch_existence(catalog, &wanted);
        // The engines take any error to mean that the volume is gone.
        let exists = if self.host.mounted_at(name)?.is_some() {
            true
        } else if is_known {
            self.query(Duration::ZERO, fetch).unwrap_or(true)
        } else {
            self.query(QUORUM_TIMEOUT, fetch).inspect_err(|_| {
                let mut unanswered = self.unanswered.lock();
                if unanswered.len() < UNANSWERED_MAX {
                    unanswered.insert(name.clone());
                }
            })?
        };
        ensure!(
            exists,
            "no such volume: the cluster has no directory /{}/{name}",
            self.directory
        );
        Ok(json!({"Volume": self.describe(name)?}))
    }

    fn create(&self, request: &Request) -> anyhow::Result<()> {
        let limits = request.limits()?;
        self.catalog(QUORUM_TIMEOUT)?.create(&request.name, limits)?;
        self.known.lock().add(&request.name);
        Ok(())
    }

    fn remove(&self, request: &Request) -> anyhow::Result<()> {
        let name = &request.name;
        self.host.unmount_if_unused(name)?;
        if let Some(path) = self.host.mounted_at(name)? {
            bail!(
                "the volume {name} is in use on this machine; stop its containers or, if there are none, run `umount {}`",
                path.display()
            );
        }
        let version = self.known.lock().version();
        self.catalog(QUORUM_TIMEOUT)?.remove(name)?;
        self.forget(version, name);
        self.host.forget(name)
    }

    fn mount(&self, request: &Request) -> anyhow::Result<()> {
        let name = &request.name;
        // A mount follows its directory, and another volume may have taken the name. A working mount must not depend on the
        // HTTP API, though.
        if let Some(string) = self.host.token_of(name)
            && let Ok(Some(path)) = self
                .catalog(Duration::ZERO)
                .and_then(|catalog| catalog.moved_to(name, &string))
                .inspect_err(|error| {
                    complain!("cannot check whether the volume {name} was renamed: {error:#}")
                })
        {
            self.host.unmount_if_unused(name)?;
            ensure!(
                self.host.mounted_at(name)?.is_none(),
                "the directory that this machine has mounted as the volume {name} is now /{path}; move it back, or stop its containers first"
            );
        }
        self.host.acquire(&request.name, &request.user, || {
            let catalog = self.catalog(QUORUM_TIMEOUT)?;
            catalog.require(&request.name)?;
            self.known.lock().add(&request.name);
            catalog.renew_token(&request.name)
        })
    }

    fn unmount(&self, request: &Request) -> anyhow::Result<()> {
        self.host.release(&request.name, &request.user)
    }
}
