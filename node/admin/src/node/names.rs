//! Looks up the name of a node before a request starts, because the HTTP library counts lookups towards its connection timeout.
//!
//! Invariant: a failed lookup keeps the last good addresses.

use std::collections::HashMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use reqwest::dns::{Addrs, Name, Resolve, Resolving};

/// Time for which the result of a lookup is used.
const AGE_MAX: Duration = Duration::from_secs(12);

type Lookups = HashMap<String, (Instant, Vec<SocketAddr>)>;

/// The addresses of nodes.
#[derive(Debug, Default)]
pub(super) struct Names(Mutex<Lookups>);

impl Names {
    /// Waits for the lookup of `address` (`host:port`), unless there was a recent one.
    pub(super) fn prepare(&self, address: &str) {
        let host = address
            .rsplit_once(':')
            .map_or(address, |(host, _)| host)
            .to_lowercase();
        let is_recent = self
            .lookups()
            .get(&host)
            .is_some_and(|(at, _)| at.elapsed() < AGE_MAX);
        if is_recent || address.parse::<SocketAddr>().is_ok() {
            return;
        }
        let found = (host.as_str(), 0).to_socket_addrs().map(Vec::from_iter).ok();
        let mut lookups = self.lookups();
        let earlier = lookups.remove(&host).map(|(_, addresses)| addresses);
        lookups.insert(host, (Instant::now(), found.or(earlier).unwrap_or_default()));
    }

    fn lookups(&self) -> MutexGuard<'_, Lookups> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Resolve for Names {
    fn resolve(&self, name: Name) -> Resolving {
        let known = self
            .lookups()
            .get(name.as_str())
            .map(|(_, addresses)| addresses.clone());
        let mut addresses = known.unwrap_or_default();
        Box::pin(async move {
            // This is the name of a proxy, or one that has never had an address.
            if addresses.is_empty() {
                addresses.extend(tokio::net::lookup_host((name.as_str(), 0)).await?);
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}
