//! Remembers the minimum round trip between two addresses for all connections of this process.
//!
//! The kernel tracks the minimum only per connection. A connection that is opened while the link is busy
//! never sees an empty queue, and would mistake a wired network for a high-latency path.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The age at which a minimum is replaced, because the route may have changed.
pub(crate) const MINIMUM_LIFETIME: Duration = Duration::from_secs(600);

/// The paths that have a connection, by local and remote address.
static PATHS: Mutex<BTreeMap<(IpAddr, IpAddr), Weak<Path>>> = Mutex::new(BTreeMap::new());

/// The network path between two addresses.
#[derive(Debug, Default)]
pub(crate) struct Path {
    minimum: Mutex<Option<(Duration, Instant)>>,
}

impl Path {
    pub(crate) fn between(local: IpAddr, peer: IpAddr) -> Arc<Path> {
        let mut paths = PATHS.lock();
        paths
            .get(&(local, peer))
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                paths.retain(|_, path| path.strong_count() > 0);
                let path = Arc::default();
                paths.insert((local, peer), Arc::downgrade(&path));
                path
            })
    }

    /// Records the minimum round trip of one connection, and returns that of the path.
    pub(crate) fn min_round_trip(&self, of_connection: Duration) -> Duration {
        let mut minimum = self.minimum.lock();
        minimum.take_if(|(known, at)| of_connection <= *known || at.elapsed() >= MINIMUM_LIFETIME);
        minimum.get_or_insert_with(|| (of_connection, Instant::now())).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(crate = "quorumfs_machines")]
    async fn connections_share_the_minimum() {
        let path = |peer: u8| Path::between([192, 0, 2, 1].into(), [192, 0, 2, peer].into());
        let short = Duration::from_micros(100);
        let long = Duration::from_millis(300);
        let first = path(2);
        first.min_round_trip(short);
        assert_eq!(path(2).min_round_trip(long), short);
        assert_eq!(path(3).min_round_trip(long), long);
        tokio::time::sleep(MINIMUM_LIFETIME).await;
        assert_eq!(path(2).min_round_trip(long), long);
        assert_eq!(path(2).min_round_trip(short), short);
        drop(first);
        assert_eq!(path(2).min_round_trip(long), long);
    }
}
