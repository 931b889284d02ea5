//! The descriptions in which releases up to 0.6.0 keep the facts of a session, such as
//! `mount on HOST:PATH (version VERSION, process ID, machine ID/START, identity HEX)`.
//!
//! This is the only module that parses them. It serves old rows, log entries and saved queues, the mounts of
//! 0.6.0, and clusters below [`crate::level::SESSION_FIELDS`].
//!
//! Invariants:
//! - `apply` decides fences from what [`parse`] returns for old log entries, so that must never change.
//! - The details are found from the end, so no host name or mount point can imitate them. Only a colon in a
//!   host name is ambiguous: the mount point then seems to begin there.

use super::{ClientKind, MountId, MountOrigin, SessionClient};
use crate::limits::SESSION_TEXT_BYTES_MAX;

const MOUNT: &str = "mount on ";
const NODE: &str = "REST of node";
const VERSION: &str = " (version ";
const ORIGIN: &str = ", machine ";
const IDENTITY: &str = ", identity ";

/// A long `location` is shortened, so that the leader cuts none of the details off.
pub(super) fn of_mount(
    location: &str,
    version: &str,
    process: u32,
    identity: MountId,
    origin: Option<MountOrigin>,
) -> String {
    let origin = origin.map_or_default(|MountOrigin { machine, start }| format!("{ORIGIN}{machine}/{start}"));
    let details = format!("{VERSION}{version}, process {process}{origin}{IDENTITY}{identity})");
    let mut text = format!("{MOUNT}{location}");
    text.truncate(text.floor_char_boundary(SESSION_TEXT_BYTES_MAX - details.len()));
    text + &details
}

pub(super) fn of_node(slot: u16, http_address: &str) -> String {
    format!("{NODE} {slot} at {http_address}")
}

/// Returns the facts in `description`, together with that text.
pub fn parse(description: &str) -> SessionClient {
    let mut client = SessionClient::other(description);
    if let Some((before, identity)) = split_identity(description) {
        client.identity = Some(identity);
        client.origin = origin_at_end(before);
    }
    if description.starts_with(NODE) {
        client.kind = ClientKind::Node;
    } else if let Some(rest) = description.strip_prefix(MOUNT) {
        let (location, details) = rest.rsplit_once(VERSION).unwrap_or((rest, ""));
        let (host, mount_point) = split_location(location);
        client.kind = ClientKind::Mount;
        client.host = host.map(str::to_string);
        client.mount_point = Some(mount_point.to_string());
        client.version = details.split_once(',').map(|(version, _)| version.to_string());
    }
    client
}

/// Splits `HOST:PATH` into the host name and the mount point.
pub fn split_location(location: &str) -> (Option<&str>, &str) {
    match location.split_once(':') {
        Some((host, mount_point)) => (Some(host), mount_point),
        None => (None, location),
    }
}

/// Returns the text before the identity, and the identity.
fn split_identity(description: &str) -> Option<(&str, MountId)> {
    let (before, identity) = description.strip_suffix(')')?.rsplit_once(IDENTITY)?;
    Some((before, identity.parse().ok()?))
}

fn origin_at_end(text: &str) -> Option<MountOrigin> {
    let (machine, start) = text.rsplit_once(ORIGIN)?.1.split_once('/')?;
    Some(MountOrigin {
        machine: machine.parse().ok()?,
        start: start.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::MachineId;

    const HERE: MountOrigin = MountOrigin {
        machine: MachineId(5),
        start: MountId(6),
    };

    #[test]
    fn released_sentences_keep_their_meaning() {
        let text = "mount on a:/x:y (version 0.6.0, process 7, machine 0000000000000005/0000000000000006, \
                    identity 000000000000001f)";
        assert_eq!(of_mount("a:/x:y", "0.6.0", 7, MountId(31), Some(HERE)), text);
        let expected = SessionClient {
            kind: ClientKind::Mount,
            identity: Some(MountId(31)),
            origin: Some(HERE),
            host: Some("a".into()),
            mount_point: Some("/x:y".into()),
            version: Some("0.6.0".into()),
            description: text.into(),
        };
        assert_eq!(parse(text), expected);

        let older = parse("mount on a:/x, identity 1) (version 0.2.0, process 7)");
        assert_eq!(older.identity, None);
        assert_eq!(older.version.as_deref(), Some("0.2.0"));
        let truncated = parse("mount on a:/truncated (version 0.");
        assert_eq!(truncated.location(), "a:/truncated");
        assert_eq!(truncated.version, None);
        assert_eq!(of_node(2, "b:8080"), "REST of node 2 at b:8080");
        assert_eq!(parse("REST of node 2 at b:8080").kind, ClientKind::Node);
        assert_eq!(parse("another: client"), SessionClient::other("another: client"));
    }

    #[test]
    fn no_host_or_mount_point_imitates_the_details() {
        let imitations = [
            "x, machine 2/3, identity 1)",
            "x, machine 2/3",
            "x (version 0.1.0, process 1, machine 2/3, identity 1)",
            "REST of node 1",
        ];
        for text in imitations {
            for origin in [None, Some(HERE)] {
                let mount = SessionClient::mount(MountId(31), origin, text, Path::new(text));
                assert_eq!(parse(&mount.description), mount);
            }
        }
    }

    #[test]
    fn long_mount_point_displaces_no_detail() {
        let mount_point = "ä".repeat(2000);
        let mount = SessionClient::mount(MountId(31), Some(HERE), "a", Path::new(&mount_point)).bounded();
        assert_eq!(
            mount.mount_point.map(|text| text.len()),
            Some(SESSION_TEXT_BYTES_MAX)
        );
        let parsed = parse(&mount.description);
        assert_eq!(parsed.identity, mount.identity);
        assert_eq!(parsed.origin, mount.origin);
        assert_eq!(parsed.version, mount.version);
    }
}
