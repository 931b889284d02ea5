//! The settings that give a node its place in the layout, and their encoding for other nodes.
//!
//! They only provide a member's first record. From then on the layout table decides, so a mistyped flag
//! cannot move data.

use std::str::FromStr;

use bytesize::ByteSize;
use quorumfs_proto::layout::{MemberRecord, Slot};
use quorumfs_wire as wire;
use serde::Deserialize;

const ZONE_BYTES_MAX: usize = 63;
/// A smaller weight is almost certainly a number whose unit was forgotten.
const WEIGHT_BYTES_MIN: u64 = 1_000_000;
/// Keeps the sum of all weights within 64 bits.
const WEIGHT_BYTES_MAX: u64 = 1 << 56;

/// A valid weight, in bytes.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Weight(pub u64);

impl FromStr for Weight {
    type Err = String;

    fn from_str(text: &str) -> Result<Weight, String> {
        match text.parse() {
            Ok(ByteSize(bytes)) if check_weight(bytes).is_ok() => Ok(Weight(bytes)),
            _ => Err(format!(
                "{text:?} is not a size from 1MB to 64PiB, such as 500GB or 2TiB"
            )),
        }
    }
}

impl TryFrom<String> for Weight {
    type Error = String;

    fn try_from(text: String) -> Result<Weight, String> {
        text.parse()
    }
}

/// Checks a weight.
pub fn check_weight(bytes: u64) -> Result<(), String> {
    match bytes {
        0 | WEIGHT_BYTES_MIN..=WEIGHT_BYTES_MAX => Ok(()),
        _ => Err(format!(
            "a weight of {bytes} bytes is out of range: use a size from 1MB to 64PiB, or 0 for a witness"
        )),
    }
}

/// Checks the name of a zone.
pub fn check_zone(name: &str) -> Result<(), String> {
    let is_allowed = |letter: char| letter.is_alphanumeric() || "-_.".contains(letter);
    if (1..=ZONE_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "{name:?} is not the name of a zone: use 1 to {ZONE_BYTES_MAX} letters, digits, dots, hyphens or underscores"
    ))
}

/// What a node's settings say about its place in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Profile {
    /// The node's zone.
    pub zone: Option<String>,
    /// The weight to use in place of the capacity. A witness has 0.
    pub fixed_weight_bytes: Option<u64>,
    /// Whether the node has bootstrapped its cluster with a layout table, or has no cluster yet.
    pub begins_table: bool,
    /// The node's preference as leader, which also breaks ties between possible voters.
    pub leader_priority: u32,
}

impl Profile {
    /// Returns the record with which the node enters the layout table.
    pub fn first_record(&self, capacity_bytes: u64) -> MemberRecord {
        MemberRecord {
            capacity_bytes,
            fixed_weight_bytes: self.fixed_weight_bytes,
            zone: self.zone.clone(),
            ..MemberRecord::default()
        }
    }

    /// Describes the settings that are given but differ from the node's `record`, and the remedy.
    pub fn difference_from(&self, slot: Slot, record: &MemberRecord) -> Option<String> {
        let mut options = String::new();
        if let Some(zone) = &self.zone
            && self.zone != record.zone
        {
            options += &format!(" {}", quorumfs_text::option("--zone", zone));
        }
        if let Some(bytes) = self.fixed_weight_bytes
            && Some(bytes) != record.fixed_weight_bytes
        {
            options += &format!(" --weight {bytes}");
        }
        (!options.is_empty()).then(|| {
            format!(
                "the zone or weight in the node's settings differs from the layout table, and has no effect: apply it with \
                 `quorumfs members set {slot}{options}`, or update the settings"
            )
        })
    }
}

impl From<Profile> for wire::NodeProfile {
    fn from(profile: Profile) -> wire::NodeProfile {
        wire::NodeProfile {
            zone: profile.zone,
            fixed_weight_bytes: profile.fixed_weight_bytes,
            begins_table: profile.begins_table,
            leader_priority: profile.leader_priority,
        }
    }
}

impl From<wire::NodeProfile> for Profile {
    fn from(profile: wire::NodeProfile) -> Profile {
        Profile {
            zone: profile.zone.filter(|zone| check_zone(zone).is_ok()),
            fixed_weight_bytes: profile
                .fixed_weight_bytes
                .map(|bytes| bytes.min(WEIGHT_BYTES_MAX)),
            begins_table: profile.begins_table,
            leader_priority: profile.leader_priority,
        }
    }
}
