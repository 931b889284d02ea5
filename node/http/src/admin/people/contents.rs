//! What an administrator does to all files of a folder: opening them to their team, and handing over those of
//! a user who leaves.

use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::{Extension, Json};
use quorumfs_api::endpoints;
use quorumfs_api::files::OpenedEntries;
use quorumfs_api::people::OpeningQuery;
use quorumfs_metadata::View;
use quorumfs_metadata::people::FolderRecord;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_gateway::files::{Gateway, PrivateEntries};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::folders::{claim, unreadable};
use quorumfs_node_shared::people::rules;
use quorumfs_proto::Name;
use quorumfs_proto::scope::Owner;

use crate::admin::leader::confirmed_view;
use crate::admin::{Routes, parts};

pub(super) fn routes() -> Routes {
    Routes::default().serve(endpoints::OpenTeamFolder::ROUTE, open)
}

/// Serves `OpenTeamFolder`.
async fn open(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    Path(name): Path<String>,
    query: Result<Query<OpeningQuery>, QueryRejection>,
) -> Result<Json<OpenedEntries>, ApiError> {
    let query = query.map_err(|error| ErrorCode::InvalidParameter.because(error.body_text()))?;
    let private = if query.private {
        PrivateEntries::Opened
    } else {
        PrivateEntries::Spared
    };
    let (gid, path) = team_folder(&confirmed_view(parts(&node)?).await?, &name)?;
    gateway.open_team_folder(&path, gid, private).await.map(Json)
}

/// Returns the ID of the group `name`, and the path of its folder.
fn team_folder(view: &View, name: &str) -> Result<(u32, Vec<Name>), ApiError> {
    let people = view.people();
    let group = rules::group(&people, name)?;
    let folder = group.directory.as_ref();
    let folder =
        folder.ok_or_else(|| ErrorCode::NotFound.because(format!("the group {name} has no folder")))?;
    Ok((group.gid, present_path(view, folder, name)?))
}

/// Returns where the folder of the user or group `owner` is now.
fn present_path(view: &View, folder: &FolderRecord, owner: &str) -> Result<Vec<Name>, ApiError> {
    let gone = || ErrorCode::NotFound.because(format!("the folder of {owner} is gone"));
    Ok(view
        .locate_folder(folder)
        .map_err(unreadable)?
        .ok_or_else(gone)?
        .path)
}

/// A user's home.
struct Home {
    owner: Owner,
    path: Vec<Name>,
}

impl Home {
    fn of(view: &View, name: &str) -> Result<Home, ApiError> {
        let people = view.people();
        let user = rules::user(&people, name)?;
        Ok(Home {
            owner: user.owner,
            path: present_path(view, &user.home.directory, name)?,
        })
    }
}

/// The move of one user's home into another's. The user is removed first, and the heir's home remembers the
/// handover until it has succeeded, so that the removal can be repeated.
pub(super) struct Handover {
    leaver: String,
    home: Vec<Name>,
    heir: Home,
}

impl Handover {
    /// Checks what can be checked before `leaver` is removed, and records the handover.
    pub(super) async fn begin(
        gateway: &Gateway,
        view: &View,
        leaver: &str,
        heir: &str,
    ) -> Result<Handover, ApiError> {
        if heir == leaver {
            return Err(ErrorCode::InvalidParameter.because("the files must go to another user"));
        }
        let home =
            Home::of(view, leaver).map_err(|error| error.hint("remove the user without --files-to"))?;
        let heir = Home::of(view, heir)?;
        // Unlike the removal, this needs space.
        let announced = gateway.announce_handover(&home.path, leaver, &heir.path).await;
        announced.map_err(|error| {
            error.hint(format!(
                "{leaver} has not been removed; repeat the command later, or end the access now by omitting \
                 --files-to"
            ))
        })?;
        Ok(Handover {
            leaver: leaver.to_string(),
            home: home.path,
            heir,
        })
    }

    /// Returns the unfinished handover from the removed user `leaver` to `heir`, if there is one.
    pub(super) async fn resume(
        gateway: &Gateway,
        view: &View,
        leaver: &str,
        heir: &str,
    ) -> Result<Option<Handover>, ApiError> {
        let heir = Home::of(view, heir)?;
        let Some(home) = gateway.announced_home(leaver, &heir.path).await? else {
            return Ok(None);
        };
        // The directory may have become somebody's folder since.
        claim(view, &home, "").map_err(|error| error.hint("move what is left of the files by hand"))?;
        let leaver = leaver.to_string();
        Ok(Some(Handover { leaver, home, heir }))
    }

    /// Returns the path that the home had.
    pub(super) fn home(&self) -> String {
        display(&joined(&self.home))
    }

    /// Moves the home, and returns its new path unless nothing was left to do.
    pub(super) async fn run(self, gateway: &Gateway) -> Result<Option<String>, ApiError> {
        let Handover { leaver, home, heir } = self;
        let moved = gateway.hand_over_home(&home, &leaver, &heir.path, heir.owner);
        let path = moved.await.map_err(|error| {
            error.hint(format!(
                "{leaver} has been removed, but the files are not all handed over; remove the cause, and \
                 repeat the command"
            ))
        })?;
        Ok(path.map(|path| display(&joined(&path))))
    }
}
