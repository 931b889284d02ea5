//! Serves Docker's volume plugin protocol, which Podman also uses.
//!
//! The cluster knows which volumes exist (`catalog`), and a stored copy of the names (`known`) bridges
//! outages.
//!
//! Invariants:
//! - No volume is handed out during an outage, because an engine that touches it would hang with all its
//!   containers. Engines do not repeat a failed start, so the plugin does that later (`restarts`).
//! - A volume is unmounted without the cluster, because an engine does not repeat an unmount either.

mod access;
mod caller;
mod catalog;
mod known;
mod marks;
pub mod restarts;
pub mod single;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use axum::body::Bytes;
use axum::extract::connect_info::IntoMakeServiceWithConnectInfo;
use axum::extract::{ConnectInfo, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse;
use parking_lot::Mutex;
use quorumfs_api::access::TokenView;
use quorumfs_local::output::say_aside;
use serde_json::{Value, json};

use self::caller::Caller;
use self::catalog::{Catalog, TokenStatus, is_of_pod};
use self::known::{KnownVolumes, Names};
use self::restarts::DEFERRED;
use super::cluster::QUORUM_TIMEOUT;
use super::contact::Contact;
use super::csi::drafts::Drafts;
use super::holding::holds;
use super::host::{Host, Unmount, durable_location};
use super::request::{Access, Request, VolumeName};

/// Time after which a remembered response is given. It allows for one dead node, and is below Podman's
/// default timeout.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which a start waits for an election. At boot, the engine's other containers wait too.
const START_TIMEOUT: Duration = Duration::from_secs(8);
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
    /// The volumes that an engine has asked for, and that this machine does not protect yet.
    asked: Mutex<Names>,
    /// The volumes whose containers could not start during an outage.
    deferred: Mutex<KnownVolumes>,
    /// Those of them for which Podman was starting all containers, as it does at boot.
    deferred_at_boot: Mutex<Names>,
    /// Whether this process has decided the access of this machine's unmarked volumes.
    has_decided: AtomicBool,
    drafts: Arc<Drafts>,
}

async fn respond(
    State(plugin): State<Arc<Plugin>>,
    ConnectInfo(caller): ConnectInfo<Caller>,
    uri: Uri,
    body: Bytes,
) -> impl IntoResponse {
    // A blocking task runs to its end even if the engine stops waiting.
    let result = tokio::task::spawn_blocking(move || plugin.call(uri.path(), &body, caller)).await;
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
    pub fn new(
        contact: Arc<Contact>,
        host: Arc<Host>,
        drafts: Arc<Drafts>,
        directory: &'static str,
    ) -> Arc<Plugin> {
        let list = |place| {
            Mutex::new(KnownVolumes::load(
                durable_location(&host.state).join(place),
                directory,
            ))
        };
        Arc::new(Plugin {
            known: list(""),
            deferred: list(".deferred"),
            deferred_at_boot: Mutex::default(),
            has_decided: AtomicBool::new(false),
            drafts,
            contact,
            directory,
            host,
            outage: Mutex::default(),
            unanswered: Mutex::default(),
            asked: Mutex::default(),
        })
    }

    pub fn router(self: Arc<Self>) -> IntoMakeServiceWithConnectInfo<axum::Router, Caller> {
        axum::Router::new()
            .fallback(respond)
            .with_state(self)
            .into_make_service_with_connect_info()
    }

    /// Brings up to date what this machine needs during an outage, also for the volumes of `csi_host`.
    /// Returns whether the cluster has responded in time.
    pub fn refresh(self: &Arc<Self>, csi_host: Arc<Host>) -> bool {
        // `query` logs the start of an outage.
        let refreshed = self.query(Duration::ZERO, move |plugin, catalog| {
            // The next refresh tries again, and the next request meets an outage too.
            let _ = plugin.contact.learn(&catalog.cluster.node);
            plugin.fetch_names(catalog)?;
            plugin.host.update_mount_strings(&catalog.cluster)?;
            csi_host.update_mount_strings(&catalog.cluster)?;
            // A fenced worker may change nothing, but has no outage.
            if let Err(error) = plugin
                .decide_once(catalog)
                .and(plugin.release_unused(catalog, None))
                .and(plugin.protect_asked(catalog))
            {
                say_aside!("cannot release or protect a volume yet: {error:#}");
            }
            for directory in [plugin.directory, crate::csi::ids::TOP] {
                if let Err(error) = catalog.cluster.close(directory, false) {
                    say_aside!("cannot close /{directory} to other users yet: {error:#}");
                }
            }
            Ok(())
        });
        refreshed.is_ok()
    }

    /// Protects the volumes of an earlier release, whose containers may run for long without another mount.
    fn decide_once(&self, catalog: &Catalog) -> anyhow::Result<()> {
        if self.has_decided.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut result = Ok(());
        for name in catalog.used_here()? {
            let turn = self.host.turns.of(&name);
            let _turn = turn.lock();
            result = result.and(catalog.volume(&name)?.decide(&self.drafts).map(drop));
        }
        self.has_decided.store(result.is_ok(), Ordering::Relaxed);
        result
    }

    /// Releases the single-worker volumes whose mounts have ended, or only the one that was just `unmounted`.
    /// The session and the process of that one may linger.
    fn release_unused(&self, catalog: &Catalog, unmounted: Option<&VolumeName>) -> anyhow::Result<()> {
        // The refresh may have that volume's turn, but must itself wait for none.
        let timeout = unmounted.map_or(Duration::ZERO, |_| REPLY_TIMEOUT);
        let tokens = catalog.cluster.tokens()?;
        for (token, is_used) in &tokens {
            if let Some(name) = catalog.own_volume(token)
                && unmounted.is_none_or(|only| *only == name)
                && let Some(_turn) = self.host.turns.of(&name).try_lock_for(timeout)
            {
                let volume = catalog.volume(&name)?;
                // A mount from before the volume became single has another token than the holder's.
                let is_stored = |(other, _): &(TokenView, bool)| {
                    other.directory == token.directory
                        && !other.missing
                        && self.host.has_token(&name, &other.id)
                };
                if tokens.iter().any(is_stored) && self.host.has_saved_queue(&name) {
                    // This commits the queue. Without users, the mount is tidied up afterwards.
                    self.host
                        .acquire(&name, None, || self.host.mount(&name, "defaults"))?;
                } else if !holds(token, volume.holding().id) {
                    // A restore revives the token that the deleted directory had.
                    if !is_used
                        && !is_of_pod(token, &token.directory)
                        && volume.marks().read()? == Some(Access::Single)
                    {
                        catalog.cluster.revoke(token)?;
                    }
                } else if self.host.mounted(&name)?.is_none() {
                    // After a rename, the token's mount has another name.
                    let is_last = self.host.has_token(&name, &token.id);
                    if !is_used || (is_last && (unmounted.is_some() || self.host.has_exited(&name))) {
                        volume.release()?;
                    }
                }
            }
        }
        Ok(())
    }

    fn protect_asked(&self, catalog: &Catalog) -> anyhow::Result<()> {
        let asked = self.asked.lock().clone();
        for name in asked {
            if let Some(_turn) = self.host.turns.of(&name).try_lock() {
                if self.asked.lock().contains(&name) && catalog.exists(&name)? {
                    catalog.protect(&name, false)?;
                }
                self.asked.lock().remove(&name);
            }
        }
        Ok(())
    }

    /// Passes the volumes whose containers could not start to `start`, once the outage is over. It is told
    /// whether that happened at boot.
    pub fn resume(&self, start: impl Fn(&VolumeName, bool)) {
        let names = self.deferred.lock().names().cloned().unwrap_or_default();
        for name in names.iter().filter(|_| self.outage.lock().is_none()) {
            let version = self.deferred.lock().version();
            let is_boot = self.deferred_at_boot.lock().remove(name);
            start(name, is_boot);
            self.deferred.lock().forget(version, name);
        }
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

    fn call(self: &Arc<Self>, method: &str, body: &[u8], caller: Caller) -> anyhow::Result<Value> {
        let change = match method {
            "/Plugin.Activate" => return Ok(json!({"Implements": ["VolumeDriver"]})),
            "/VolumeDriver.Capabilities" => return Ok(json!({"Capabilities": {"Scope": "global"}})),
            "/VolumeDriver.List" => return self.list(),
            "/VolumeDriver.Get" => return self.get(&Request::parse(body)?.name, caller),
            "/VolumeDriver.Path" => return self.describe(&Request::parse(body)?.name),
            "/VolumeDriver.Create" => Plugin::create,
            "/VolumeDriver.Remove" => Plugin::remove,
            "/VolumeDriver.Mount" => Plugin::mount,
            "/VolumeDriver.Unmount" => Plugin::unmount,
            _ => bail!("{method} is not part of the volume plugin protocol"),
        };
        let request = Request::parse(body)?;
        let turn = self.host.turns.of(&request.name);
        let guard = turn.lock();
        if let Err(error) = change(self, &request) {
            say_aside!("{method} {}: {error:#}", request.name);
            if error.to_string() == DEFERRED {
                if caller.starts_all {
                    self.deferred_at_boot.lock().insert(request.name.clone());
                }
                self.deferred.lock().add(&request.name);
            }
            return Err(error);
        }
        let volume = self.describe(&request.name);
        drop(guard);
        if method == "/VolumeDriver.Unmount" {
            // After a failure, the refresh releases it.
            let _ = self.query(Duration::ZERO, move |plugin, catalog| {
                plugin.release_unused(catalog, Some(&request.name))
            });
        }
        volume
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
        let plugin = self.clone();
        let (sender, receiver) = mpsc::channel();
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
                    say_aside!("reporting the last known volumes until this is resolved: {error:#}");
                    *outage = Some(Instant::now());
                }
                Err(_) => {}
            }
            let _ = sender.send(result);
        })?;
        receiver
            .recv_timeout(retry_for + REPLY_TIMEOUT)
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
            say_aside!(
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
            self.known.lock().forget(version, name);
        }
        Ok(exists)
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

    fn get(self: &Arc<Self>, name: &VolumeName, caller: Caller) -> anyhow::Result<Value> {
        ensure!(
            !caller.has_options,
            "no such volume until its options are checked"
        );
        let is_known = self.known.lock().contains(name);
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
        // An engine sends no Create for a volume that exists.
        if !caller.is_listing {
            self.asked.lock().insert(name.clone());
        }
        let mut volume = self.describe(name)?;
        let wanted = name.clone();
        if self.outage.lock().is_none() {
            let status = self.query(Duration::ZERO, move |plugin, catalog| {
                // The refresh tries again, and logs a failure.
                let _ = plugin.protect_asked(catalog);
                Ok(catalog.status(&wanted).ok())
            });
            volume["Status"] = json!(status.ok());
        }
        Ok(json!({"Volume": volume}))
    }

    fn create(self: &Arc<Self>, request: &Request) -> anyhow::Result<()> {
        let name = &request.name;
        let settings = request.settings()?;
        self.catalog(QUORUM_TIMEOUT)?
            .create(name, &settings, &self.drafts)?;
        self.known.lock().add(name);
        Ok(())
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
        self.asked.lock().remove(name);
        let version = self.known.lock().version();
        self.catalog(QUORUM_TIMEOUT)?.remove(name)?;
        self.known.lock().forget(version, name);
        self.host.forget(name)
    }

    fn mount(self: &Arc<Self>, request: &Request) -> anyhow::Result<()> {
        self.acquire(&request.name, Some(&request.user))
    }

    fn acquire(self: &Arc<Self>, name: &VolumeName, user: Option<&str>) -> anyhow::Result<()> {
        let stored = self.host.mount_string(name);
        let wanted = name.clone();
        // A mount follows its directory, and another volume may have taken the name.
        let token_status = self.query(START_TIMEOUT, move |_, catalog| match stored {
            Some(string) => catalog.token_status(&wanted, &string),
            None => catalog.exists(&wanted).map(|_| TokenStatus::Rejected),
        });
        let token_status = token_status.context(DEFERRED)?;
        if let TokenStatus::Moved(path) = &token_status {
            self.host.unmount_if_unused(name)?;
            ensure!(
                self.host
                    .mounted(name)?
                    .is_none_or(|mount| self.host.is_dead(&mount)),
                "the directory that this machine has mounted as the volume {name} is now /{path}; move it back, or stop its containers first"
            );
        }
        let start = || {
            let catalog = self.catalog(Duration::ZERO)?;
            let volume = catalog.volume(name)?;
            if volume.decide(&self.drafts)? == Access::Single {
                catalog.protect(name, true)?;
                // A new token could not commit the saved queue. A worker that has held the volume since would
                // have revoked the old one.
                if matches!(token_status, TokenStatus::Valid)
                    && self.host.has_saved_queue(name)
                    && volume.is_held_here()?
                {
                    return self.host.mount(name, "defaults");
                }
                self.host.store(name, &volume.take(&self.drafts)?)?;
            } else {
                // A valid token is kept, so that a start changes nothing in a cluster that may be full.
                if let (TokenStatus::Valid, Some(string)) = (token_status, self.host.mount_string(name)) {
                    self.host
                        .store(name, &catalog.cluster.directions()?.apply(&string))?;
                    match self.host.mount(name, "defaults") {
                        Err(_) if !self.host.has_saved_queue(name) => {}
                        mounted => return mounted,
                    }
                }
                catalog.renew_token(name, |string| self.host.store(name, string))?;
                volume.require_not_single()?;
            }
            self.known.lock().add(name);
            self.host.mount(name, "defaults")
        };
        self.host.acquire(name, user, start).map(drop).map_err(|error| {
            // The outage may have begun meanwhile.
            match self.query(Duration::ZERO, Plugin::fetch_names) {
                Ok(_) => error,
                Err(_) => error.context(DEFERRED),
            }
        })
    }

    fn unmount(self: &Arc<Self>, request: &Request) -> anyhow::Result<()> {
        let name = &request.name;
        self.host.set_user(name, &request.user, false)?;
        if self.host.unmount_if_unused(name)? == Unmount::Committing {
            say_aside!("the volume {name} stays mounted until the cluster has committed its changes");
        }
        Ok(())
    }
}
