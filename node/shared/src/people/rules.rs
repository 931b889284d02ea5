//! The rules for the names and IDs of users and groups. They are idempotent, and change only a draft.
//!
//! Invariant: an ID that a user or a group has had is never given to another one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorumfs_api::errors::{ApiError, ErrorCode};
use quorumfs_metadata::people::{Draft, Group, Holding, People, USER_TOKENS_MAX, User};
use quorumfs_metadata::{TokenId, level};
use quorumfs_node_cluster::administration::AdminError;
use quorumfs_proto::FsError;

/// The IDs that are chosen automatically. They begin above those of the first local users of a machine, and
/// end where `useradd` does.
pub const CHOSEN_IDS: Range<u32> = 2001..60_000;
/// The limit of systemd-sysusers.
const NAME_BYTES_MAX: usize = 31;
/// The maximum number of users, and of groups. The removal of a group sends all its members through the log.
const ENTRIES_MAX: usize = 1000;

/// Returns the user `name`.
pub fn user<'a>(people: &'a People, name: &str) -> Result<&'a User, ApiError> {
    people.users.get(name).ok_or_else(|| {
        ErrorCode::NoSuchUser
            .because(format!("there is no user '{name}'"))
            .hint("`quorumfs user list` shows the names")
    })
}

/// Applies `change` to the user `name`.
pub fn change_user(draft: &mut Draft, name: &str, change: impl FnOnce(&mut User)) -> Result<(), ApiError> {
    let mut changed = user(draft, name)?.clone();
    change(&mut changed);
    draft.set_user(name, Some(changed));
    Ok(())
}

/// Returns the group `name`.
pub fn group<'a>(people: &'a People, name: &str) -> Result<&'a Group, ApiError> {
    people.groups.get(name).ok_or_else(|| {
        ErrorCode::NoSuchGroup
            .because(format!("there is no group '{name}'"))
            .hint("`quorumfs group list` shows the names, and `quorumfs group add` creates a group")
    })
}

/// Fails while some node runs 0.6.0, whose records cannot hold the change.
pub(super) fn require_upgraded(draft: &Draft) -> Result<(), ApiError> {
    if draft.view().feature_level() < level::FOLDERS {
        return Err(ErrorCode::MembershipRefused.because(AdminError::upgrade_incomplete().to_string()));
    }
    Ok(())
}

/// Returns an ID above those of `people` and those `in_use`, or else the lowest free one.
pub fn choose_id(people: &People, in_use: &BTreeSet<u32>) -> Result<u32, ApiError> {
    let highest = in_use.range(CHOSEN_IDS).next_back().copied();
    let above = highest
        .max(people.highest_id(CHOSEN_IDS.end - 1))
        .map_or(0, |highest| highest + 1);
    let mut candidates = (above.max(CHOSEN_IDS.start)..CHOSEN_IDS.end).chain(CHOSEN_IDS);
    let free = candidates.find(|id| !in_use.contains(id) && !people.knows_id(*id));
    free.ok_or_else(|| ErrorCode::IdInUse.because("no ID is free").hint("give one"))
}

/// Fails unless `name` is valid and free.
pub fn require_new_name(people: &People, name: &str) -> Result<(), ApiError> {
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
    Ok(())
}

fn require_room(count: usize) -> Result<(), ApiError> {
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

/// Fails unless `name` may have `id`, which `present` has now. Only its `former` owner gets an ID back.
fn require_free_id(
    id: u32,
    name: &str,
    present: Option<&str>,
    former: Option<&String>,
) -> Result<(), ApiError> {
    require_valid_id(id)?;
    let message = match (present, former) {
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

/// Adds the user `name`, who is in no group yet. The caller has checked the home.
pub fn add_user(draft: &mut Draft, name: &str, new: User) -> Result<(), ApiError> {
    let uid = new.owner.uid;
    require_new_name(draft, name)?;
    require_room(draft.users.len())?;
    require_valid_id(new.owner.gid)?;
    require_free_id(uid, name, draft.user_with(uid), draft.former_users.get(&uid))?;
    draft.set_former_user(uid, None);
    draft.set_user(name, Some(new));
    Ok(())
}

/// Adds the group `name`. The caller has checked its folder.
pub fn add_group(draft: &mut Draft, name: &str, new: Group) -> Result<(), ApiError> {
    let gid = new.gid;
    require_new_name(draft, name)?;
    require_room(draft.groups.len())?;
    let private = draft
        .user_with(gid)
        .filter(|user| draft.users[*user].owner.gid == gid);
    require_free_id(
        gid,
        name,
        draft.group_with(gid).or(private),
        draft.former_groups.get(&gid),
    )?;
    draft.set_former_group(gid, None);
    draft.set_group(name, Some(new));
    Ok(())
}

/// Gives the user with this `account` the name `new`. The home keeps its path and its name.
pub fn rename_user(draft: &mut Draft, account: TokenId, new: &str) -> Result<(), ApiError> {
    let (old, user, _) = draft.holder(account).ok_or_else(just_removed)?;
    let (old, user) = (old.to_string(), user.clone());
    if old != new {
        require_upgraded(draft)?;
        require_new_name(draft, new)?;
        draft.set_user(&old, None);
        draft.set_user(new, Some(user));
    }
    Ok(())
}

/// Gives the group `gid` the name `new`. Its folder keeps its path and its name.
pub fn rename_group(draft: &mut Draft, gid: u32, new: &str) -> Result<(), ApiError> {
    let old = draft.group_with(gid).ok_or_else(just_removed)?.to_string();
    if old == new {
        return Ok(());
    }
    require_upgraded(draft)?;
    require_new_name(draft, new)?;
    let renamed = group(draft, &old)?.clone();
    draft.set_group(&old, None);
    draft.set_group(new, Some(renamed));
    for member in draft.members(&old) {
        change_user(draft, &member, |user| {
            let membership = user.groups.remove(&old);
            user.groups
                .extend(membership.map(|membership| (new.to_string(), membership)));
            for holding in user.tokens.values_mut() {
                match holding {
                    Holding::Mount(Some(group)) if *group == old => *group = new.to_string(),
                    Holding::Links(_, groups) if groups.contains(&old) => {
                        groups.remove(&old);
                        groups.insert(new.to_string());
                    }
                    _ => {}
                }
            }
        })?;
    }
    Ok(())
}

fn just_removed() -> ApiError {
    ErrorCode::ChangedMeanwhile.because("the user or the group has just been removed")
}

/// Removes the user `name` with all tokens. The `heir` keeps the links of those in `issuers`.
pub fn remove_user(
    draft: &mut Draft,
    name: &str,
    heir: Option<&str>,
    issuers: &BTreeSet<TokenId>,
) -> Result<(), ApiError> {
    let Some(removed) = draft.users.get(name).cloned() else {
        return Ok(());
    };
    draft.set_user(name, None);
    draft.set_former_user(removed.owner.uid, Some(name.to_string()));
    let Some(heir) = heir else {
        return Ok(());
    };
    let own_groups = BTreeSet::from_iter(removed.groups.into_keys());
    let mut inherited = BTreeMap::new();
    for (id, holding) in removed.tokens.into_iter().filter(|(id, _)| issuers.contains(id)) {
        let (owner, groups) = match holding {
            Holding::Links(owner, groups) => (owner, &groups & &own_groups),
            _ => (removed.owner, own_groups.clone()),
        };
        inherited.insert(id, Holding::Links(owner, groups));
    }
    change_user(draft, heir, |heir| heir.tokens.extend(inherited))
}

/// Explains an error of [`Draft::give_token`].
pub fn not_given(error: FsError) -> ApiError {
    match error {
        FsError::AccessDenied => ErrorCode::ChangedMeanwhile
            .because("the user has just been removed, or has lost that access to the folder"),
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
        let choose =
            |people: &People, ids: &[u32]| choose_id(people, &ids.iter().copied().collect()).unwrap();
        assert_eq!(choose(&people, &[0, 1000]), 2001);
        assert_eq!(choose(&people, &[2001, 5000, 65_534]), 5001);
        people.former_users.insert(7000, "gone".into());
        assert_eq!(choose(&people, &[5000]), 7001);
        people.former_groups.insert(2002, "gone".into());
        assert_eq!(choose(&people, &[2001, 59_999]), 2003);
    }
}
