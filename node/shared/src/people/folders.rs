//! The rules for giving a directory to a user or a team.
//!
//! Invariant: no directory becomes a home or a team folder while it overlaps with another, or lies in a
//! token's own bucket. A mount and such a token reach all of their trees.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use quorumfs_api::errors::{ApiError, ErrorCode};
use quorumfs_api::path::{display, joined};
use quorumfs_metadata::people::{
    Draft, FolderNames, FolderRecord, Group, Holding, Home, Meaning, Password, User,
};
use quorumfs_metadata::{Failure, TokenId, View};
use quorumfs_proto::folder::MARK_PREFIX;
use quorumfs_proto::permissions::Owner;
use quorumfs_proto::{InodeNumber, Name};
use tracing::error;

use super::rules;
use crate::token_text::parse_token_id;

/// Caches [`View::buckets_with_folders`] for one [`View::folders_version`]. Finding all folders costs a few
/// reads for each, which is too much for every request.
#[derive(Default)]
pub struct BucketsWithFolders(Mutex<Option<([u64; 4], BTreeSet<Name>)>>);

impl BucketsWithFolders {
    /// Whether the top-level directory `name` is one of them, or `None` if the metadata is unreadable.
    pub fn contains(&self, view: &View, name: &Name) -> Option<bool> {
        let version = view.folders_version();
        let mut known = self.0.lock();
        known.take_if(|(then, _)| *then != version);
        if known.is_none() {
            *known = Some((version, view.buckets_with_folders().ok()?));
        }
        known.as_ref().map(|(_, buckets)| buckets.contains(name))
    }
}

/// Returns the error for a storage fault.
pub fn unreadable(fault: impl std::fmt::Display) -> ApiError {
    error!(%fault, "cannot read the users and their folders");
    ApiError::unavailable(format!("cannot read the users and their folders: {fault}"))
}

/// Returns the record for the directory at `path`. It fails unless that may become the folder of the user or
/// group `owner`. The directory need not exist yet.
pub fn claim(view: &View, path: &[Name], owner: &str) -> Result<FolderRecord, ApiError> {
    let shown = display(&joined(path));
    let message = if path.is_empty() || path.iter().any(Name::is_of_snapshots) {
        "the root directory and snapshots cannot be a home or a team folder".to_string()
    } else if let Some(other) = view.overlapping_folder(path, owner).map_err(unreadable)? {
        let other_path = display(&joined(&other.path));
        format!(
            "/{shown} overlaps with /{other_path}, the folder of '{}'",
            other.owner
        )
    } else if let Some(token) = token_owning(view, &path[0]).map_err(unreadable)? {
        format!(
            "/{} is a bucket of the token {:016x}, which would reach all files in /{shown}",
            path[0], token.0
        )
    } else {
        return view.folder_record(path).map_err(unreadable);
    };
    Err(ErrorCode::InvalidPath
        .because(message)
        .hint("choose another directory"))
}

/// Returns a token of whose own directories the top-level directory `name` is one.
fn token_owning(view: &View, name: &Name) -> Result<Option<TokenId>, Failure> {
    let directory = match view.lookup(InodeNumber::ROOT, name) {
        Err(Failure::Rejected(_)) => return Ok(None),
        found => found?.inode,
    };
    for mark in view.xattr_names(directory)? {
        let id = str::from_utf8(mark.as_bytes())
            .ok()
            .and_then(|mark| mark.strip_prefix(MARK_PREFIX));
        if let Some(id) = id.and_then(parse_token_id)
            && view.has_token(id)?
            && view.xattr(directory, &mark)? == name.as_bytes()
        {
            return Ok(Some(id));
        }
    }
    Ok(None)
}

/// Returns a user who has no password and no groups. `folder_names` has those that are already settled.
pub fn new_user(
    name: &str,
    owner: Owner,
    account: TokenId,
    home: FolderRecord,
    mut folder_names: FolderNames,
) -> User {
    User {
        owner,
        groups: BTreeMap::new(),
        home: new_home(name, home, &mut folder_names),
        account,
        password: Password::default(),
        tokens: BTreeMap::from([(account, Holding::Account)]),
        folder_names,
    }
}

fn new_home(user: &str, directory: FolderRecord, names: &mut FolderNames) -> Home {
    let meaning = Meaning {
        gid: None,
        path: directory.path.clone(),
    };
    Home {
        name: names.assign(user, meaning),
        directory,
        since: None,
    }
}

/// Whether `folder` is the directory that has `path` now.
pub fn is_at(view: &View, folder: &FolderRecord, path: &[Name]) -> Result<bool, ApiError> {
    Ok(view
        .locate_folder(folder)
        .map_err(unreadable)?
        .is_some_and(|found| found.path == path))
}

/// Makes the directory at `path` the home of the user `name`, and ends the mounts of the old one.
pub fn set_home(draft: &mut Draft, name: &str, path: &[Name]) -> Result<(), ApiError> {
    if is_at(draft.view(), &rules::user(draft, name)?.home.directory, path)? {
        return Ok(());
    }
    rules::require_upgraded(draft)?;
    let directory = claim(draft.view(), path, name)?;
    rules::change_user(draft, name, |user| {
        user.home = new_home(name, directory, &mut user.folder_names);
        user.end_mounts(None);
    })
}

/// Makes the directory at `path` the folder of the group `name`, and ends the mounts of the old one. For all
/// members, its history begins now.
pub fn set_team_folder(draft: &mut Draft, name: &str, path: &[Name]) -> Result<(), ApiError> {
    let Group { gid, directory } = rules::group(draft, name)?.clone();
    if let Some(present) = &directory
        && is_at(draft.view(), present, path)?
    {
        return Ok(());
    }
    rules::require_upgraded(draft)?;
    let directory = Some(claim(draft.view(), path, name)?);
    draft.set_group(name, Some(Group { gid, directory }));
    for member in draft.members(name) {
        rules::change_user(draft, &member, |user| {
            user.end_mounts(Some(name));
            if let Some(membership) = user.groups.get_mut(name) {
                membership.since = None;
                if membership.part.is_none() {
                    let meaning = Meaning {
                        gid: Some(gid),
                        path: path.to_vec(),
                    };
                    membership.name = Some(user.folder_names.assign(name, meaning));
                }
            }
        })?;
    }
    Ok(())
}
