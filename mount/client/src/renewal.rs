//! Renews a session's leases while they are in use. This is needed because cache hits send no request that
//! would renew them.

use std::time::Duration;

use quorumfs_proto::ClientRequest;
use quorumfs_proto::limits::LEASE_MS;
use tokio::time::MissedTickBehavior;

use crate::calls::Calls;
use crate::leader_link::LeaderLink;

/// Interval at which leases in use are renewed: several renewals may be lost or late before they expire.
const INTERVAL: Duration = Duration::from_millis(LEASE_MS as u64 / 4);
/// Leases are renewed until they have not been used for this many intervals, so that an application that
/// pauses for a few seconds finds the caches as it left them.
const IDLE_INTERVALS_MAX: u32 = 40;

/// Renews the leases of the session of `calls`. Never returns.
pub(crate) async fn renew_leases(calls: &LeaderLink<Calls>) {
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut idle_intervals = IDLE_INTERVALS_MAX;
    let lease = calls.cluster().lease();
    loop {
        if idle_intervals >= IDLE_INTERVALS_MAX {
            lease.used().await;
        }
        ticks.tick().await;
        idle_intervals = if lease.take_use() {
            0
        } else {
            idle_intervals.saturating_add(1)
        };
        let (session, left) = lease.remaining();
        // Other responses renew the leases, too.
        let is_due = !left.is_zero() && left < 3 * INTERVAL;
        if is_due && idle_intervals < IDLE_INTERVALS_MAX {
            let renew = ClientRequest::RenewLeases { session };
            // The link renews the leases when the response arrives. Without a response, they expire.
            let _ = tokio::time::timeout(INTERVAL, calls.execute(&renew)).await;
        }
    }
}
