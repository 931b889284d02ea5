//! Validates the settings of the S3 service.

use std::net::{IpAddr, SocketAddr};

use super::{ConfigError, ListenerNames, check_address, invalid};

/// The validated settings of the S3 service.
#[derive(Clone, Debug)]
pub struct S3Config {
    /// The `HOST:PORT` at which clients reach the service.
    pub address: String,
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The domains for virtual-host addressing, in lower case.
    pub domains: Vec<String>,
}

impl S3Config {
    /// Returns `None` if S3 is off. `http` is the advertised HTTP address, and `listen_http` its socket.
    pub(super) fn new(
        address: Option<String>,
        listen: Option<String>,
        domains: Option<Vec<String>>,
        http: &str,
        listen_http: SocketAddr,
        names: &mut ListenerNames,
    ) -> Result<Option<S3Config>, ConfigError> {
        let Some(mut address) = address else {
            if listen.is_some() || domains.is_some() {
                return Err(ConfigError::Missing("s3", "QUORUMFS_S3"));
            }
            return Ok(None);
        };
        check_address("s3", &address)?;
        let (host, port) = quorumfs_proto::address::split(&address);
        let (http_host, _) = quorumfs_proto::address::split(http);
        let beside_http = SocketAddr::new(listen_http.ip(), port.parse().unwrap_or_default());
        let is_same_host = host.eq_ignore_ascii_case(http_host);
        let listen = listen.or(is_same_host.then(|| beside_http.to_string()));
        let listen = names.resolve(("listen-s3", listen), ("s3", &address))?;
        // Clients cannot connect to 0.0.0.0.
        if let Ok(given) = address.parse::<SocketAddr>()
            && given.ip().is_unspecified()
        {
            address = format!("{http_host}:{}", given.port());
        }
        let domains = domains.iter().flatten().map(|name| domain(name));
        Ok(Some(S3Config {
            address,
            listen,
            domains: domains.collect::<Result<_, _>>()?,
        }))
    }
}

fn domain(given: &str) -> Result<String, ConfigError> {
    let name = given.trim().trim_end_matches('.').to_ascii_lowercase();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_allowed);
    if name.split('.').all(is_label) && name.parse::<IpAddr>().is_err() {
        return Ok(name);
    }
    Err(invalid(
        "s3-domain",
        format!("{given:?} is not a domain name; give one without a port or wildcard, as in s3.example.org"),
    ))
}
