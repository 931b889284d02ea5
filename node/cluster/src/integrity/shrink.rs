//! Shrinks the metadata file after large deletions, at a moderate pace. While there is space, its copy must
//! cost no snapshot. On a disk that is nearly full, it need only fit, and may use the reserve for that.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use quorumfs_node_storage::pacer::Pace;
use quorumfs_planner::thresholds::{GROWTH_BYTES, spare_bytes};
use quorumfs_runtime::{Step, StepResult};
use tracing::info;

use crate::replication::Context;

/// The interval at which the file is looked at while no entries are applied.
const INTERVAL: Duration = Duration::from_secs(60);
/// The interval at other times.
const BUSY_INTERVAL: Duration = Duration::from_secs(5);
/// The bytes of rows that one step copies, while flushes wait.
const SLICE_BYTES: u64 = 2 << 20;

/// Starts the worker.
pub fn start(context: &Arc<Context>) {
    let worker = context.tasks.worker("metadata-shrinking", context);
    worker
        .every(INTERVAL)
        .on(|context| context.consensus.next_applied())
        .gathering(BUSY_INTERVAL)
        .start(shrink_if_due);
}

async fn shrink_if_due(context: Arc<Context>) -> StepResult {
    // Only flushed deletions count, and no event announces their flush.
    let idle = if context.metadata.position() == context.metadata.durable_position() {
        Step::Idle
    } else {
        Step::IdleFor(BUSY_INTERVAL)
    };
    let own = context.clone();
    if !quorumfs_runtime::blocking(move || is_due(&own)).await?? {
        return Ok(idle);
    }
    loop {
        let metadata = context.metadata.clone();
        let began = Instant::now();
        let step = quorumfs_runtime::blocking(move || metadata.shrink(SLICE_BYTES));
        if step.await?.context("cannot shrink the metadata file")? {
            info!("the metadata file has given back the space of deleted rows");
            return Ok(Step::IdleFor(BUSY_INTERVAL));
        }
        let pacer = context.content.home_pacer();
        pacer.rest(began.elapsed(), Pace::Share(4)).await;
    }
}

fn is_due(context: &Context) -> anyhow::Result<bool> {
    let space = context.content.home_space()?;
    let is_low = |free_bytes| spare_bytes(free_bytes, space.capacity_bytes) < 0;
    let copy_bytes = context.metadata.shrunk_bytes()?;
    // Measuring reads as much as is free. On a large disk that is the whole file, so it needs a reason.
    if space.space_bytes < GROWTH_BYTES || (is_low(space.space_bytes) && copy_bytes.is_some()) {
        return Ok(context.metadata.has_space_to_shrink()?);
    }
    Ok(copy_bytes.is_some_and(|bytes| !is_low(space.space_bytes.saturating_sub(bytes))))
}
