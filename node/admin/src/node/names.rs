//! Looks up the name of a node before a request starts, because the HTTP library counts lookups towards its connection timeout.

use std::net::SocketAddr;

use quorumfs_flow::RESOLVER;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

/// Lets the HTTP library use the resolver of this process.
pub(super) struct Names;

impl Names {
    /// Waits for the first lookup of `address` (`host:port`). The request that follows reports a failure.
    pub(super) fn prepare(address: &str) {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let _ = futures::executor::block_on(RESOLVER.resolve(&host.to_lowercase()));
    }
}

impl Resolve for Names {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let found = RESOLVER.resolve(name.as_str()).await?;
            Ok(Box::new(found.into_iter().map(|ip| SocketAddr::new(ip, 0))) as Addrs)
        })
    }
}
