//! Decides which members of a new cluster vote, and remembers whether that cluster begins with a layout
//! table.
//!
//! Invariant: the choice depends only on what all configured members report, so each computes the same
//! voters.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use parking_lot::Mutex;
use quorumfs_api::membership::check_spellings;
use quorumfs_metadata::Replicas;
use quorumfs_planner::voters;
use quorumfs_proto::layout::{LayoutTable, Slot};

use super::identity::{DataDirectory, IdentityError, io};
use crate::config::Profile;
use quorumfs_node_storage::private_files::create_private;

/// An empty file in the data directory. It tells a new cluster that has no table yet from a hashed one,
/// whose replicas the settings of a witness must not endanger.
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

/// Returns the voters of a new cluster. `profiles` is in slot order.
pub(super) fn first_voters(profiles: &[&Profile]) -> Result<BTreeSet<Slot>, String> {
    let mut members: Vec<(Slot, &Profile)> = (1..).zip(profiles.iter().copied()).collect();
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
        voters::wanted_count(&table, Replicas::DEFAULT.count, 0),
    );
    voters.ok_or_else(|| {
        "all members are witnesses, so none could store data; start at least one without --witness"
            .to_string()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a node: usual, witness or preferred leader.
    fn first(nodes: &str) -> Result<Vec<Slot>, String> {
        let profiles = Vec::from_iter(nodes.chars().map(|kind| Profile {
            fixed_weight_bytes: (kind == 'w').then_some(0),
            leader_priority: u32::from(kind == 'p'),
            ..Profile::default()
        }));
        first_voters(&Vec::from_iter(&profiles)).map(Vec::from_iter)
    }

    #[test]
    fn zones_have_one_spelling() {
        let profile = |zone: &str| Profile {
            zone: Some(zone.into()),
            ..Profile::default()
        };
        assert!(first_voters(&["küche", "hall", "küche"].map(profile).each_ref()).is_ok());
        let refusal = first_voters(&["küche", "hall", "KÜCHE"].map(profile).each_ref()).unwrap_err();
        assert!(refusal.contains("differ only in case"), "{refusal}");
    }

    #[test]
    fn the_first_voters_follow_from_the_settings_of_all() {
        assert_eq!(first("wu"), Ok(vec![2]));
        assert_eq!(first("uuuuuupw"), Ok(vec![1, 2, 3, 7, 8]));
        assert!(first("www").unwrap_err().contains("without --witness"));
    }
}
