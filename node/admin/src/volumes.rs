//! `quorumfs volume-plugin`: serves Docker's volume plugin protocol, which Podman also uses, on a Unix socket.
//!
//! The cluster knows which volumes exist (`catalog`), and the kernel and the state directory know which are mounted here (`host`).
//! This process remembers nothing and serves no file, so it may be killed at any moment. Changes to one volume take turns; a
//! volume that waits for the cluster does not delay the others.

mod catalog;
mod host;
mod request;

use std::collections::HashMap;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Weak};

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
use catalog::Catalog;
use host::Host;
use request::{Request, VolumeName};

const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1+json";

struct Plugin {
    arguments: &'static Arguments,
    directory: &'static str,
    host: Host,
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
    // Report unusable credential files now, instead of with the first request.
    Node::of(arguments)?;
    // Only root may reach the socket, the tokens and the volumes.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let host = Host::open(&options.state, options.mount_options.clone())?;
    let listener =
        listen(&options.socket).with_context(|| format!("cannot listen on {}", options.socket.display()))?;
    let plugin = Arc::new(Plugin {
        arguments,
        directory,
        host,
        turns: Mutex::default(),
    });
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
    fn call(&self, method: &str, body: &[u8]) -> anyhow::Result<Value> {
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

    /// Reads the credentials again, because they may have been renewed, or created after this process started.
    fn catalog(&self) -> anyhow::Result<Catalog<'static>> {
        Catalog::connect(&Node::of(self.arguments)?, self.directory)
    }

    fn describe(&self, name: &VolumeName) -> anyhow::Result<Value> {
        let path = self.host.mounted_at(name)?.unwrap_or_default();
        Ok(json!({"Name": name, "Mountpoint": path.to_string_lossy()}))
    }

    fn list(&self) -> anyhow::Result<Value> {
        let names = self.catalog()?.names()?;
        let volumes: anyhow::Result<Vec<Value>> = names.iter().map(|name| self.describe(name)).collect();
        Ok(json!({"Volumes": volumes?}))
    }

    fn get(&self, name: &VolumeName) -> anyhow::Result<Value> {
        // The engines take any error to mean that the volume is gone, so a mounted one is reported without the cluster.
        if self.host.mounted_at(name)?.is_none() {
            self.catalog()?.require(name)?;
        }
        Ok(json!({"Volume": self.describe(name)?}))
    }

    fn create(&self, request: &Request) -> anyhow::Result<()> {
        let limits = request.limits()?;
        self.catalog()?.create(&request.name, limits)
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
        self.catalog()?.remove(name)
    }

    fn mount(&self, request: &Request) -> anyhow::Result<()> {
        self.host.acquire(&request.name, &request.user, || {
            let catalog = self.catalog()?;
            catalog.require(&request.name)?;
            catalog.renew_token(&request.name)
        })
    }

    fn unmount(&self, request: &Request) -> anyhow::Result<()> {
        self.host.release(&request.name, &request.user)
    }
}
