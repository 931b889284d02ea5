//! Tells a real shortage of space from one that ends when a member or a disk returns.
//!
//! Writes are admitted by the *present* reports. Snapshots give way only if space is also short in the
//! *lasting* picture, in which an absent member has its last known space until it is out, and space that is
//! not known is unlimited.

use std::collections::BTreeMap;

use quorumfs_proto::NodeId;
use quorumfs_proto::layout::{GROUP_COUNT, Participation, Slot};

use crate::capacity::UNLIMITED_BYTES;
use crate::departure::shortfall_within;
use crate::reports::{NodeSpace, QuorumSpace, Reports};
use crate::thresholds::{AMPLE_BYTES, RESUME_BYTES, SNAPSHOTS_PERCENT};

/// A member's real part of the data may differ from its share by one part in this many, because chunks are
/// placed by their hashes.
const SHARE_PRECISION: u64 = 16;

/// What uses or claims the cluster's space, in bytes of file data.
#[derive(Clone, Copy, Debug, Default)]
pub struct Claims {
    /// The chunks that files and snapshots reference.
    pub referenced_bytes: u64,
    /// The part that only unprotected snapshots reference.
    pub reclaimable_bytes: u64,
    /// What `fallocate` has reserved.
    pub reserved_bytes: u64,
    /// What the write-back queues of all sessions can hold.
    pub queue_bytes: u64,
    /// What this node has accepted as leader since its start.
    pub accepted_bytes: u64,
}

/// Both pictures of the cluster's space.
pub struct SpaceView {
    /// The members that respond now.
    pub present: Reports,
    pub(crate) lasting: Reports,
}

impl SpaceView {
    /// Adds the lasting picture, from the latest report of each slot, however old.
    pub fn new(present: Reports, last_known: &BTreeMap<Slot, NodeSpace>) -> SpaceView {
        let unlimited = NodeSpace {
            available_bytes: UNLIMITED_BYTES,
            has_content_space: true,
            ..NodeSpace::default()
        };
        let lasting = |id: &NodeId| {
            // Deleting snapshots frees no witness, which holds only the newest data, and no log whose file
            // data is elsewhere.
            let known = last_known
                .get(&id.slot)
                .filter(|space| !space.has_lost_disk && !present.is_witness(id));
            let mut space = *known.unwrap_or(&unlimited);
            space.has_log_space |= space.available_bytes >= AMPLE_BYTES;
            // A node that is catching up may list chunks that were deleted later.
            space.bytes_to_fetch = 0;
            (*id, space)
        };
        let members = present
            .quorum
            .members
            .iter()
            .filter(|id| !is_gone(&present, id.slot));
        SpaceView {
            lasting: Reports::new(
                present.quorum.clone(),
                present.spread.clone(),
                members.map(lasting).collect(),
                false,
            ),
            present,
        }
    }

    /// Returns the capacity, and all that fits until too many data members are full.
    pub fn capacity_and_free_bytes(&self, claims: &Claims) -> (u64, u64) {
        // The present picture can be the better one, because deletions do not reach an absent member.
        let free_bytes = self
            .lasting
            .forecast
            .data_bytes
            .max(self.present.forecast.data_bytes);
        (
            self.stored_bytes(claims) + free_bytes,
            free_bytes.saturating_sub(claims.reserved_bytes),
        )
    }

    /// Returns the file data in the cluster. The reports omit what silent and incomplete members should hold,
    /// and the metadata omits chunks that are not committed or not swept yet.
    pub fn stored_bytes(&self, claims: &Claims) -> u64 {
        self.present.forecast.stored_bytes.max(claims.referenced_bytes)
    }

    /// Whether space is really low. One full member, a small witness or an absence does not cause that.
    pub fn is_short(&self, claims: &Claims) -> bool {
        let (capacity_bytes, free_bytes) = self.capacity_and_free_bytes(claims);
        free_bytes < capacity_bytes / 100 * SNAPSHOTS_PERCENT
            || self
                .lasting
                .beyond_reserved(claims.reserved_bytes, claims.accepted_bytes)
                == QuorumSpace::Full
    }

    /// Whether deleting snapshots can make room for new data. It cannot on a member that is too small for its
    /// share even without them, because that member fills any freed space with the replicas that it lacks.
    pub fn can_gain_space(&self, claims: &Claims) -> bool {
        let live_bytes = claims.referenced_bytes.saturating_sub(claims.reclaimable_bytes);
        let is_too_small = |id: &NodeId, space: &NodeSpace| {
            let share_bytes = (live_bytes as f64 * self.lasting.spread.share(id.slot)) as u64;
            share_bytes - share_bytes / SHARE_PRECISION > space.stored_bytes + space.available_bytes
        };
        let Reports { quorum, nodes, .. } = &self.lasting;
        let can_gain = |id: &NodeId| {
            !self.lasting.is_witness(id) && nodes.get(id).is_some_and(|space| !is_too_small(id, space))
        };
        !nodes.iter().any(|(id, space)| is_too_small(id, space)) || quorum.is_enough(can_gain)
    }

    /// Returns the space of unprotected snapshots, if writes can expect to get it.
    pub fn reclaimable_bytes(&self, claims: &Claims) -> u64 {
        let present = &self.present.forecast;
        let fills_up = present.writable_bytes > 0
            && !present.needs_witness
            && self.lasting.forecast.data_bytes < UNLIMITED_BYTES / 2;
        let is_attainable = self.present.quorum.awaited().is_empty() && self.can_gain_space(claims);
        if is_attainable && (fills_up || self.is_short(claims)) {
            claims.reclaimable_bytes
        } else {
            0
        }
    }

    /// Returns how much file data must go before the rebuild of the members that are gone can continue, which
    /// is 0 while it has space. Returns `None` if there is no such rebuild, or if it is not known to fit even
    /// without the unprotected snapshots.
    pub fn rebuild_lacks_bytes(&self, claims: &Claims) -> Option<u64> {
        let fitting_bytes = claims.referenced_bytes.saturating_sub(claims.reclaimable_bytes);
        self.move_lacks_bytes(claims, fitting_bytes, |slot, _| is_gone(&self.present, slot))
    }

    /// Whether moves may use the last of the members' space: a rebuild or a removal is in progress, and is
    /// known to fit. Snapshots do not give way to the removal of a running member, so they must fit too.
    pub fn may_use_headroom(&self, claims: &Claims) -> bool {
        let is_leaving = |_, participation| participation == Participation::Leaving;
        self.rebuild_lacks_bytes(claims).is_some()
            || self
                .move_lacks_bytes(claims, claims.referenced_bytes, is_leaving)
                .is_some()
    }

    /// Like [`SpaceView::rebuild_lacks_bytes`], for emptying the members that `is_source` selects, and
    /// provided that `fitting_bytes` of data fit on the others.
    fn move_lacks_bytes(
        &self,
        claims: &Claims,
        fitting_bytes: u64,
        is_source: impl Fn(Slot, Participation) -> bool,
    ) -> Option<u64> {
        let Reports {
            quorum,
            spread,
            nodes,
            ..
        } = &self.lasting;
        let table = quorum.table.as_deref()?;
        table
            .members
            .iter()
            .find(|(slot, record)| is_source(**slot, record.participation) && spread.share(**slot) > 0.0)?;
        let mut takers = BTreeMap::from_iter(nodes.iter().map(|(id, space)| (id.slot, space)));
        takers.retain(|slot, _| {
            table
                .members
                .get(slot)
                .is_some_and(|record| record.takes_groups())
        });
        // The rebalancer sends the part of an absent member to the others, so space that it cannot use now
        // proves nothing.
        let is_measured = |slot: &Slot| {
            self.present
                .nodes
                .iter()
                .any(|(id, space)| id.slot == *slot && !space.has_lost_disk)
        };
        if !takers.keys().all(is_measured) {
            return None;
        }
        let copies = spread.copies().min(takers.len()).max(1);
        let shortfall = |data_bytes, kept_bytes| {
            let limits = takers.iter().map(|(slot, space)| {
                (
                    *slot,
                    space.stored_bytes + space.available_bytes.saturating_sub(kept_bytes),
                )
            });
            shortfall_within(table, &Vec::from_iter(limits), copies, data_bytes) / copies as u64
        };
        let step_bytes = RESUME_BYTES + claims.referenced_bytes / GROUP_COUNT as u64;
        let is_stuck = takers
            .iter()
            .any(|(slot, space)| spread.share(*slot) < 1.0 && space.available_bytes < step_bytes);
        let fits = shortfall(fitting_bytes, 0) == 0;
        fits.then(|| {
            if is_stuck {
                shortfall(claims.referenced_bytes, step_bytes)
            } else {
                0
            }
        })
    }
}

/// Whether the cluster no longer waits for a silent member, because it is out or being removed.
fn is_gone(present: &Reports, slot: Slot) -> bool {
    present
        .quorum
        .record(slot)
        .is_some_and(|record| record.participation != Participation::In)
        && present.nodes.keys().all(|id| id.slot != slot)
}
