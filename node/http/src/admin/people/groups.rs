//! `/groups`: adds, lists and removes groups, and changes their members.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use quorumfs_api::endpoints;
use quorumfs_api::people::{GroupRequest, GroupView, NewGroup};
use quorumfs_metadata::people::{Group, People};
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::{rules, update};

use super::{begin_addition, end_links_beyond_reach, id_or_new};
use crate::admin::leader::confirmed_view;
use crate::admin::tokens::{directory, typed};
use crate::admin::{RequestBody, Routes, parts};
use crate::people::{group_view, saved};

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(endpoints::ListGroups::ROUTE, list)
        .serve(endpoints::AddGroup::ROUTE, add)
        .serve(endpoints::RemoveGroup::ROUTE, remove)
        .serve(endpoints::JoinGroup::ROUTE, join)
        .serve(endpoints::LeaveGroup::ROUTE, leave)
}

/// Serves `ListGroups`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<GroupView>>, ApiError> {
    Ok(Json(saved(&confirmed_view(parts(&node)?).await?.people()).groups))
}

/// Serves `AddGroup`.
async fn add(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    body: RequestBody,
) -> Result<(StatusCode, Json<NewGroup>), ApiError> {
    let request: GroupRequest = json_body(body, r#"{"name": "office", "directory": "office"}"#)?;
    if request.quota_bytes.is_some() && request.directory.is_none() {
        return Err(ErrorCode::InvalidParameter.because("a quota needs a directory"));
    }
    let parts = parts(&node)?;
    let (people, _turn) = begin_addition(parts).await?;
    let group = Group {
        gid: id_or_new(parts, request.gid).await?,
        directory: typed(request.directory).as_deref().map(directory).transpose()?,
    };
    let name = &request.name;
    rules::add_group(&mut People::clone(&people), name, &group)?;
    let mut warning = None;
    if let Some(path) = &group.directory {
        let shown = display(&joined(path));
        let in_use = gateway.find_directory(path).await?.filter(|found| found.size > 0);
        match in_use.map(|found| found.gid) {
            Some(gid) if gid != 0 && request.gid.is_none() => {
                return Err(ErrorCode::Exists
                    .because(format!("/{shown} has files, and belongs to the group ID {gid}"))
                    .hint(format!("if that is this team, add `--gid {gid}`")));
            }
            Some(gid) if gid != group.gid => {
                warning = Some(format!(
                    "the files in /{shown} keep their permissions; to let the team change them, run `quorumfs group \
                     open {name}`"
                ));
            }
            _ => {}
        }
        gateway
            .provide_team_folder(path, group.gid, request.quota_bytes)
            .await?;
    }
    update(&parts.context, &|people| rules::add_group(people, name, &group)).await?;
    let group = group_view(&people, name, &group);
    Ok((StatusCode::CREATED, Json(NewGroup { warning, group })))
}

/// Serves `RemoveGroup`.
async fn remove(State(node): State<Arc<Node>>, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    let parts = parts(&node)?;
    rules::group(&confirmed_view(parts).await?.people(), &name)?;
    update(&parts.context, &|people| {
        rules::remove_group(people, &name);
        Ok(())
    })
    .await?;
    end_links_beyond_reach(&node).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `JoinGroup`.
async fn join(
    State(node): State<Arc<Node>>,
    Path((name, user)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    update(&parts(&node)?.context, &|people| {
        rules::group(people, &name)?;
        rules::user_mut(people, &user)?.groups.insert(name.clone());
        Ok(())
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `LeaveGroup`.
async fn leave(
    State(node): State<Arc<Node>>,
    Path((name, user)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    update(&parts(&node)?.context, &|people| {
        rules::group(people, &name)?;
        rules::leave(rules::user_mut(people, &user)?, &name);
        Ok(())
    })
    .await?;
    end_links_beyond_reach(&node).await?;
    Ok(StatusCode::NO_CONTENT)
}
