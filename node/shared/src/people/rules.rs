//! The rules for users and groups. They are idempotent, and do no I/O.
//!
//! Invariants:
//! - An ID that a user or a group has had is never given to one of another name.
//! - No home or team folder overlaps with another, because a mount reaches all of its tree.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorumfs_api::errors::{ApiError, ErrorCode};
use quorumfs_api::path::{display, joined};
use quorumfs_metadata::TokenId;
use quorumfs_metadata::people::{Group, Holding, People, USER_TOKENS_MAX, User};
use quorumfs_proto::{FsError, Name};

/// The IDs that are chosen automatically. They begin above those of the first local users of a machine, and
/// end where `useradd` does.
pub const CHOSEN_IDS: Range<u32> = 2001..60_000;
/// The limit of systemd-sysusers.
const NAME_BYTES_MAX: usize = 31;
/// The maximum number of users, and of groups. Each change sends all of them through the log.
const ENTRIES_MAX: usize = 1000;

/// Returns the user `name`.
pub fn user<'a>(people: &'a People, name: &str) -> Result<&'a User, ApiError> {
    people.users.get(name).ok_or_else(|| no_user(name))
}

/// Like [`user`], for a change.
pub fn user_mut<'a>(people: &'a mut People, name: &str) -> Result<&'a mut User, ApiError> {
    people.users.get_mut(name).ok_or_else(|| no_user(name))
}

fn no_user(name: &str) -> ApiError {
    ErrorCode::NoSuchUser
        .because(format!("there is no user '{name}'"))
        .hint("`quorumfs user list` shows the names")
}

/// Returns the group `name`.
pub fn group<'a>(people: &'a People, name: &str) -> Result<&'a Group, ApiError> {
    people.groups.get(name).ok_or_else(|| {
        ErrorCode::NoSuchGroup
            .because(format!("there is no group '{name}'"))
            .hint("`quorumfs group list` shows the names, and `quorumfs group add` creates a group")
    })
}

/// Returns an ID above those of `people` and those `in_use`, or else the lowest free one.
pub fn choose_id(people: &People, mut in_use: BTreeSet<u32>) -> Result<u32, ApiError> {
    in_use.extend(
        people
            .users
            .values()
            .flat_map(|user| [user.owner.uid, user.owner.gid]),
    );
    in_use.extend(people.groups.values().map(|group| group.gid));
    in_use.extend(people.former_users.keys().chain(people.former_groups.keys()));
    let above = in_use
        .range(CHOSEN_IDS)
        .next_back()
        .map_or(0, |highest| highest + 1);
    let mut candidates = (above.max(CHOSEN_IDS.start)..CHOSEN_IDS.end).chain(CHOSEN_IDS);
    let free = candidates.find(|id| !in_use.contains(id));
    free.ok_or_else(|| ErrorCode::IdInUse.because("no ID is free").hint("give one"))
}

fn require_new_name(people: &People, name: &str, count: usize) -> Result<(), ApiError> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && (name.bytes()).all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'));
    if !is_valid || name == "root" {
        return Err(ErrorCode::InvalidName
            .because(format!("'{name}' cannot be the name of a user or a group"))
            .hint(format!(
                "use up to {NAME_BYTES_MAX} of the characters a-z, 0-9, _ and -, and begin with a letter"
            )));
    }
    if people.users.contains_key(name) || people.groups.contains_key(name) {
        return Err(ErrorCode::NameInUse
            .because(format!("there is already a user or a group '{name}'"))
            .hint("choose another name"));
    }
    if count >= ENTRIES_MAX {
        return Err(ErrorCode::TooManyUsers
            .because(format!(
                "a cluster has at most {ENTRIES_MAX} users, and as many groups"
            ))
            .hint("remove one first"));
    }
    Ok(())
}

fn require_valid_id(id: u32) -> Result<(), ApiError> {
    // Root passes every check, 65534 stands for unknown IDs, and to chown(2) -1 means "unchanged".
    if [0, 65_534, u16::MAX.into(), u32::MAX].contains(&id) {
        return Err(ErrorCode::InvalidOwner
            .because(format!("{id} cannot be the ID of a user or a group"))
            .hint("omit it, so that one is chosen"));
    }
    Ok(())
}

/// Fails unless `name` may have `id`, which `present` has now. Only its former owner gets an ID back.
fn claim_id(
    id: u32,
    name: &str,
    present: Option<&String>,
    former: &mut BTreeMap<u32, String>,
) -> Result<(), ApiError> {
    require_valid_id(id)?;
    let message = match (present, former.remove(&id)) {
        (Some(other), _) => format!("the ID {id} belongs to '{other}'"),
        (_, Some(other)) if other != name => {
            format!("the ID {id} belonged to '{other}', whose files may still have it")
        }
        _ => return Ok(()),
    };
    Err(ErrorCode::IdInUse
        .because(message)
        .hint("give another ID, or none"))
}

/// Fails if `path` cannot be a folder, or contains or lies in one of `others`, each with its owner's name.
fn require_apart<'a>(
    path: &[Name],
    mut others: impl Iterator<Item = (&'a String, &'a Vec<Name>)>,
) -> Result<(), ApiError> {
    let message = match others.find(|(_, other)| path.starts_with(other) || other.starts_with(path)) {
        _ if path.is_empty() || path.iter().any(Name::is_of_snapshots) => {
            "the root directory and snapshots cannot be a home or a team folder".to_string()
        }
        Some((name, other)) => format!(
            "/{} overlaps with /{}, the folder of '{name}'",
            display(&joined(path)),
            display(&joined(other))
        ),
        None => return Ok(()),
    };
    Err(ErrorCode::InvalidPath
        .because(message)
        .hint("choose another directory"))
}

/// Returns all homes and team folders, each with its owner's name.
fn folders(people: &People) -> impl Iterator<Item = (&String, &Vec<Name>)> {
    let teams = people
        .groups
        .iter()
        .filter_map(|(name, group)| Some((name, group.directory.as_ref()?)));
    people
        .users
        .iter()
        .map(|(name, user)| (name, &user.home))
        .chain(teams)
}

/// Adds the user `name`.
pub fn add_user(people: &mut People, name: &str, new: &User) -> Result<(), ApiError> {
    if people.holder(new.account).is_some() {
        return Ok(());
    }
    require_new_name(people, name, people.users.len())?;
    for name in &new.groups {
        group(people, name)?;
    }
    require_apart(&new.home, folders(people))?;
    require_valid_id(new.owner.gid)?;
    let mut users = people.users.iter();
    let present = users.find_map(|(name, user)| (user.owner.uid == new.owner.uid).then_some(name));
    claim_id(new.owner.uid, name, present, &mut people.former_users)?;
    people.users.insert(name.to_string(), new.clone());
    Ok(())
}

/// Adds the group `name`.
pub fn add_group(people: &mut People, name: &str, new: &Group) -> Result<(), ApiError> {
    if people.groups.get(name) == Some(new) {
        return Ok(());
    }
    require_new_name(people, name, people.groups.len())?;
    if let Some(directory) = &new.directory {
        require_apart(directory, folders(people))?;
    }
    let private = people
        .users
        .iter()
        .filter(|(_, user)| user.owner.gid == user.owner.uid);
    let groups = people.groups.iter().map(|(name, group)| (name, group.gid));
    let mut groups = groups.chain(private.map(|(name, user)| (name, user.owner.gid)));
    let present = groups.find_map(|(name, gid)| (gid == new.gid).then_some(name));
    claim_id(new.gid, name, present, &mut people.former_groups)?;
    people.groups.insert(name.to_string(), new.clone());
    Ok(())
}

/// Removes the user `name` with all tokens. The `heir` keeps the links of those in `issuers`.
pub fn remove_user(
    people: &mut People,
    name: &str,
    heir: Option<&str>,
    issuers: &BTreeSet<TokenId>,
) -> Result<(), ApiError> {
    let Some(removed) = people.users.remove(name) else {
        return Ok(());
    };
    people.former_users.insert(removed.owner.uid, name.to_string());
    if let Some(heir) = heir {
        let heir = user_mut(people, heir)?;
        for (id, holding) in removed.tokens.into_iter().filter(|(id, _)| issuers.contains(id)) {
            let (owner, groups) = match holding {
                Holding::Links(owner, groups) => (owner, &groups & &removed.groups),
                _ => (removed.owner, removed.groups.clone()),
            };
            heir.tokens.insert(id, Holding::Links(owner, groups));
        }
    }
    Ok(())
}

/// Takes `user` out of `group`, and ends the user's mounts of its folder.
pub fn leave(user: &mut User, group: &str) {
    user.groups.remove(group);
    user.tokens
        .retain(|_, holding| !matches!(holding, Holding::Mount(Some(of)) if of == group));
}

/// Removes the group `name`, which all members leave.
pub fn remove_group(people: &mut People, name: &str) {
    if let Some(removed) = people.groups.remove(name) {
        people.former_groups.insert(removed.gid, name.to_string());
    }
    people.users.values_mut().for_each(|user| leave(user, name));
}

/// Explains an error of [`People::give_token`].
pub fn not_given(error: FsError) -> ApiError {
    match error {
        FsError::AccessDenied => ErrorCode::ChangedMeanwhile
            .because("the user has just been removed, or has left the folder's group"),
        FsError::TooManyLinks => ErrorCode::TooManyTokens
            .because(format!("a user has at most {USER_TOKENS_MAX} tokens"))
            .hint("revoke one first"),
        other => other.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_ids_are_above_all_others_while_there_is_room() {
        let mut people = People::default();
        let choose = |people: &People, ids: &[u32]| choose_id(people, ids.iter().copied().collect()).unwrap();
        assert_eq!(choose(&people, &[0, 1000]), 2001);
        assert_eq!(choose(&people, &[2001, 5000, 65_534]), 5001);
        people.former_users.insert(7000, "gone".into());
        assert_eq!(choose(&people, &[5000]), 7001);
        assert_eq!(choose(&people, &[2001, 59_999]), 2002);
    }
}
