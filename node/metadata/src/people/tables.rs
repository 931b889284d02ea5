//! The rows of the users and groups, and of the last uses of tokens.
//!
//! Invariant: [`PeopleRow`] exists only below level 43, and the other rows of users and groups only from
//! there on.

use quorumfs_proto::Timestamp;

use super::old_row::OldPeople;
use super::records::{Group, User};
use super::roster::People;
use crate::fault::StorageFault;
use crate::store::overlay::{KeyRange, Layers};
use crate::tables::{RowOf, Rows, rows_of_meta};
use crate::tokens::TokenId;

rows_of_meta! {
    /// Absent until the first user or group is added.
    PeopleRow(b"people", (), OldPeople),
    /// The number of changes of the users and groups. Absent until the first.
    PeopleEpoch(b"epoch_of_people", (), u64),
    /// The users by name.
    UserRows(b"user_record", String, User),
    /// The groups by name.
    GroupRows(b"group_record", String, Group),
    /// The names of the removed users by their IDs.
    FormerUsers(b"former_user", u32, String),
    /// The names of the removed groups by their IDs.
    FormerGroups(b"former_group", u32, String),
    /// When an API token was last presented, from level 41 on. A row ends with its token.
    LastUses(b"last_use", TokenId, Timestamp),
}

/// Reads the users and groups in whichever form they are stored.
pub(crate) fn load_people(layers: &Layers) -> Result<People, StorageFault> {
    if let Some(old) = layers.get::<PeopleRow>(&())? {
        return Ok(old.converted());
    }
    let mut people = People::default();
    people.epoch = layers.get::<PeopleEpoch>(&())?.unwrap_or(0);
    for (name, user) in all::<UserRows>(layers)? {
        people.set_user(&name, Some(user));
    }
    for (name, group) in all::<GroupRows>(layers)? {
        people.set_group(&name, Some(group));
    }
    people.former_users.extend(all::<FormerUsers>(layers)?);
    people.former_groups.extend(all::<FormerGroups>(layers)?);
    Ok(people)
}

fn all<R: Rows>(layers: &Layers) -> Result<Vec<RowOf<R>>, StorageFault> {
    layers.scan::<R>(KeyRange::prefix(R::PREFIX))?.collect()
}
