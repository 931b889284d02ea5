//! The ground truth of a run, and the checks that compare the cluster with it. None of them may use the
//! product's rules.
//!
//! The [`site`] knows the machines and what has struck them, and a [`census`] of the disks finds the replicas
//! of the files that the [`user`] has written. Every randomized run checks that
//!
//! - no [snapshot](snapshots) is deleted early while the disks have space;
//! - no node deletes a replica that the [`floor`] needs;
//! - the status makes no lasting false [`claims`] about the failures that the cluster would survive;
//! - acknowledged data is durable, and repair finishes once the faults have ended ([`oracle`]).
//!
//! A run on unequal hardware also checks that the [last copy](last_copy) of a file is never freed without
//! consent, and that the status is not healthy while known [`damage`] is unrepaired.

mod census;
pub mod claims;
pub mod damage;
mod floor;
pub mod last_copy;
mod logs;
pub mod oracle;
pub mod site;
pub mod snapshots;
pub mod user;

use futures::future::LocalBoxFuture;

use self::site::Site;

/// Runs `work` under the checks that apply at every moment. The disks are read every `census_ms`.
pub async fn watch<T>(site: &Site, census_ms: u64, work: LocalBoxFuture<'_, T>) -> T {
    let checks = async {
        tokio::join!(
            oracle::watch_replicas(site, census_ms),
            oracle::watch_view(site),
            floor::watch(site, census_ms),
            claims::watch_outages(site),
            snapshots::watch_space(site),
        )
    };
    tokio::select! {
        done = work => done,
        _ = Box::pin(checks) => unreachable!("the checks never end"),
    }
}
