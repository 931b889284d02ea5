//! Shrinks the metadata file after large deletions, at a moderate pace, and only if its copy costs neither a
//! snapshot nor a write.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use quorumfs_node_storage::pacer::Pace;
use quorumfs_planner::thresholds::{GROWTH_BYTES, spare_bytes};
use quorumfs_runtime::{Step, StepResult};
use tracing::info;

use crate::replication::Context;

/// The interval at which the number of rows is looked at, which takes no I/O.
const INTERVAL: Duration = Duration::from_secs(60);
/// The bytes of rows that one step copies, while flushes wait.
const SLICE_BYTES: u64 = 2 << 20;

/// Starts the worker.
pub fn start(context: &Arc<Context>) {
    let worker = context.tasks.worker("metadata-shrinking", context);
    worker.every(INTERVAL).start(shrink_if_due);
}

async fn shrink_if_due(context: Arc<Context>) -> StepResult {
    let own = context.clone();
    if !quorumfs_runtime::blocking(move || is_due(&own)).await?? {
        return Ok(Step::Idle);
    }
    loop {
        let metadata = context.metadata.clone();
        let began = Instant::now();
        let step = quorumfs_runtime::blocking(move || metadata.shrink(SLICE_BYTES));
        if step.await?.context("cannot shrink the metadata file")? {
            info!("the metadata file has given back the space of deleted rows");
            return Ok(Step::Idle);
        }
        let pacer = context.content.home_pacer();
        pacer.rest(began.elapsed(), Pace::Share(4)).await;
    }
}

fn is_due(context: &Context) -> anyhow::Result<bool> {
    let Some(copy_bytes) = context.metadata.shrunk_bytes()? else {
        return Ok(false);
    };
    let space = context.content.home_space()?;
    let is_low = |free_bytes| spare_bytes(free_bytes, space.capacity_bytes) < 0;
    let left_bytes = space.space_bytes.saturating_sub(copy_bytes);
    Ok(left_bytes >= GROWTH_BYTES && is_low(left_bytes) == is_low(space.space_bytes))
}
