//! Chooses and proposes the steps that free deleted files, count usage for new quotas and fill in places.
//!
//! Invariant: the flush of every step fits the smallest reserve, whatever the disks have free now. A node
//! can flush only between entries, and may apply one much later. To be fast nevertheless, a *round* proposes
//! many steps at once.
//!
//! Deleting first takes space: each file of a removed tree is queued for the replies of the sessions, and
//! snapshots keep its rows. So while a disk is full, queued files are freed before more are queued, and
//! while the history is [full](SpaceMonitor::is_history_full), only large files that no snapshot contains
//! are freed.

use quorumfs_consensus::ProposeError;
use quorumfs_metadata::{Failure, LogBody, RECLAIM_WORK_MAX, View, level};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::space::SpaceMonitor;

/// Maximum number of steps in a round, which keeps it short for the commands behind it.
const ROUND_STEPS_MAX: usize = 32;
/// Number of directory entries that one step counts for quotas, or gives places. Each may change a page of
/// its own.
const COUNTED_ENTRIES_MAX: u32 = 128;
/// While a disk is full, a removed tree waits for the sessions if this many inodes do. Their rows take about
/// a MiB.
const QUEUED_INODES_MAX: usize = 8192;

/// Returns the step that frees deleted files, if one is due.
pub(crate) fn freeing_step(view: &View, space: &SpaceMonitor) -> Result<Option<LogBody>, Failure> {
    if !view.has_reclaimable()? {
        return Ok(None);
    }
    let work_max = RECLAIM_WORK_MAX;
    let has_level = view.feature_level() >= level::FULL_DISKS;
    if space.is_history_full() {
        let file = view.unkept_deleted_file()?.filter(|_| has_level);
        return Ok(file.map(|inode| LogBody::FreeFile { inode, work_max }));
    }
    if has_level && space.is_any_full() {
        if view.has_answered()? {
            return Ok(Some(LogBody::FreeUnlinked { work_max }));
        }
        if view.is_removing_tree()? && view.queues_more_than(QUEUED_INODES_MAX)? {
            return Ok(None);
        }
    }
    Ok(Some(LogBody::Reclaim { work_max }))
}

/// Returns the step that counts usage for quotas, if one is due.
pub(crate) fn counting_step(view: &View) -> Option<LogBody> {
    let entries_max = COUNTED_ENTRIES_MAX;
    view.counts_for_quotas()
        .then_some(LogBody::CountForQuotas { entries_max })
}

/// Returns the step that fills in the places of older inodes, if one is due. Their rows grow, so it waits
/// while a disk is full.
pub(crate) fn filling_step(view: &View, space: &SpaceMonitor) -> Result<Option<LogBody>, Failure> {
    let entries_max = COUNTED_ENTRIES_MAX;
    let is_due = view.is_filling_places()? && !space.is_any_full();
    Ok(is_due.then_some(LogBody::FillPlaces { entries_max }))
}

/// The rounds of one piece of work. They grow, so that little work takes few entries.
#[derive(Default)]
pub(crate) struct Rounds {
    last_steps: usize,
}

impl Rounds {
    /// Commits a round of `step`.
    pub(crate) async fn commit(&mut self, context: &Context, step: &LogBody) -> Result<(), ProposeError> {
        self.last_steps = (4 * self.last_steps).clamp(1, ROUND_STEPS_MAX);
        let steps = (0..self.last_steps).map(|_| context.propose(step.clone()));
        futures::future::try_join_all(steps).await.map(drop)
    }
}
