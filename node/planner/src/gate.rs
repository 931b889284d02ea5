//! The gate for automatic decisions that cannot be undone. The code that carries one out takes a permit, which only this module can
//! construct, and logs the evidence in it.
//!
//! Invariants:
//! - What is unknown is never evidence: not a member's silence, not a missing disk, and not an unverified replica.
//! - While a disaster recovery [awaits](ContentQuorum::awaited) members, no snapshot or replica is deleted.

use crate::quorum::ContentQuorum;
use crate::reports::QuorumSpace;
use crate::space::{Claims, SpaceView};
use crate::thresholds::{RESUME_BYTES, SNAPSHOTS_PERCENT};

/// The permit to delete unprotected snapshots.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SnapshotDeletion {
    /// The reason, as a clause.
    pub cause: &'static str,
    /// The file data to free.
    pub wanted_bytes: u64,
    /// The cluster's capacity.
    pub capacity_bytes: u64,
    /// The cluster's free space.
    pub free_bytes: u64,
}

/// Permits deleting the snapshots whose time is up.
pub fn expiry(view: &SpaceView, claims: &Claims) -> Option<SnapshotDeletion> {
    let (capacity_bytes, free_bytes) = view.capacity_and_free_bytes(claims);
    ContentQuorum::awaited(&view.present.quorum)
        .is_empty()
        .then_some(SnapshotDeletion {
            cause: "it has expired",
            wanted_bytes: 0,
            capacity_bytes,
            free_bytes,
        })
}

/// Permits deleting automatic snapshots if their `retained_bytes` exceed `cap_percent` of the capacity.
pub fn over_cap(
    view: &SpaceView,
    claims: &Claims,
    cap_percent: u64,
    retained_bytes: u64,
) -> Option<SnapshotDeletion> {
    let permit = expiry(view, claims)?;
    Some(SnapshotDeletion {
        cause: "automatic snapshots exceed their cap",
        wanted_bytes: retained_bytes.checked_sub(permit.capacity_bytes / 100 * cap_percent)?,
        ..permit
    })
}

/// Permits deleting snapshots before their time if measured disks are too full. `waiting` is the reservation of a write that waits
/// for space, which is 0 for an ordinary write.
pub fn shortage(view: &SpaceView, claims: &Claims, waiting: Option<u64>) -> Option<SnapshotDeletion> {
    let (permit, lasting, is_short) = (expiry(view, claims)?, &view.lasting, view.is_short(claims));
    let would_still_wait = |bytes: &u64| {
        is_short
            || *bytes > lasting.forecast.available_bytes(claims.reserved_bytes)
            || lasting.keeping_free(claims.queue_bytes, claims.accepted_bytes) == QuorumSpace::Full
    };
    let margin_bytes = permit.capacity_bytes / 100 * SNAPSHOTS_PERCENT;
    let (cause, goal_bytes) = match waiting.filter(would_still_wait) {
        // A second margin lets the writer continue while the next snapshots go.
        Some(bytes) => ("space is low", bytes + 2 * margin_bytes),
        None if is_short => ("space is low", margin_bytes),
        None => (
            "a rebuild needs the space",
            permit.free_bytes + view.rebuild_lacks_bytes(claims).filter(|bytes| *bytes > 0)?,
        ),
    };
    Some(SnapshotDeletion {
        cause,
        wanted_bytes: goal_bytes.saturating_sub(permit.free_bytes).max(RESUME_BYTES),
        ..permit
    })
}
