//! `/groups`: adds, lists, changes and removes groups, and changes their members.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use quorumfs_api::endpoints;
use quorumfs_api::people::{GroupChange, GroupRequest, GroupView, MembershipLimits, NewGroup};
use quorumfs_metadata::people::{Draft, Group};
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::folders::{self, unreadable};
use quorumfs_node_shared::people::memberships::{self, Limits};
use quorumfs_node_shared::people::{Change, rules, update};
use quorumfs_proto::{Attributes, Name};

use super::additions::{begin_addition, id_or_new};
use super::links::end_links_beyond_reach;
use crate::admin::leader::confirmed_view;
use crate::admin::tokens::{directory, typed};
use crate::admin::{RequestBody, Routes, blocking, parts};
use crate::people::{group_view, group_views};

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(endpoints::ListGroups::ROUTE, list)
        .serve(endpoints::AddGroup::ROUTE, add)
        .serve(endpoints::ChangeGroup::ROUTE, change)
        .serve(endpoints::RemoveGroup::ROUTE, remove)
        .serve(endpoints::JoinGroup::ROUTE, join)
        .serve(endpoints::JoinGroupWithLimits::ROUTE, join_with_limits)
        .serve(endpoints::LeaveGroup::ROUTE, leave)
}

/// Serves `ListGroups`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<GroupView>>, ApiError> {
    let view = confirmed_view(parts(&node)?).await?;
    blocking(move || group_views(&view))
        .await?
        .map(Json)
        .map_err(unreadable)
}

/// The folder that a request wants for a team.
struct WantedFolder {
    path: Vec<Name>,
    quota_bytes: Option<u64>,
    /// The directory, if it exists and has entries.
    in_use: Option<Attributes>,
}

impl WantedFolder {
    async fn find(
        gateway: &Gateway,
        path: Option<String>,
        quota_bytes: Option<u64>,
    ) -> Result<Option<WantedFolder>, ApiError> {
        let Some(path) = typed(path).as_deref().map(directory).transpose()? else {
            return match quota_bytes {
                Some(_) => Err(ErrorCode::InvalidParameter.because("a quota needs a directory")),
                None => Ok(None),
            };
        };
        let in_use = gateway
            .find_directory(&path)
            .await?
            .filter(|found| found.size > 0);
        Ok(Some(WantedFolder {
            path,
            quota_bytes,
            in_use,
        }))
    }

    /// Fails if the files in the directory seem to be those of another team.
    fn require_unowned(&self) -> Result<(), ApiError> {
        match self.in_use.as_ref().map(|found| found.gid) {
            Some(gid) if gid != 0 => Err(ErrorCode::Exists
                .because(format!(
                    "/{} has files, and belongs to the group ID {gid}",
                    display(&joined(&self.path))
                ))
                .hint(format!("if that is this team, add `--gid {gid}`"))),
            _ => Ok(()),
        }
    }

    fn warning(&self, name: &str, gid: u32) -> Option<String> {
        self.in_use.as_ref().filter(|found| found.gid != gid)?;
        Some(format!(
            "the files in /{} keep their permissions; to let the team change them, run `quorumfs group open {name}`",
            display(&joined(&self.path))
        ))
    }
}

/// Prepares `folder` for the group `gid`, commits `change`, and describes the group. The folder comes first,
/// so that a repetition finishes an interrupted request, but only if the change would succeed.
async fn commit(
    node: &Node,
    gateway: &Gateway,
    gid: u32,
    folder: Option<&WantedFolder>,
    change: &Change<'_>,
) -> Result<NewGroup, ApiError> {
    let parts = parts(node)?;
    if let Some(folder) = folder {
        change(&mut Draft::new(confirmed_view(parts).await?))?;
        gateway
            .provide_team_folder(&folder.path, gid, folder.quota_bytes)
            .await?;
    }
    update(&parts.context, change).await?;
    let view = confirmed_view(parts).await?;
    let people = view.people();
    let name = people.group_with(gid).unwrap_or_default();
    Ok(NewGroup {
        warning: folder.and_then(|folder| folder.warning(name, gid)),
        group: group_view(&view, name, rules::group(&people, name)?).map_err(unreadable)?,
    })
}

/// Serves `AddGroup`.
async fn add(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    body: RequestBody,
) -> Result<Noted<(StatusCode, Json<NewGroup>)>, ApiError> {
    let request: GroupRequest = json_body(body, r#"{"name": "office", "directory": "office"}"#)?;
    let _turn = begin_addition().await;
    let folder = WantedFolder::find(&gateway, request.directory, request.quota_bytes).await?;
    let view = confirmed_view(parts(&node)?).await?;
    let name = &request.name;
    // With a directory, a repeated request gives the team that folder.
    let known = view
        .people()
        .groups
        .get(name)
        .map(|group| group.gid)
        .filter(|_| folder.is_some());
    let given = request.gid.or(known);
    let gid = id_or_new(view, given).await?;
    if let Some(folder) = folder.as_ref().filter(|_| given.is_none()) {
        folders::claim(&parts(&node)?.context.view(), &folder.path, name)?;
        folder.require_unowned()?;
    }
    let path = folder.as_ref().map(|folder| &folder.path);
    let addition = |draft: &mut Draft| {
        if draft.group_with(gid) == Some(name.as_str()) {
            return path.map_or(Ok(()), |path| folders::set_team_folder(draft, name, path));
        }
        rules::require_new_name(draft, name)?;
        let directory = path
            .map(|path| folders::claim(draft.view(), path, name))
            .transpose()?;
        rules::add_group(draft, name, Group { gid, directory })
    };
    let added = commit(&node, &gateway, gid, folder.as_ref(), &addition).await?;
    if known.is_some() {
        end_links_beyond_reach(&node).await?;
    }
    let note = ActNote::named(name);
    Ok(Noted(note, (StatusCode::CREATED, Json(added))))
}

/// Serves `ChangeGroup`.
async fn change(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    Path(name): Path<String>,
    body: RequestBody,
) -> Result<Json<NewGroup>, ApiError> {
    let request: GroupChange = json_body(body, r#"{"directory": "office"}"#)?;
    let _turn = begin_addition().await;
    let folder = WantedFolder::find(&gateway, request.directory, request.quota_bytes).await?;
    let gid = rules::group(&confirmed_view(parts(&node)?).await?.people(), &name)?.gid;
    let new_name = request.name.as_ref().unwrap_or(&name);
    let change = |draft: &mut Draft| {
        if let Some(folder) = &folder {
            let present = draft.group_with(gid).unwrap_or(&name).to_string();
            folders::set_team_folder(draft, &present, &folder.path)?;
        }
        rules::rename_group(draft, gid, new_name)
    };
    let changed = commit(&node, &gateway, gid, folder.as_ref(), &change).await?;
    if folder.is_some() {
        end_links_beyond_reach(&node).await?;
    }
    Ok(Json(changed))
}

/// Serves `RemoveGroup`.
async fn remove(State(node): State<Arc<Node>>, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    let parts = parts(&node)?;
    rules::group(&confirmed_view(parts).await?.people(), &name)?;
    update(&parts.context, &|draft| memberships::remove_group(draft, &name)).await?;
    end_links_beyond_reach(&node).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `JoinGroup`.
async fn join(
    State(node): State<Arc<Node>>,
    Path((name, user)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    let joining = |draft: &mut Draft| memberships::join(draft, &name, &user, Limits::default());
    update(&parts(&node)?.context, &joining).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `JoinGroupWithLimits`.
async fn join_with_limits(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    Path((name, user)): Path<(String, String)>,
    body: RequestBody,
) -> Result<StatusCode, ApiError> {
    let request: MembershipLimits = json_body(body, r#"{"read_only": true, "only": "office/acme"}"#)?;
    let path = typed(request.only).as_deref().map(directory).transpose()?;
    if let Some(path) = &path {
        // A mount may have deferred the creation of the directory, and commits it for a lookup.
        gateway.find_directory(path).await?;
    }
    update(&parts(&node)?.context, &|draft| {
        let part = match &path {
            Some(path) => memberships::part_at(draft, &name, path)?,
            None => None,
        };
        memberships::join(
            draft,
            &name,
            &user,
            Limits {
                part,
                is_read_only: request.read_only,
            },
        )
    })
    .await?;
    end_links_beyond_reach(&node).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `LeaveGroup`.
async fn leave(
    State(node): State<Arc<Node>>,
    Path((name, user)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    update(&parts(&node)?.context, &|draft| {
        rules::group(draft, &name)?;
        memberships::leave(draft, &name, &user)
    })
    .await?;
    end_links_beyond_reach(&node).await?;
    Ok(StatusCode::NO_CONTENT)
}
