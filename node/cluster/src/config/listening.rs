//! Finds the IP addresses to listen on, and notices when the name of a listener has moved to another address.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

use quorumfs_flow::RESOLVER;

use super::{ConfigError, check_address};

/// The file in the data directory with the last known addresses of this node and its peers.
pub const ADDRESS_FILE: &str = "addresses";
/// Interval at which the names of the listeners are checked. The resolver decides when to look them up again.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The listeners that the settings give by name, each with the address that the name had at the start.
#[derive(Clone, Debug, Default)]
pub struct ListenerNames(Vec<(String, IpAddr)>);

impl ListenerNames {
    /// Returns the socket address of the setting `listen` if it is given, and otherwise of `advertised`. Each
    /// is a name and a value.
    pub(super) fn resolve(
        &mut self,
        listen: (&'static str, Option<String>),
        advertised: (&'static str, &str),
    ) -> Result<SocketAddr, ConfigError> {
        let (field, address) = listen
            .1
            .as_deref()
            .map_or(advertised, |address| (listen.0, address));
        check_address(field, address)?;
        if let Ok(literal) = address.parse() {
            return Ok(literal);
        }
        let (host, port) = quorumfs_proto::address::split(address);
        let found = futures::executor::block_on(RESOLVER.resolve_fresh(host));
        let ip = preferred(&found.map_err(|error| ConfigError::Unresolved { field, error })?);
        self.0.push((host.to_owned(), ip));
        Ok(SocketAddr::new(ip, port.parse().unwrap_or_default()))
    }

    /// Waits until a name stands for another address of this machine, and describes the change.
    #[quorumfs_macros::compiled_once]
    pub async fn moved(&self) -> String {
        while !self.0.is_empty() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            for (host, old) in &self.0 {
                let Ok(found) = RESOLVER.resolve(host).await else {
                    continue;
                };
                let new = preferred(&found);
                let is_good = found.contains(old) && is_local(*old);
                // While the network is down, many systems give their own name a loopback address.
                if !is_good && new != *old && is_local(new) && !new.is_loopback() {
                    return format!("the address of {host} has changed from {old} to {new}");
                }
            }
        }
        std::future::pending().await
    }
}

/// Chooses among the addresses of a name, of which there is at least one. IPv4 is more likely to work between
/// members.
fn preferred(addresses: &[IpAddr]) -> IpAddr {
    let best = addresses.iter().min_by_key(|ip| (ip.is_ipv6(), !is_local(**ip)));
    *best.expect("the resolver returns an address or an error")
}

fn is_local(ip: IpAddr) -> bool {
    TcpListener::bind((ip, 0)).is_ok()
}
