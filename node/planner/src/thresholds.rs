//! The amounts of free space at which the cluster changes its behaviour, in the order in which a filling
//! cluster reaches them.
//!
//! Free space is what remains for file data above each disk's reserves, which
//! `node/blocks/src/disk/reserve.rs` lists.

/// With this much free, a member is not about to fill up, and its file data cannot be the reason why its log
/// lacks space.
pub const AMPLE_BYTES: u64 = 1 << 30;
/// Balancing and defragmentation leave this much free, so that they never cost a snapshot. A rebuild or a
/// removal may use it.
pub const BACKGROUND_PERCENT: u64 = 10;
/// Below this, automatic snapshots pause, and unprotected ones give way.
pub const SNAPSHOTS_PERCENT: u64 = 5;
/// Reservations and deferred changes leave this much free, for the growth of the log and the metadata.
pub const GROWTH_BYTES: u64 = 80 << 20;
/// A full member accepts data again when this much is free, so that its state does not flap.
pub const RESUME_BYTES: u64 = 16 << 20;
/// Below this, a member is full.
pub const FULL_BYTES: u64 = 4 << 20;

const _: () = assert!(BACKGROUND_PERCENT > SNAPSHOTS_PERCENT);
const _: () = assert!(AMPLE_BYTES > GROWTH_BYTES && GROWTH_BYTES > RESUME_BYTES && RESUME_BYTES > FULL_BYTES);

/// Returns how much of `free_bytes` can be used before space is low; negative if it is low already.
pub fn spare_bytes(free_bytes: u64, capacity_bytes: u64) -> i64 {
    let low_bytes = capacity_bytes / 100 * SNAPSHOTS_PERCENT;
    0_i64
        .saturating_add_unsigned(free_bytes)
        .saturating_sub_unsigned(low_bytes)
}
