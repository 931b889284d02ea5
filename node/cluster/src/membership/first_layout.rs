//! Decides which members of a new cluster vote, and remembers whether that cluster begins with a layout
//! table.
//!
//! Invariant: the choice depends only on what all configured members report, so each computes the same
//! voters. If one runs an older release, the choice is that release's.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use parking_lot::Mutex;
use quorumfs_api::membership::check_spellings;
use quorumfs_planner::voters;
use quorumfs_proto::layout::{LayoutTable, Slot};

use super::identity::{DataDirectory, IdentityError, io};
use crate::config::Profile;
use quorumfs_node_storage::private_files::create_private;

/// An empty file in the data directory. It tells a new cluster that has no table yet from an upgraded one,
/// whose planner must not start unasked.
const MARKER_FILE: &str = "begins-table";

/// The profile that this node reports to others.
pub struct OwnProfile {
    profile: Mutex<Profile>,
}

impl OwnProfile {
    /// Combines the `configured` profile with what the data directory remembers.
    pub fn new(configured: &Profile, directory: &DataDirectory) -> OwnProfile {
        let mut profile = configured.clone();
        if directory.membership().is_some() {
            profile.begins_table = directory.path().join(MARKER_FILE).exists();
        }
        OwnProfile {
            profile: Mutex::new(profile),
        }
    }

    /// Returns the profile.
    pub fn get(&self) -> Profile {
        self.profile.lock().clone()
    }

    /// Describes the settings of the node in `slot` that have no effect, and the remedy.
    pub fn ignored_settings(&self, slot: Slot, table: Option<&LayoutTable>) -> Option<String> {
        let profile = self.get();
        if let Some(table) = table {
            return profile.difference_from(slot, table.members.get(&slot)?);
        }
        let needs_table = profile.zone.is_some() || profile.fixed_weight_bytes.is_some();
        (needs_table && !profile.begins_table).then(|| {
            "--zone, --weight and --witness have no effect without a layout table: run `quorumfs layout enable`".to_string()
        })
    }

    /// Durably records whether the cluster to which the directory is about to be bound begins with a table.
    pub(super) fn record(&self, directory: &Path, begins_table: bool) -> Result<(), IdentityError> {
        let path = directory.join(MARKER_FILE);
        if begins_table != path.exists() {
            let changed = if begins_table {
                create_private(&path).and_then(|file| file.sync_all())
            } else {
                std::fs::remove_file(&path)
            };
            let synced = changed.and_then(|()| File::open(directory)?.sync_all());
            synced.map_err(io("write", &path))?;
        }
        self.profile.lock().begins_table = begins_table;
        Ok(())
    }
}

/// How a new cluster begins.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FirstLayout {
    pub voters: BTreeSet<Slot>,
    pub begins_table: bool,
}

/// Decides how a cluster begins. `profiles` is in slot order, and has `None` for a node of an older release.
pub(super) fn first_layout(profiles: &[Option<Profile>]) -> Result<FirstLayout, String> {
    let known = Option::<Vec<&Profile>>::from_iter(profiles.iter().map(Option::as_ref));
    let mut members: Vec<(Slot, &Profile)> = (1..).zip(known.unwrap_or_default()).collect();
    let Some((with_table, _)) = members.iter().find(|(_, profile)| profile.begins_table) else {
        return Ok(FirstLayout {
            voters: (1..).take(profiles.len().saturating_sub(1) | 1).collect(),
            begins_table: false,
        });
    };
    if let Some((hashed, _)) = members.iter().find(|(_, profile)| !profile.begins_table) {
        return Err(format!(
            "node {hashed} has --layout hashed, but node {with_table} does not; give all nodes the same setting"
        ));
    }
    check_spellings(&Vec::from_iter(
        members.iter().filter_map(|(_, profile)| profile.zone.as_deref()),
    ))?;
    let table = LayoutTable {
        members: members
            .iter()
            .map(|(slot, profile)| (*slot, profile.first_record(0)))
            .collect(),
        ..LayoutTable::default()
    };
    members.sort_by_key(|(_, profile)| Reverse(profile.leader_priority));
    let preferred = Vec::from_iter(members.iter().map(|(slot, _)| *slot));
    let voters = voters::choose(
        &table,
        &BTreeSet::new(),
        &preferred,
        voters::wanted_count(&table, 0),
    );
    Ok(FirstLayout {
        voters: voters.ok_or(
            "all members are witnesses, so none could store data; start at least one without --witness",
        )?,
        begins_table: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a node: usual, witness, preferred leader, hashed or old.
    fn first(nodes: &str) -> Result<(Vec<Slot>, bool), String> {
        let profile = |kind| {
            (kind != 'o').then(|| Profile {
                zone: None,
                fixed_weight_bytes: (kind == 'w').then_some(0),
                begins_table: kind != 'h',
                leader_priority: u32::from(kind == 'p'),
            })
        };
        let first = first_layout(&Vec::from_iter(nodes.chars().map(profile)))?;
        Ok((Vec::from_iter(first.voters), first.begins_table))
    }

    #[test]
    fn zones_have_one_spelling() {
        let profile = |zone: &str| {
            Some(Profile {
                zone: Some(zone.into()),
                begins_table: true,
                ..Profile::default()
            })
        };
        assert!(first_layout(&["küche", "hall", "küche"].map(profile)).is_ok());
        let refusal = first_layout(&["küche", "hall", "KÜCHE"].map(profile)).unwrap_err();
        assert!(refusal.contains("differ only in case"), "{refusal}");
    }

    #[test]
    fn the_first_voters_follow_from_the_settings_of_all() {
        assert_eq!(first("wu"), Ok((vec![2], true)));
        assert_eq!(first("uuuuuupw"), Ok((vec![1, 2, 3, 7, 8], true)));
        assert_eq!(first("hhhh"), Ok((vec![1, 2, 3], false)));
        assert_eq!(first("uuuouuh"), Ok(((1..=7).collect(), false)));
        assert!(first("uhu").unwrap_err().contains("node 2 has --layout hashed"));
        assert!(first("www").unwrap_err().contains("without --witness"));
    }
}
