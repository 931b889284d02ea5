//! Lets faults wait for the steps of a rebalance, a membership change or a drain. Most steps are recognized
//! by their log lines.
//!
//! Evictions are recognized in the same way. Cues do not depend on `--log`, which therefore does not change a
//! run.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_machines::Machine;
use tokio::sync::oneshot;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

const MODULES: [&str; 4] = [
    "quorumfs_node_storage",
    "quorumfs_node_leader::rebalance",
    "quorumfs_node_cluster::membership::changes",
    "quorumfs_node_cluster::replication::recovery::excess",
];

const EVICTIONS: &str = "quorumfs_node_leader::eviction";

static HAS_EVICTED: AtomicBool = AtomicBool::new(false);

static WAITING: Mutex<Vec<oneshot::Sender<Machine>>> = Mutex::new(Vec::new());

struct Listener;

impl<S: Subscriber> Layer<S> for Listener {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target() != EVICTIONS {
            Machine::current().into_iter().for_each(give);
        } else if event.metadata().fields().field("silent_s").is_some() {
            HAS_EVICTED.store(true, Relaxed);
        }
    }
}

/// Returns the layer that turns log lines into cues.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    let steps = Targets::new().with_targets(MODULES.map(|module| (module, Level::DEBUG)));
    Listener.with_filter(steps.with_target(EVICTIONS, Level::WARN))
}

/// Whether a leader has evicted a mount.
pub fn has_evicted() -> bool {
    HAS_EVICTED.load(Relaxed)
}

/// Reports that `machine` has just taken a step.
pub fn give(machine: Machine) {
    let waiting = std::mem::take(&mut *WAITING.lock());
    for waiter in waiting {
        // The waiter may have timed out.
        let _ = waiter.send(machine);
    }
}

/// Waits for the next step, and returns its machine unless `limit_ms` pass first.
pub async fn next(limit_ms: u64) -> Option<Machine> {
    let (sender, cue) = oneshot::channel();
    WAITING.lock().push(sender);
    tokio::time::timeout(Duration::from_millis(limit_ms), cue)
        .await
        .ok()?
        .ok()
}

/// Waits for a random number of steps, most often a small one. Returns the machine of the last step.
pub async fn some_steps() -> Option<Machine> {
    let mut machine = None;
    for _ in 0..rand::random_range(0..1 << rand::random_range(1..6)) {
        machine = Some(next(1_200).await?);
    }
    machine
}
