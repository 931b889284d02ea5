//! `/groups`: adds, lists and removes groups, and changes their members.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use quorumfs_api::errors;
use quorumfs_api::people::{GroupRequest, GroupView, NewGroup};
use quorumfs_metadata::people::{Group, People};
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::{rules, update};
use utoipa_axum::routes;

use super::{begin_addition, end_links_beyond_reach, id_or_new};
use crate::admin::leader::confirmed_view;
use crate::admin::tokens::{directory, typed};
use crate::admin::{RequestBody, Routes, parts};
use crate::people::{group_view, saved};

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list, add))
        .routes(routes!(remove))
        .routes(routes!(join, leave))
}

/// Returns the groups.
#[utoipa::path(
    get,
    path = "/groups",
    tag = "users",
    responses((status = 200, description = "The groups, by name", body = Vec<GroupView>), errors::NoLeader)
)]
async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<GroupView>>, ApiError> {
    Ok(Json(saved(&confirmed_view(parts(&node)?).await?.people()).groups))
}

/// Adds a group, with a team folder that is closed to others.
#[utoipa::path(
    post,
    path = "/groups",
    tag = "users",
    request_body = GroupRequest,
    responses(
        (status = 201, description = "The group", body = NewGroup),
        (status = 409, description = "The name, the ID or the directory belongs to somebody else"),
        errors::NoLeader,
    )
)]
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
                    "the files in /{shown} keep their permissions; to let the team change them all, run `setfacl -R -m \
                     g:{0}:rwX,d:g:{0}:rwX` on that folder in a mount",
                    group.gid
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

/// Removes a group. Its members lose the team folder, whose files stay.
#[utoipa::path(
    delete,
    path = "/groups/{name}",
    tag = "users",
    params(("name" = String, Path, description = "The group")),
    responses(
        (status = 204, description = "The group was removed"),
        (status = 404, description = "There is no such group"),
        errors::NoLeader,
    )
)]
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

/// Makes a user a member of a group.
#[utoipa::path(
    put,
    path = "/groups/{name}/members/{user}",
    tag = "users",
    params(("name" = String, Path, description = "The group"), ("user" = String, Path, description = "The user")),
    responses(
        (status = 204, description = "The user is a member"),
        (status = 404, description = "The group or the user does not exist"),
        errors::NoLeader,
    )
)]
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

/// Takes a user out of a group. That ends the user's access to the team folder, also through mounts and
/// links.
#[utoipa::path(
    delete,
    path = "/groups/{name}/members/{user}",
    tag = "users",
    params(("name" = String, Path, description = "The group"), ("user" = String, Path, description = "The user")),
    responses(
        (status = 204, description = "The user is not a member"),
        (status = 404, description = "The group or the user does not exist"),
        errors::NoLeader,
    )
)]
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
