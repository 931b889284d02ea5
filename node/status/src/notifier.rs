//! Sends the problems that the [health assessment](super::cluster_health) finds to the administrator's
//! webhooks: the one in the node's settings, and the one in the cluster's metadata. If both have one URL, the
//! node sends to it once.
//!
//! In each tick, [`ledger`] chooses one sender among the nodes with the same URL, [`damping`] decides whether
//! there is news, and [`message`] delivers it. Nothing here needs a leader or depends on the date.
//!
//! Invariant: a message is recorded before it is sent, and removed after the receiver has accepted it. A
//! crash in between repeats it.

mod damping;
mod ledger;
mod message;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_proto::ClusterId;
use quorumfs_runtime::atomic_file::{self, Flush, PRIVATE};
use sha2::{Digest as _, Sha256};
use tracing::{debug, info, warn};

use self::damping::{Damping, SETTLE_TICKS};
use self::ledger::{Ledger, Rank, Shared};
use self::message::{Change, Changes, Event, Message};
use crate::cluster_health::Assessment;
use quorumfs_node_cluster::config::{Config, Webhook};
use quorumfs_node_cluster::health::HealthMonitor;

/// The ledger's file in the data directory.
const FILE: &str = "notifications.json";
/// The same for the cluster's webhook.
const CLUSTER_FILE: &str = "cluster-notifications.json";
/// The copy of the cluster's URL. After a crash, the metadata may lack the URL until a majority is back, and
/// it may be unreadable.
const URL_FILE: &str = "cluster-webhook";
/// Probes carry the ledger, so their interval sets the pace. By default, a tick is a second.
const TICKS_PER_PROBE: u32 = 5;
const TICK_MIN: Duration = Duration::from_millis(100);
/// Maximum pause between two attempts to deliver a message.
const RETRY_TICKS_MAX: u32 = 120;
/// A hanging disk must not hold up the message about it.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node knows at one moment.
pub struct Observation {
    /// The node's cluster, if it has found it.
    pub cluster: Option<ClusterId>,
    /// The result of the health assessment.
    pub assessment: Assessment,
    /// The node's contact with its peers; `None` until it has opened its state.
    pub monitor: Option<Arc<HealthMonitor>>,
}

/// The place in which a webhook is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The node's settings.
    Node,
    /// The cluster's metadata.
    Cluster,
}

/// Notifies the receivers of a node.
pub struct Notifier {
    own: Option<Webhook>,
    cluster: Mutex<ClusterUrl>,
    slot: u16,
    address: String,
    data: PathBuf,
    tick: Duration,
    /// Why messages cannot be delivered, by [`Source`].
    errors: Mutex<[Option<String>; 2]>,
}

#[derive(Default)]
struct ClusterUrl {
    url: Option<String>,
    /// Whether the node has had a leader since its start. Until then, [`URL_FILE`] overrules the metadata.
    has_had_leader: bool,
    is_unsaved: bool,
}

/// What the notifier keeps between its steps for one receiver.
pub struct Progress {
    source: Source,
    webhook: Webhook,
    own: Shared,
    damping: Damping,
    ticks: u32,
    /// Ticks since the ledger last changed.
    calm_ticks: u32,
}

impl Notifier {
    /// Returns the notifier of a node.
    pub fn of(config: &Config) -> Notifier {
        Notifier {
            own: config.webhook.clone(),
            cluster: Mutex::new(ClusterUrl {
                url: std::fs::read_to_string(config.data.join(URL_FILE)).ok(),
                ..ClusterUrl::default()
            }),
            slot: config.slot,
            address: config.http.clone(),
            data: config.data.clone(),
            tick: (Duration::from_millis(config.probe_interval_ms) / TICKS_PER_PROBE).max(TICK_MIN),
            errors: Mutex::default(),
        }
    }

    /// Takes note of the `url` in the node's metadata.
    pub fn adopt(&self, url: Option<String>, has_leader: bool) {
        let mut cluster = self.cluster.lock();
        cluster.has_had_leader |= has_leader;
        if cluster.url != url && (cluster.has_had_leader || cluster.url.is_none()) {
            cluster.url = url;
            cluster.is_unsaved = true;
        }
    }

    /// Returns the cluster's webhook as it was entered. Only administrators may see it.
    pub fn cluster_url(&self) -> Option<String> {
        self.cluster.lock().url.clone()
    }

    /// Returns the receiver from `source`. The cluster's is omitted if it is also the node's own.
    pub fn webhook(&self, source: Source) -> Option<Webhook> {
        match source {
            Source::Node => self.own.clone(),
            Source::Cluster => Webhook::from_url(&self.cluster_url()?)
                .ok()
                .filter(|webhook| self.own.as_ref().is_none_or(|own| own.url != webhook.url)),
        }
    }

    /// Returns a notice for the status about each receiver to which messages cannot be delivered.
    pub fn notices(&self) -> Vec<String> {
        let errors = self.errors.lock().clone().into_iter().flatten();
        errors
            .map(|error| format!("{error}; the nodes keep trying. Check it with `quorumfs webhook test`"))
            .collect()
    }

    /// Returns a notice for the status if fewer than two nodes can send messages.
    pub fn lack_of_senders(&self, monitor: &HealthMonitor) -> Option<String> {
        let peers = monitor
            .notifier_states()
            .into_iter()
            .filter(|state| !state.is_empty());
        let lack = match usize::from(self.own.is_some()) + peers.count() {
            0 => "no running node can send alerts",
            1 => "only one running node can send alerts, so its own failure would go unreported",
            _ => return None,
        };
        self.cluster_url()
            .is_none()
            .then(|| format!("{lack}; run `quorumfs webhook set URL`"))
    }

    /// Sends a test message with the current health.
    ///
    /// # Errors
    /// Why the receiver did not accept it.
    pub fn test<'a>(&self, webhook: &'a Webhook, seen: &Observation) -> BoxFuture<'a, Result<(), String>> {
        let mut changes = Changes::default();
        for alert in &seen.assessment.alerts {
            changes.add(Change::Ongoing, alert.problem());
        }
        let message = self.message(Event::Test, seen, changes);
        async move { message.send(webhook).await }.boxed()
    }

    /// Returns the interval between steps.
    pub fn tick(&self) -> Duration {
        self.tick
    }

    /// Makes `progress` that of the current receiver from `source`, or `None` if there is no receiver.
    #[quorumfs_macros::compiled_once]
    pub async fn prepare(
        &self,
        source: Source,
        progress: &mut Option<Progress>,
        monitor: Option<&HealthMonitor>,
    ) {
        if source == Source::Cluster && std::mem::take(&mut self.cluster.lock().is_unsaved) {
            let data = self.data.clone();
            let url = self.cluster_url();
            let is_saved = write(move || save_url(&data, url.as_deref())).await;
            self.cluster.lock().is_unsaved |= !is_saved;
        }
        let webhook = self.webhook(source);
        if webhook.as_ref() == progress.as_ref().map(|progress| &progress.webhook) {
            return;
        }
        self.errors.lock()[source as usize] = None;
        if let Some(monitor) = monitor {
            monitor.share_notifier_state(source as usize, Bytes::new());
        }
        *progress = webhook.map(|webhook| {
            // The resolver stores the address, so that a failure that includes the name server can still be
            // reported.
            quorumfs_flow::RESOLVER.prefetch(webhook.host());
            Progress {
                source,
                own: Shared {
                    ledger: self.load(source, &webhook),
                    ..Shared::default()
                },
                webhook,
                damping: Damping::default(),
                ticks: 0,
                calm_ticks: 0,
            }
        });
    }

    /// Sends the changes in `seen`, once they have lasted.
    #[quorumfs_macros::compiled_once]
    pub async fn step(&self, progress: &mut Progress, seen: &Observation) {
        let source = progress.source;
        let Progress {
            webhook,
            own,
            damping,
            ticks,
            calm_ticks,
            ..
        } = progress;
        let health = &seen.assessment;
        let version = own.ledger.version;
        let states = seen.monitor.iter().flat_map(|monitor| monitor.notifier_states());
        let mut peers = Vec::<Shared>::new();
        for state in states {
            peers.extend(
                serde_json::Deserializer::from_slice(&state)
                    .into_iter::<Shared>()
                    .map_while(Result::ok),
            );
        }
        peers.retain(|peer| peer.ledger.receiver == own.ledger.receiver);
        own.rank = Rank {
            is_uninformed: !health.is_informed,
            slot: self.slot,
        };
        own.learn(&peers);

        let mut silent = Vec::from_iter(seen.monitor.iter().flat_map(|monitor| monitor.members()));
        silent.retain(|member| member.report.is_none() && !member.replaced);
        damping.observe(&health.alerts, &own.ledger.announced, |problem| {
            health.is_informed
                && !silent
                    .iter()
                    .any(|member| problem.sources.contains(&member.id.slot))
        });

        // A starting node first listens, so that a crash loop does not silence its peers. Then it lets them
        // learn of it.
        *ticks = ticks.saturating_add(1);
        *calm_ticks = calm_ticks.saturating_add(1);
        let share = |own: &Shared| {
            if *ticks >= SETTLE_TICKS / 2
                && let Some(monitor) = &seen.monitor
            {
                monitor.share_notifier_state(source as usize, encode(own));
            }
        };
        let is_sender = *ticks >= SETTLE_TICKS && own.is_sender(&peers);
        if is_sender
            && (health.is_informed || own.first.is_uninformed)
            && let Some(changes) = damping.announce(&mut own.ledger.announced)
        {
            own.enqueue(self.message(Event::Change, seen, changes));
        }
        share(own);
        if own.ledger.version != version {
            *calm_ticks = 0;
            self.save(source, &own.ledger).await;
        }
        if is_sender
            && *calm_ticks >= 2_u32.saturating_pow(own.ledger.failures).min(RETRY_TICKS_MAX)
            && let Some(message) = own.ledger.unsent.front()
        {
            let result = message.send(webhook).await;
            match &result {
                Ok(()) => info!(summary = message.summary, "a notification was sent"),
                Err(error) if own.ledger.error.as_ref() == Some(error) => {}
                Err(error) => warn!(error, "a notification is delayed"),
            }
            own.record(result, &peers);
            share(own);
            *calm_ticks = 0;
            self.save(source, &own.ledger).await;
        }
        self.errors.lock()[source as usize].clone_from(&own.ledger.error);
    }

    fn message(&self, event: Event, seen: &Observation, changes: Changes) -> Message {
        Message {
            event,
            cluster: seen.cluster.map(|id| id.to_string()).unwrap_or_default(),
            node: self.slot,
            address: self.address.clone(),
            time: format!("{:.0}", jiff::Timestamp::now()),
            state: seen.assessment.health.state,
            summary: seen.assessment.health.sentence.clone(),
            changes,
        }
    }

    /// Returns the saved ledger, or an empty one if it is corrupt or belongs to another receiver.
    fn load(&self, source: Source, webhook: &Webhook) -> Ledger {
        let digest = Sha256::digest(webhook.url.as_str().as_bytes());
        let mut empty = Ledger::default();
        empty.receiver = u64::from_le_bytes(std::array::from_fn(|at| digest[at]));
        let saved = serde_json::from_slice::<Ledger>(&std::fs::read(self.file(source)).unwrap_or_default());
        saved
            .ok()
            .filter(|saved| saved.receiver == empty.receiver)
            .unwrap_or(empty)
    }

    /// Saves the ledger if the disk permits. Without the file, a restart of all nodes announces the ongoing
    /// problems again.
    async fn save(&self, source: Source, ledger: &Ledger) {
        let file = self.file(source);
        let bytes = encode(ledger);
        write(move || atomic_file::replace(&file, &bytes, PRIVATE, Flush::Nothing)).await;
    }

    fn file(&self, source: Source) -> PathBuf {
        self.data.join(if source == Source::Node {
            FILE
        } else {
            CLUSTER_FILE
        })
    }
}

/// Replaces or removes the copy of the cluster's URL. Blocking.
fn save_url(data: &Path, url: Option<&str>) -> std::io::Result<()> {
    // If the earlier URL is ever set again, it must not get the messages that are unsent now.
    let _ = std::fs::remove_file(data.join(CLUSTER_FILE));
    match url {
        Some(url) => atomic_file::save(&data.join(URL_FILE), url.as_bytes(), PRIVATE)
            // The former receiver may no longer be trusted.
            .inspect_err(|_| drop(std::fs::remove_file(data.join(URL_FILE)))),
        None if data.join(URL_FILE).exists() => std::fs::remove_file(data.join(URL_FILE)),
        None => Ok(()),
    }
}

/// Runs `change` if the disk permits. Returns false if it has failed, and not if it is merely slow.
async fn write(change: impl FnOnce() -> std::io::Result<()> + Send + 'static) -> bool {
    let writing = quorumfs_runtime::blocking(move || {
        change().inspect_err(|error| debug!(%error, "cannot save the state of the notifications"))
    });
    !matches!(tokio::time::timeout(SAVE_TIMEOUT, writing).await, Ok(Ok(Err(_))))
}

fn encode(value: &impl serde::Serialize) -> Bytes {
    serde_json::to_vec(value)
        .expect("numbers and strings are JSON")
        .into()
}
