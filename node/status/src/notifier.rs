//! Sends the problems that the [health assessment](super::cluster_health) finds to the administrator's
//! webhook.
//!
//! In each tick, [`ledger`] chooses one sender among the nodes with the same URL, [`damping`] decides whether
//! there is news, and [`message`] delivers it. Nothing here needs a leader or depends on the date.
//!
//! Invariant: a message is recorded before it is sent, and removed after the receiver has accepted it. A
//! crash in between repeats it.

mod damping;
mod ledger;
mod message;

use std::path::PathBuf;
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

/// Notifies one receiver.
pub struct Notifier {
    webhook: Webhook,
    slot: u16,
    address: String,
    file: PathBuf,
    tick: Duration,
    error: Mutex<Option<String>>,
}

/// What the notifier keeps between its steps.
#[derive(Default)]
pub struct Progress {
    own: Shared,
    damping: Damping,
    ticks: u32,
    /// Ticks since the ledger last changed.
    calm_ticks: u32,
}

impl Notifier {
    /// Returns the notifier of a node that has the setting.
    pub fn of(config: &Config) -> Option<Arc<Notifier>> {
        Some(Arc::new(Notifier {
            webhook: config.webhook.clone()?,
            slot: config.slot,
            address: config.http.clone(),
            file: config.data.join(FILE),
            tick: (Duration::from_millis(config.probe_interval_ms) / TICKS_PER_PROBE).max(TICK_MIN),
            error: Mutex::default(),
        }))
    }

    /// Returns the receiver's host name.
    pub fn host(&self) -> &str {
        self.webhook.host()
    }

    /// Returns a notice for the status while messages cannot be delivered.
    pub fn notice(&self) -> Option<String> {
        let error = self.error.lock().clone()?;
        Some(format!(
            "{error}; the nodes keep trying. Check it with `quorumfs webhook test`"
        ))
    }

    /// Sends a test message with the current health.
    ///
    /// # Errors
    /// Why the receiver did not accept it.
    pub fn test(&self, seen: &Observation) -> BoxFuture<'_, Result<(), String>> {
        let mut changes = Changes::default();
        for alert in &seen.assessment.alerts {
            changes.add(Change::Ongoing, alert.problem());
        }
        let message = self.message(Event::Test, seen, changes);
        async move { message.send(&self.webhook).await }.boxed()
    }

    /// Returns the interval between steps.
    pub fn tick(&self) -> Duration {
        self.tick
    }

    /// Returns the state for the first step.
    pub fn resume(&self) -> Progress {
        let mut progress = Progress::default();
        progress.own.ledger = self.load();
        // The resolver stores the address, so that a failure that includes the name server can still be
        // reported.
        quorumfs_flow::RESOLVER.prefetch(self.host());
        progress
    }

    /// Sends the changes in `seen`, once they have lasted.
    pub async fn step(&self, progress: &mut Progress, seen: &Observation) {
        let Progress {
            own,
            damping,
            ticks,
            calm_ticks,
        } = progress;
        let (health, version) = (&seen.assessment, own.ledger.version);
        let states = seen.monitor.iter().flat_map(|monitor| monitor.notifier_states());
        let mut peers =
            Vec::from_iter(states.filter_map(|state| serde_json::from_slice::<Shared>(&state).ok()));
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
        (*ticks, *calm_ticks) = (ticks.saturating_add(1), calm_ticks.saturating_add(1));
        let share = |own: &Shared| {
            if *ticks >= SETTLE_TICKS / 2
                && let Some(monitor) = &seen.monitor
            {
                monitor.share_notifier_state(encode(own));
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
            self.save(&own.ledger).await;
        }
        if is_sender
            && *calm_ticks >= 2_u32.saturating_pow(own.ledger.failures).min(RETRY_TICKS_MAX)
            && let Some(message) = own.ledger.unsent.front()
        {
            let result = message.send(&self.webhook).await;
            match &result {
                Ok(()) => info!(summary = message.summary, "a notification was sent"),
                Err(error) if own.ledger.error.as_ref() == Some(error) => {}
                Err(error) => warn!(error, "a notification is delayed"),
            }
            own.record(result, &peers);
            share(own);
            *calm_ticks = 0;
            self.save(&own.ledger).await;
        }
        self.error.lock().clone_from(&own.ledger.error);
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
    fn load(&self) -> Ledger {
        let digest = Sha256::digest(self.webhook.url.as_str().as_bytes());
        let mut empty = Ledger::default();
        empty.receiver = u64::from_le_bytes(std::array::from_fn(|at| digest[at]));
        let saved = serde_json::from_slice::<Ledger>(&std::fs::read(&self.file).unwrap_or_default());
        saved
            .ok()
            .filter(|saved| saved.receiver == empty.receiver)
            .unwrap_or(empty)
    }

    /// Saves the ledger if the disk permits. Without the file, a restart of all nodes announces the ongoing
    /// problems again.
    async fn save(&self, ledger: &Ledger) {
        let (file, bytes) = (self.file.clone(), encode(ledger));
        let saving = quorumfs_runtime::blocking(move || {
            if let Err(error) = atomic_file::replace(&file, &bytes, PRIVATE, Flush::Nothing) {
                debug!(%error, "cannot save the state of the notifications");
            }
        });
        let _ = tokio::time::timeout(SAVE_TIMEOUT, saving).await;
    }
}

fn encode(value: &impl serde::Serialize) -> Bytes {
    serde_json::to_vec(value)
        .expect("numbers and strings are JSON")
        .into()
}
