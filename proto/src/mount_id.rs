//! The identity of a mount, which outlasts its sessions and its automatic restarts, so that a fence can name
//! it.
//!
//! It is the last part of each session's description. Nodes of every release store that text, so a mount that
//! was started before its cluster was upgraded can be fenced afterwards. Its origin precedes it.
//! `apply` reads both, so their syntax must never change.

use std::num::ParseIntError;
use std::str::FromStr;

use derive_more::Display;

use crate::limits::SESSION_DESCRIPTION_BYTES_MAX;
use crate::machine::MachineId;

const LABEL: &str = ", identity ";
const ORIGIN_LABEL: &str = ", machine ";

/// 64 random bits that a mount chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display("{_0:016x}")]
pub struct MountId(pub u64);

/// Where a mount runs, if it has the ID of its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MountOrigin {
    /// Its machine.
    pub machine: MachineId,
    /// The identity of this start of the mount, which the fence of the machine ends. It differs from the
    /// mount's only if a file keeps that for later starts.
    pub start: MountId,
}

impl MountId {
    /// Returns the description of this mount's sessions. A long `location` is shortened, so that the leader
    /// cuts nothing off.
    pub fn describe(
        self,
        location: &str,
        version: &str,
        process: u32,
        origin: Option<MountOrigin>,
    ) -> String {
        let origin = origin.map(|MountOrigin { machine, start }| format!("{ORIGIN_LABEL}{machine}/{start}"));
        let details = format!(
            " (version {version}, process {process}{}{LABEL}{self})",
            origin.unwrap_or_default()
        );
        let mut text = format!("mount on {location}");
        text.truncate(text.floor_char_boundary(SESSION_DESCRIPTION_BYTES_MAX - details.len()));
        text + &details
    }

    /// Returns `None` for the sessions of nodes and of older mounts.
    pub fn of_description(description: &str) -> Option<MountId> {
        description.strip_suffix(')')?.rsplit_once(LABEL)?.1.parse().ok()
    }
}

impl MountOrigin {
    /// Returns `None` for the sessions of nodes, of older mounts, and of those without a machine ID.
    pub fn of_description(description: &str) -> Option<MountOrigin> {
        MountId::of_description(description)?;
        let (before, _) = description.rsplit_once(LABEL)?;
        let (machine, start) = before.rsplit_once(ORIGIN_LABEL)?.1.split_once('/')?;
        Some(MountOrigin {
            machine: machine.parse().ok()?,
            start: start.parse().ok()?,
        })
    }
}

impl FromStr for MountId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<MountId, ParseIntError> {
        u64::from_str_radix(text, 16).map(MountId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_location_keeps_the_identity() {
        for location in ["a:/mnt", "a:/x, machine 2/3, identity 1)", &"ä".repeat(2000)] {
            let description = MountId(31).describe(location, "1.0", 7, None);
            assert_eq!(MountOrigin::of_description(&description), None);
            assert!(description.len() <= SESSION_DESCRIPTION_BYTES_MAX);
            assert!(description.ends_with(" (version 1.0, process 7, identity 000000000000001f)"));
            assert_eq!(MountId::of_description(&description), Some(MountId(31)));
            let origin = Some(MountOrigin {
                machine: MachineId(5),
                start: MountId(6),
            });
            let description = MountId(31).describe(location, "1.0", 7, origin);
            assert_eq!(MountId::of_description(&description), Some(MountId(31)));
            assert_eq!(MountOrigin::of_description(&description), origin);
        }
        let older = "mount on a:/x, identity 1) (version 0.2.0, process 7)";
        assert_eq!(MountId::of_description(older), None);
    }
}
