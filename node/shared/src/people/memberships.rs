//! The rules for joining and leaving groups.
//!
//! Invariant: the change that ends or narrows a membership also ends its mount tokens, because nodes check no
//! membership for a mount.

use quorumfs_api::errors::{ApiError, ErrorCode};
use quorumfs_api::path::{display, joined};
use quorumfs_metadata::people::{Draft, FolderRecord, Located, Meaning, Membership};
use quorumfs_proto::Name;

use super::folders::unreadable;
use super::rules;

/// What a member may not do. By default, there is no limit.
#[derive(Clone, Debug, Default)]
pub struct Limits {
    /// The only part of the team folder that the member reaches.
    pub part: Option<FolderRecord>,
    /// Whether the member may only read.
    pub is_read_only: bool,
}

/// Returns where the folder of `group` is, if it has one that exists.
fn team_folder(draft: &Draft, group: &str) -> Result<Option<Located>, ApiError> {
    match &rules::group(draft, group)?.directory {
        Some(folder) => draft.view().locate_folder(folder).map_err(unreadable),
        None => Ok(None),
    }
}

/// Returns the part at `path` of the folder of `group`, or `None` if that is the whole folder.
pub fn part_at(draft: &Draft, group: &str, path: &[Name]) -> Result<Option<FolderRecord>, ApiError> {
    let shown = display(&joined(path));
    let Some(whole) = team_folder(draft, group)? else {
        return Err(no_folder(group));
    };
    if !path.starts_with(&whole.path) || path.iter().any(Name::is_of_snapshots) {
        let whole = display(&joined(&whole.path));
        return Err(ErrorCode::InvalidPath
            .because(format!(
                "/{shown} is not a directory in /{whole}, the folder of '{group}'"
            ))
            .hint(format!("give the whole path, such as {whole}/NAME")));
    }
    let part = draft.view().folder_record(path).map_err(unreadable)?;
    if part.anchor.inode().is_none() {
        return Err(ErrorCode::NotFound
            .because(format!("there is no directory /{shown}"))
            .hint("create it first"));
    }
    Ok((path != whole.path).then_some(part))
}

fn no_folder(group: &str) -> ApiError {
    ErrorCode::InvalidParameter
        .because(format!(
            "the group '{group}' has no folder, so its members cannot be limited"
        ))
        .hint(format!(
            "`quorumfs group set {group} --directory DIRECTORY` gives it one"
        ))
}

/// Makes `user` a member of `group`, or changes the limits of that membership. The history of a directory
/// that is new to the user begins now.
pub fn join(draft: &mut Draft, group: &str, user: &str, limits: Limits) -> Result<(), ApiError> {
    let team = rules::group(draft, group)?.clone();
    let Limits { part, is_read_only } = limits;
    if is_read_only || part.is_some() {
        rules::require_upgraded(draft)?;
        if team.directory.is_none() {
            return Err(no_folder(group));
        }
    }
    let whole = team_folder(draft, group)?.map(|found| found.path);
    let whole = whole.or(team.directory.map(|gone| gone.path));
    let path = part.as_ref().map(|part| part.path.clone()).or(whole);
    let inode_of = |part: &Option<FolderRecord>| part.as_ref().map(|part| part.anchor.inode());
    rules::change_user(draft, user, |user| {
        let before = user.groups.remove(group);
        let kept = before
            .clone()
            .filter(|before| inode_of(&before.part) == inode_of(&part));
        let loses_files = kept.is_none() && part.is_some();
        if before.is_some_and(|before| loses_files || (is_read_only && !before.is_read_only)) {
            user.end_mounts(Some(group));
        }
        let membership = match kept {
            Some(kept) => Membership { is_read_only, ..kept },
            None => Membership {
                part,
                is_read_only,
                name: path.map(|path| {
                    user.folder_names.assign(
                        group,
                        Meaning {
                            gid: Some(team.gid),
                            path,
                        },
                    )
                }),
                since: None,
            },
        };
        user.groups.insert(group.to_string(), membership);
    })
}

/// Takes `user` out of `group`, and ends the user's mounts of its folder.
pub fn leave(draft: &mut Draft, group: &str, user: &str) -> Result<(), ApiError> {
    rules::change_user(draft, user, |user| {
        user.groups.remove(group);
        user.end_mounts(Some(group));
    })
}

/// Removes the group `name`, which all members leave.
pub fn remove_group(draft: &mut Draft, name: &str) -> Result<(), ApiError> {
    if let Some(gid) = draft.groups.get(name).map(|group| group.gid) {
        draft.set_former_group(gid, Some(name.to_string()));
        draft.set_group(name, None);
    }
    draft
        .members(name)
        .iter()
        .try_for_each(|member| leave(draft, name, member))
}
