//! The leader's job that trims the journal of changes. [`JournalTrimmer`] plans its steps, and this file
//! gives it the time and the cap, and paces it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use quorumfs_metadata::{JournalTrimmer, LogBody, TrimPlan};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::space::SpaceMonitor;
use quorumfs_planner::space::SpaceView;
use quorumfs_runtime::{Step, StepResult, blocking};

use crate::retention::WORTH_FREEING_BYTES;
use crate::write::WritePath;

/// The interval at which an idle cluster notices that events have aged.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// One step reads the entries of this time.
const GATHERING: Duration = Duration::from_secs(1);
/// While there is more to do, the job rests for this multiple of the time that it took to plan.
const PAUSE_PER_PLAN: u32 = 4;
const BYTES_MAX: u64 = 256 << 20;
/// The journal may take one part in this many of the smallest data directory.
const DIRECTORY_DIVISOR: u64 = 100;
/// While space is low, the journal keeps one part in this many.
const LOW_SPACE_DIVISOR: u64 = 4;

struct Job {
    context: Arc<Context>,
    write_path: Arc<WritePath>,
    space: Arc<SpaceMonitor>,
}

/// Starts to trim the journal while this node leads.
pub fn start(context: &Arc<Context>, write_path: &Arc<WritePath>, space: &Arc<SpaceMonitor>) {
    let job = Arc::new(Job {
        context: context.clone(),
        write_path: write_path.clone(),
        space: space.clone(),
    });
    context
        .tasks
        .worker("journal-trimming", &job)
        .now_and_every(IDLE_INTERVAL)
        .on(|own| own.context.consensus.next_applied())
        .gathering(GATHERING)
        .while_leading(&context.consensus)
        .logging(|line| tracing::debug!("{line}"))
        .start_with_state(Job::step);
}

impl Job {
    async fn step(self: Arc<Self>, state: &mut JournalTrimmer) -> StepResult {
        // After an error, it is unknown whether a step will be applied, so the next trimmer recounts.
        let mut trimmer = std::mem::take(state);
        let is_low = self.space.judge(SpaceView::is_short);
        let cap_bytes = cap_bytes(self.directory_sizes(), is_low);
        let view = self.context.view();
        let now_s = view.retention().clock.at(self.context.stamps.now());
        let began = Instant::now();
        let (trimmer, plan) = blocking(move || {
            let plan = trimmer.plan(&view, now_s, cap_bytes);
            (trimmer, plan)
        })
        .await?;
        let rest = Step::Rest(began.elapsed() * PAUSE_PER_PLAN);
        let next = match plan.context("cannot read the journal")? {
            TrimPlan::Done => Step::Idle,
            TrimPlan::Continue => rest,
            TrimPlan::Propose(step) => {
                let trimmed = self.write_path.housekeep(LogBody::TrimJournal(step)).await;
                trimmed.context("cannot trim the journal")?;
                rest
            }
        };
        *state = trimmer;
        Ok(next)
    }

    /// Returns the sizes of the disks with the members' data directories, as far as they are reported.
    fn directory_sizes(&self) -> Vec<u64> {
        let reported = self.context.placement.view.collect(|known| match known.report() {
            Some(report) => Some(report.disks.iter().find(|disk| disk.is_home)?.capacity_bytes),
            // All disks of an absent member are at least as large as that one.
            None => {
                let (_, space) = known.space?;
                (!space.has_lost_disk && !space.awaits_disk).then_some(space.capacity_bytes)
            }
        });
        let own = self
            .context
            .content
            .list()
            .into_iter()
            .filter(|disk| disk.is_home);
        own.map(|disk| disk.capacity_bytes)
            .chain(reported.into_values())
            .collect()
    }
}

/// Returns the size that the journal may have. A size of zero in `directory_sizes` is unknown.
fn cap_bytes(directory_sizes: Vec<u64>, is_low: bool) -> u64 {
    let known = directory_sizes.into_iter().filter(|bytes| *bytes > 0);
    let usual_bytes = known
        .map(|bytes| bytes / DIRECTORY_DIVISOR)
        .fold(BYTES_MAX, u64::min);
    match is_low {
        true => usual_bytes.min(WORTH_FREEING_BYTES.max(usual_bytes / LOW_SPACE_DIVISOR)),
        false => usual_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cap_follows_the_smallest_known_directory() {
        assert_eq!(cap_bytes(vec![0], false), 256 << 20);
        assert_eq!(cap_bytes(vec![1 << 40], false), 256 << 20);
        assert_eq!(cap_bytes(vec![1 << 40, 0, 800 << 20], false), 8 << 20);
    }

    #[test]
    fn low_space_shrinks_only_a_large_journal() {
        assert_eq!(cap_bytes(vec![1 << 40], true), 64 << 20);
        assert_eq!(cap_bytes(vec![800 << 20], true), 4 << 20);
        assert_eq!(cap_bytes(vec![100 << 20], true), 1 << 20);
    }
}
