//! Validates the list of NTP servers.

use super::is_host_and_port;

/// Default NTP server.
pub(super) const NTP_DEFAULT: &str = "pool.ntp.org";
const NTP_PORT: u16 = 123;
/// Maximum number of NTP servers.
const NTP_SERVERS_MAX: usize = 8;

/// Returns the servers as `HOST:PORT`, or an empty list if the setting is `none`.
pub(super) fn ntp_servers(given: Vec<String>) -> Result<Vec<String>, String> {
    let given: Vec<&str> = given.iter().map(|server| server.trim()).collect();
    if given == ["none"] {
        return Ok(Vec::new());
    }
    if given.is_empty() || given.len() > NTP_SERVERS_MAX {
        let reason = format!("{} servers; give 1 to {NTP_SERVERS_MAX}, or `none`", given.len());
        return Err(reason);
    }
    let with_port = |server: &str| {
        // An IPv6 address contains colons: it has a port only after brackets.
        let bare_ipv6 = server.parse::<std::net::Ipv6Addr>().is_ok();
        let whole = if bare_ipv6 {
            format!("[{server}]:{NTP_PORT}")
        } else if server.contains(':') && !server.ends_with(']') {
            server.to_string()
        } else {
            format!("{server}:{NTP_PORT}")
        };
        if !is_host_and_port(&whole) {
            return Err(format!(
                "{server:?} is not HOST or HOST:PORT, as in pool.ntp.org:123"
            ));
        }
        Ok(whole)
    };
    given.into_iter().map(with_port).collect()
}
