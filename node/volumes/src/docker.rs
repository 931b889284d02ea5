//! Serves Docker's volume plugin protocol, which Podman also uses.
//!
//! The cluster knows which volumes exist (`catalog`), and a stored copy of the names (`known`) bridges
//! outages.
//!
//! Invariant: a known volume is mounted and unmounted without the cluster, because an engine repeats neither
//! a failed start at boot nor an unmount.

mod catalog;
mod known;
pub mod restarts;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse;
use parking_lot::Mutex;
use quorumfs_local::output::complain;
use serde_json::{Value, json};

use self::catalog::{Catalog, Standing};
use self::known::{KnownVolumes, Names};
use super::cluster::QUORUM_TIMEOUT;
use super::contact::Contact;
use super::host::{Host, Unmount, durable_location};
use super::request::{Request, VolumeName};

/// Time after which a remembered response is given. It allows for one dead node, and is below Podman's
/// default timeout.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1+json";
/// Maximum number of names in [`Plugin::unanswered`].
const UNANSWERED_MAX: usize = 1_000;

pub struct Plugin {
    contact: Arc<Contact>,
    directory: &'static str,
    host: Arc<Host>,
    known: Mutex<KnownVolumes>,
    /// When the queries to the cluster began to fail.
    outage: Mutex<Option<Instant>>,
    /// The names that an engine has looked up in vain during the outage.
    unanswered: Mutex<Names>,
    /// The volumes that were mounted during the outage, without a check of their directories.
    unchecked: Mutex<Names>,
    has_adopted: AtomicBool,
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
    pub fn new(contact: Arc<Contact>, host: Arc<Host>, directory: &'static str) -> Arc<Plugin> {
        Arc::new(Plugin {
            known: Mutex::new(KnownVolumes::load(durable_location(&host.state), directory)),
            contact,
            directory,
            host,
            outage: Mutex::default(),
            unanswered: Mutex::default(),
            unchecked: Mutex::default(),
            has_adopted: AtomicBool::new(false),
        })
    }

    pub fn router(self: Arc<Self>) -> axum::Router {
        axum::Router::new().fallback(respond).with_state(self)
    }

    /// Brings up to date what this machine needs during an outage, also for the volumes of `csi_host`.
    /// Returns whether the cluster has responded in time.
    pub fn refresh(self: &Arc<Self>, csi_host: Arc<Host>) -> bool {
        // `query` logs the start of an outage.
        let refreshed = self.query(Duration::ZERO, move |plugin, catalog| {
            // An older node reports no CA and takes no key. The next query meets any other error too.
            let _ = plugin.contact.learn(&catalog.cluster.node);
            plugin.fetch_names(catalog)?;
            plugin.check_directories(catalog)?;
            plugin.adopt_volumes(catalog)?;
            plugin.host.update_mount_strings(&catalog.cluster)?;
            csi_host.update_mount_strings(&catalog.cluster)
        });
        refreshed.is_ok()
    }

    fn check_directories(&self, catalog: &Catalog) -> anyhow::Result<()> {
        let unchecked = self.unchecked.lock().clone();
        for name in unchecked {
            let string = self.host.mount_string(&name);
            match string
                .map(|string| catalog.standing(&name, &string))
                .transpose()?
            {
                Some(Standing::Moved(path)) => complain!(
                    "the volume {name} was mounted during an outage, and its directory is now /{path}; move it back, or restart its containers"
                ),
                Some(Standing::Rejected) => complain!(
                    "the volume {name} was mounted during an outage, but its token was revoked or its directory deleted; restart its containers"
                ),
                Some(Standing::Valid) | None => {}
            }
            self.unchecked.lock().remove(&name);
        }
        Ok(())
    }

    /// Obtains mount strings for the idle volumes that version 0.3 has used on this machine, which stored
    /// none.
    fn adopt_volumes(&self, catalog: &Catalog) -> anyhow::Result<()> {
        if self.has_adopted.load(Ordering::Relaxed) {
            return Ok(());
        }
        for name in catalog.used_here()? {
            if let Some(_turn) = self.host.turns.of(&name).try_lock()
                && self.host.mount_string(&name).is_none()
                && self.host.mounted(&name)?.is_none()
            {
                catalog.renew_token(&name, |string| self.host.store(&name, string))?;
            }
        }
        self.has_adopted.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Replaces a dead mount that still has users. Podman asks for a mount only when a volume gets its first
    /// container.
    pub fn replace_if_dead(self: &Arc<Self>, name: &VolumeName) -> anyhow::Result<()> {
        let turn = self.host.turns.of(name);
        let _turn = turn.lock();
        match self.host.mounted(name)? {
            Some(mount) if self.host.is_dead(&mount) => self.acquire(name, None),
            _ => Ok(()),
        }
    }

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
        let turn = self.host.turns.of(&request.name);
        let _turn = turn.lock();
        change(self, &request).inspect_err(|error| complain!("{method} {}: {error:#}", request.name))?;
        self.describe(&request.name)
    }

    fn catalog(&self, timeout: Duration) -> anyhow::Result<Catalog> {
        Ok(Catalog {
            cluster: self.contact.connect(timeout)?,
            directory: self.directory,
        })
    }

    /// Runs `query`, waiting up to `timeout` for a quorum. A query that takes too long continues in the
    /// background.
    fn query<T: Send + 'static>(
        self: &Arc<Self>,
        timeout: Duration,
        query: impl FnOnce(&Plugin, &Catalog) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (plugin, (sender, receiver)) = (self.clone(), mpsc::channel());
        // An outage that is longer than an election gets one attempt, because Docker's local volumes wait for
        // this too.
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
        let path = self
            .host
            .mounted(name)?
            .map(|mount| mount.path)
            .unwrap_or_default();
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
        let exists = if self.host.mounted(name)?.is_some() {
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

    fn create(self: &Arc<Self>, request: &Request) -> anyhow::Result<()> {
        let (name, limits) = (&request.name, request.limits()?);
        let catalog = self.catalog(QUORUM_TIMEOUT)?;
        catalog.create(name, limits)?;
        self.known.lock().add(name);
        // The token records that this machine needs the volume.
        if let Some(string) = self.host.mount_string(name)
            && let Standing::Valid = catalog.standing(name, &string)?
        {
            return Ok(());
        }
        // The stored string must remain that of the mount, which may belong to an earlier volume of this
        // name.
        let is_mounted = self.host.mounted(name)?.is_some();
        catalog.renew_token(name, |string| {
            if is_mounted {
                Ok(())
            } else {
                self.host.store(name, string)
            }
        })
    }

    fn remove(self: &Arc<Self>, request: &Request) -> anyhow::Result<()> {
        let name = &request.name;
        // The list of users is ignored, because it still names the containers of an engine that was killed.
        match self.host.unmount(name)? {
            Unmount::Done => {}
            Unmount::InUse => bail!("the volume {name} is in use on this machine; stop its containers first"),
            Unmount::Committing => {
                bail!("the volume {name} is still committing its changes; check `quorumfs status`")
            }
        }
        let version = self.known.lock().version();
        self.catalog(QUORUM_TIMEOUT)?.remove(name)?;
        self.forget(version, name);
        self.host.forget(name)
    }

    fn mount(self: &Arc<Self>, request: &Request) -> anyhow::Result<()> {
        self.acquire(&request.name, Some(&request.user))
    }

    fn acquire(self: &Arc<Self>, name: &VolumeName, user: Option<&str>) -> anyhow::Result<()> {
        let (stored, wanted) = (self.host.mount_string(name), name.clone());
        // A mount follows its directory, and another volume may have taken the name.
        let standing = match stored.clone() {
            Some(string) => self.query(Duration::ZERO, move |_, catalog| {
                // The nodes or the CA may have been replaced since the last refresh.
                let present = catalog.cluster.directions()?.apply(&string);
                Ok((catalog.standing(&wanted, &string)?, Some(present)))
            }),
            None => Ok((Standing::Rejected, None)),
        };
        if let Ok((Standing::Moved(path), _)) = &standing {
            self.host.unmount_if_unused(name)?;
            ensure!(
                self.host
                    .mounted(name)?
                    .is_none_or(|mount| self.host.is_dead(&mount)),
                "the directory that this machine has mounted as the volume {name} is now /{path}; move it back, or stop its containers first"
            );
        }
        let renew_and_mount = || {
            let catalog = self.catalog(QUORUM_TIMEOUT)?;
            catalog.renew_token(name, |string| self.host.store(name, string))?;
            self.known.lock().add(name);
            self.host.mount(name, "defaults")
        };
        let start = || match (stored, standing) {
            (_, Ok((Standing::Valid, Some(string)))) => {
                self.host.store(name, &string)?;
                self.host.mount(name, "defaults").or_else(|_| renew_and_mount())
            }
            (Some(string), Err(error)) => {
                complain!(
                    "mounting the volume {name}, whose containers wait until this is resolved: {error:#}"
                );
                self.host.store(name, &string)?;
                self.unchecked.lock().insert(name.clone());
                self.host.mount(name, "mount-timeout=none")
            }
            _ => renew_and_mount(),
        };
        self.host.acquire(name, user, start).map(drop)
    }

    fn unmount(self: &Arc<Self>, request: &Request) -> anyhow::Result<()> {
        let name = &request.name;
        self.host
            .change_users(name, |users| users.retain(|user| *user != request.user))?;
        if self.host.unmount_if_unused(name)? == Unmount::Committing {
            complain!("the volume {name} stays mounted until the cluster has committed its changes");
        }
        Ok(())
    }
}
