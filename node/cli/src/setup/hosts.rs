//! Finds out which host name means this machine, and where its node must listen. Sends nothing but name
//! queries.

use std::net::{IpAddr, ToSocketAddrs as _, UdpSocket};

use anyhow::{Context as _, bail, ensure};
use quorumfs_local::system;
use quorumfs_runtime::this_machine::host_name;

/// Returns `HOST:PORT`.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// The inverse of [`address`].
pub fn split(address: &str) -> anyhow::Result<(&str, u16)> {
    let port = quorumfs_proto::address::split(address).1.parse();
    let port = port
        .ok()
        .with_context(|| format!("{address:?} is not HOST:PORT"))?;
    Ok((quorumfs_proto::address::host_of(address), port))
}

fn resolve(host: &str) -> anyhow::Result<Vec<IpAddr>> {
    let found = (host, 0).to_socket_addrs().with_context(|| {
        format!("cannot resolve {host} (add it to DNS or /etc/hosts, or use IP addresses)")
    })?;
    Ok(found.map(|address| address.ip()).collect())
}

/// Returns the address from which this machine would reach `target`.
fn source_for(target: IpAddr) -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect((target, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Whether `host` is this machine.
pub fn is_own(host: &str) -> anyhow::Result<bool> {
    // Binding proves nothing on a machine that sets ip_nonlocal_bind. Elsewhere, it also finds secondary
    // addresses.
    let binds_anything =
        system::read("/proc/sys/net/ipv4/ip_nonlocal_bind").is_ok_and(|text| text.trim() == "1");
    let is_local = |ip: IpAddr| {
        ip.is_loopback()
            || source_for(ip).is_ok_and(|source| source == ip)
            || (!binds_anything && UdpSocket::bind((ip, 0)).is_ok())
    };
    Ok(resolve(host)?.into_iter().any(is_local))
}

/// Chooses a name for this machine that is of the same kind as that of `other`.
pub fn own_name(other: Option<&str>) -> anyhow::Result<String> {
    if let Some(other) = other.and_then(|other| other.parse().ok()) {
        return Ok(source_for(other)
            .with_context(|| format!("there is no route to {other}"))?
            .to_string());
    }
    let name = &*host_name()?;
    let in_domain = other
        .and_then(|other| other.split_once('.'))
        .map(|(_, domain)| format!("{name}.{domain}"));
    let mut names = in_domain
        .as_deref()
        .into_iter()
        .chain([name])
        .filter_map(|name| host(name).ok());
    names.find(|name| is_own(name).unwrap_or(false)).with_context(|| {
        format!("the host name {name} does not resolve to this machine; add the name or IP address by which others reach it to the command")
    })
}

/// Whether `host` means a different machine to each machine that uses it.
fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Checks that the node on this machine, which is called `own`, can have a peer on `other`.
pub fn check_peer(own: &str, other: &str) -> anyhow::Result<()> {
    if is_own(other)? {
        bail!("{other} is this machine, whose node is called {own}; each node needs a machine of its own");
    }
    ensure!(
        !is_loopback(own),
        "{other} cannot reach this machine as {own}; give this node a name or IP address of the network"
    );
    Ok(())
}

/// Returns the address to listen on if `own` resolves to loopback here, as Debian's /etc/hosts has it, and
/// differently elsewhere.
pub fn wildcard(own: &str, peer: Option<&str>) -> anyhow::Result<Option<&'static str>> {
    if is_loopback(own) || !resolve(own)?.iter().any(IpAddr::is_loopback) {
        return Ok(None);
    }
    let is_ipv6 = peer.is_some_and(|peer| resolve(peer).is_ok_and(|found| found.iter().all(IpAddr::is_ipv6)));
    Ok(Some(if is_ipv6 { "::" } else { "0.0.0.0" }))
}

/// Returns the one spelling of a host name or IP address that certificates, file names and settings use.
pub fn host(text: &str) -> Result<String, &'static str> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => {
            Err("other machines cannot connect to this address; give the machine's own")
        }
        Ok(address) => Ok(address.to_string()),
        // The certificate NAME.pem would have the file name of the CA's certificate, or of a key.
        Err(_) if name == "ca" || name.ends_with("-key") => {
            Err("this name is reserved; give the full domain name or the IP address")
        }
        Err(_) if name.len() <= 240 && !is_numeric && name.split('.').all(is_label) => Ok(name),
        Err(_) => Err("expected a host name or an IP address, without a port"),
    }
}

/// Whether `label` may stand between the dots of a host name.
fn is_label(label: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..64).contains(&label.len()) && label.bytes().all(is_allowed) && label.trim_matches('-') == label
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_are_normalized_and_safe() {
        assert_eq!(host("B.example.org.").unwrap(), "b.example.org");
        assert_eq!(host("[fd00:0::1]").unwrap(), "fd00::1");
        for text in [
            "",
            "CA",
            "ca-key",
            "../ca",
            "b:3030",
            "a,b",
            "0.0.0.0",
            "10.0.0.256",
        ] {
            assert!(host(text).is_err(), "{text}");
        }
    }
}
