//! Lists the chunks that this node lacks, using the recovery ledger instead of a metadata scan.
//!
//! A member reports a group as complete only after a flush, and excuses only chunks that every member denies
//! having. A change of the layout table makes it walk the metadata only if its own groups have changed.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use quorumfs_planner::departure::has_groups;
use quorumfs_proto::ChunkId;
use quorumfs_proto::layout::{GROUP_COUNT, GroupId, group_of};

use super::Recovery;
use super::ledger::{Ledger, Totals};
use crate::replication::placement::PlacementSnapshot;

/// Maximum wait for the ledger to be up to date, and then for chunks in transit.
const PATIENCE: Duration = Duration::from_secs(4);
/// Interval between checks for chunks in transit.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum number of missing chunks that a check waits for.
const AWAITED_CHUNKS_MAX: usize = 4096;

/// What a member lacks of its current and planned groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lack {
    /// The number of missing chunks.
    pub chunks: u64,
    /// The sum of their lengths.
    pub bytes: u64,
    /// The groups to which they may belong. The member has its part of all other groups on disk.
    pub groups: BTreeSet<GroupId>,
    /// The number of excused chunks that an absent disk of another member may have.
    pub on_absent_disks: u64,
    /// Whether the member has replicas of other groups that their holders have yet to verify.
    pub has_excess: bool,
}

impl Recovery {
    /// Returns what this node lacks of the chunks referenced up to `through_index`, under the table with
    /// `epoch`, or under its voters if `epoch` is 0. Only chunks that every member denies having are excused,
    /// because waiting for them is futile.
    ///
    /// # Errors
    /// The reason why this node cannot tell.
    #[quorumfs_macros::compiled_once]
    pub async fn lack(&self, epoch: u64, through_index: u64) -> Result<Lack, String> {
        let own = self.context.consensus.id();
        let placement = self.context.placement.snapshot();
        // Nothing new relies on a drained member, which may be leaving because it cannot flush or keep up
        // with the log.
        let is_drained = placement.is_leaving(own)
            && placement
                .table()
                .is_some_and(|table| table.epoch == epoch && !has_groups(table, own.slot));
        let through_index = if is_drained {
            epoch
        } else {
            through_index.max(epoch)
        };
        let listed = self.until(PATIENCE, || {
            if self.context.metadata.position().index < through_index {
                return Err("it is still catching up with the log");
            }
            let snapshot = self.context.placement.snapshot();
            let ledger = self
                .current_ledger(&snapshot, through_index)
                .ok_or("it is still comparing its chunks with the metadata")?;
            Ok((
                snapshot,
                ledger.obtainable(),
                ledger.missing(),
                ledger.on_absent_disks(),
            ))
        });
        let (snapshot, missing, Totals { chunks, bytes }, on_absent_disks) = listed.await?;
        let layout = snapshot.newest().filter(|layout| layout.nodes().contains(&own));
        let layout = layout.ok_or("it has been replaced or removed")?;
        let table = layout.table();
        if table.map_or(0, |table| table.epoch) != epoch {
            return Err("the layout has just changed".into());
        }
        let Some(mut missing) = missing else {
            let groups = (0..GROUP_COUNT as GroupId).collect();
            return Ok(Lack {
                chunks,
                bytes,
                groups,
                on_absent_disks,
                has_excess: !self.excess.is_empty(),
            });
        };
        // A long move must not hide that the other groups lack only chunks in transit.
        let is_long = missing.len() > AWAITED_CHUNKS_MAX;
        let is_awaited = |id| !(is_long && table.is_some_and(|table| table.plan.contains_key(&group_of(id))));
        let mut awaited = Vec::from_iter(missing.extract_if(.., |(id, _)| is_awaited(*id)));
        awaited.retain(|(id, _)| snapshot.should_hold(*id, own));
        missing.extend(self.wait_for_arrival(awaited).await);
        let content = self.context.content.clone();
        if !is_drained
            && !matches!(
                quorumfs_runtime::blocking(move || content.sync()).await,
                Ok(Ok(()))
            )
        {
            return Err("it cannot flush its chunks".into());
        }
        Ok(Lack {
            chunks: missing.len() as u64,
            bytes: missing.iter().map(|(_, length)| u64::from(*length)).sum(),
            groups: missing.iter().map(|(id, _)| group_of(*id)).collect(),
            on_absent_disks,
            has_excess: !self.excess.is_empty(),
        })
    }

    /// Waits briefly for `missing`, because under load some chunk is always in transit. Returns those that
    /// are still needed.
    async fn wait_for_arrival(&self, mut missing: Vec<(ChunkId, u32)>) -> Vec<(ChunkId, u32)> {
        let deadline = Instant::now() + PATIENCE;
        while (1..=AWAITED_CHUNKS_MAX).contains(&missing.len()) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let view = self.context.view();
            // A chunk also leaves the ledger when the placement changes, which does not excuse it.
            let is_tracked = |id| self.ledger.lock().contains(id);
            missing.retain(|(id, _)| {
                !self.context.content.contains(*id)
                    && (is_tracked(*id) || !matches!(view.chunk(*id), Ok(None)))
            });
        }
        missing
    }

    /// Returns the ledger if it has every chunk that is missing under `snapshot` and was referenced up to
    /// `through_index`.
    fn current_ledger(
        &self,
        snapshot: &PlacementSnapshot,
        through_index: u64,
    ) -> Option<MutexGuard<'_, Ledger>> {
        if *self.compared_under.lock() != Some(snapshot.share_version)
            || self.context.consensus.effects_through() < through_index
        {
            return None;
        }
        let (sent, dropped) = self.context.consensus.effects_sent_and_dropped();
        if self.effects_handled.load(Ordering::Acquire) < sent {
            return None;
        }
        let mut ledger = self.ledger_for_members();
        ledger.note_dropped_effects(dropped);
        if ledger.walk_requested().is_some() {
            self.pass_wakeup.notify_one();
            return None;
        }
        // A walk begins under the ledger's lock, and a newer placement removes chunks from the ledger.
        let is_current =
            !ledger.is_walking && self.context.placement.snapshot().share_version == snapshot.share_version;
        is_current.then_some(ledger)
    }
}
