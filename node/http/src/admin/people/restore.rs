//! Adds the users and groups of a backup that the cluster lacks.
//!
//! Invariant: nothing is added if an ID or a name means somebody else here. Present users and groups keep
//! what they have, and removed ones stay removed.

use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use quorumfs_api::people::{GroupView, SavedPeople, SavedUser, TeamMembershipView};
use quorumfs_metadata::Anchor;
use quorumfs_metadata::people::{Draft, FolderNames, FolderRecord, Group, Meaning};
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::folders::{self, unreadable};
use quorumfs_node_shared::people::memberships::{self, Limits};
use quorumfs_node_shared::people::{rules, update};
use quorumfs_node_shared::token_text::TokenText;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::{Name, level};

use super::additions::begin_addition;
use crate::admin::tokens::directory;
use crate::admin::{RequestBody, parts};

/// Serves `RestorePeople`.
pub(super) async fn restore(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    body: RequestBody,
) -> Result<StatusCode, ApiError> {
    let saved: SavedPeople = json_body(body, r#"{"users": [], "groups": []}"#)?;
    let parts = parts(&node)?;
    let _turn = begin_addition().await;
    // The mount of the restore may have deferred the creation of a folder, and commits it for a lookup.
    let homes = saved.users.iter().map(|user| &user.home);
    let teams = saved.groups.iter().filter_map(|group| group.directory.as_ref());
    let memberships = saved.users.iter().flat_map(|user| &user.memberships);
    let team_parts = memberships.filter_map(|membership| membership.only.as_ref());
    for path in Vec::from_iter(homes.chain(teams).chain(team_parts)) {
        gateway.find_directory(&directory(path)?).await?;
    }
    update(&parts.context, &|draft| add_missing(draft, &saved)).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn add_missing(draft: &mut Draft, saved: &SavedPeople) -> Result<(), ApiError> {
    let present = crate::people::saved(draft.view()).map_err(unreadable)?;
    if let Some(conflict) = saved.conflicts_with(&present).into_iter().next() {
        return Err(ErrorCode::IdInUse
            .because(conflict)
            .hint("restore into a cluster without users"));
    }
    let before = draft.view().people();
    for group in saved
        .groups
        .iter()
        .filter(|group| !before.groups.contains_key(&group.name))
    {
        if !before.former_groups.contains_key(&group.gid) {
            add_group(draft, group)?;
        }
    }
    for user in saved
        .users
        .iter()
        .filter(|user| !before.former_users.contains_key(&user.uid))
    {
        let is_new = !before.users.contains_key(&user.name);
        if is_new {
            add_user(draft, user, saved)?;
        }
        for membership in user.all_memberships() {
            let is_removed = saved.groups.iter().any(|group| group.name == membership.group)
                && !draft.groups.contains_key(&membership.group);
            if !is_removed && (is_new || !before.groups.contains_key(&membership.group)) {
                let limits = limits_of(draft, &membership)?;
                memberships::join(draft, &membership.group, &user.name, limits)?;
            }
        }
    }
    for (uid, name) in &saved.former_users {
        if draft.user_with(*uid).is_none() {
            draft.set_former_user(*uid, Some(name.clone()));
        }
    }
    for (gid, name) in &saved.former_groups {
        if draft.group_with(*gid).is_none() {
            draft.set_former_group(*gid, Some(name.clone()));
        }
    }
    Ok(())
}

/// Returns the record of a saved folder. It counts as gone if it was so, or if somebody else has it here.
fn folder(draft: &Draft, path: &str, is_missing: bool, owner: &str) -> Result<FolderRecord, ApiError> {
    let path = directory(path)?;
    let can_be_gone = draft.view().feature_level() >= level::FOLDERS;
    match folders::claim(draft.view(), &path, owner) {
        Ok(found) if !is_missing => Ok(found),
        Err(error) if error.code != ErrorCode::InvalidPath || !can_be_gone => Err(error),
        _ => Ok(FolderRecord {
            path,
            anchor: Anchor::default(),
        }),
    }
}

fn add_group(draft: &mut Draft, saved: &GroupView) -> Result<(), ApiError> {
    let directory = (saved.directory.as_ref()).map(|path| folder(draft, path, saved.missing, &saved.name));
    let group = Group {
        gid: saved.gid,
        directory: directory.transpose()?,
    };
    rules::add_group(draft, &saved.name, group)
}

fn add_user(draft: &mut Draft, saved: &SavedUser, all: &SavedPeople) -> Result<(), ApiError> {
    rules::require_new_name(draft, &saved.name)?;
    let home = folder(draft, &saved.home, saved.home_missing, &saved.name)?;
    let mut names = FolderNames::default();
    let valid = |name: &Option<String>| Name::new(name.clone()?).ok();
    if let Some(name) = valid(&saved.home_name) {
        names.reserve(
            name,
            Meaning {
                gid: None,
                path: home.path.clone(),
            },
        );
    }
    for membership in &saved.memberships {
        if let Some(group) = all.groups.iter().find(|group| group.name == membership.group)
            && let Some(path) = membership.only.as_ref().or(group.directory.as_ref())
            && let Some(name) = valid(&membership.folder_name)
        {
            names.reserve(
                name,
                Meaning {
                    gid: Some(group.gid),
                    path: directory(path)?,
                },
            );
        }
    }
    let owner = Owner {
        uid: saved.uid,
        gid: saved.gid,
    };
    let user = folders::new_user(&saved.name, owner, TokenText::random().id, home, names);
    rules::add_user(draft, &saved.name, user)
}

fn limits_of(draft: &Draft, saved: &TeamMembershipView) -> Result<Limits, ApiError> {
    let part = match saved.only.as_deref().map(directory).transpose()? {
        Some(path) if saved.missing => Some(FolderRecord {
            path,
            anchor: Anchor::default(),
        }),
        Some(path) => Some(draft.view().folder_record(&path).map_err(unreadable)?),
        None => None,
    };
    Ok(Limits {
        part,
        is_read_only: saved.read_only,
    })
}
