//! `/users` and `/groups`, and their restore from a backup.
//!
//! Invariant: a directory that has files is given to nobody whose IDs were not chosen for it.

mod contents;
mod groups;
mod users;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use quorumfs_api::endpoints;
use quorumfs_api::people::{SavedPeople, SavedUser};
use quorumfs_metadata::LogBody;
use quorumfs_metadata::people::{Group, Holding, Password, People, User};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_node_shared::people::{rules, update};
use quorumfs_node_shared::token_text::TokenText;
use quorumfs_proto::scope::Owner;
use tokio::sync::{Mutex, MutexGuard};

use super::leader::{call_leader, confirmed_view};
use super::token_views::live_links;
use super::tokens::directory;
use super::{RequestBody, blocking, parts, refusal};
use crate::people::user_view;

/// The size limit of the users and groups in a backup.
const SAVED_BYTES_MAX: usize = 1 << 20;

pub(super) fn routes() -> super::Routes {
    users::routes()
        .merge(groups::routes())
        .merge(contents::routes())
        .serve_up_to(endpoints::RestorePeople::ROUTE, restore, SAVED_BYTES_MAX)
}

/// Returns the present users and groups, and the turn to add one. Two requests would choose the same ID.
async fn begin_addition(parts: &Components) -> Result<(Arc<People>, MutexGuard<'static, ()>), ApiError> {
    static TURN: Mutex<()> = Mutex::const_new(());
    let turn = TURN.lock().await;
    Ok((confirmed_view(parts).await?.people(), turn))
}

/// Returns the `given` ID, or one that no user, group, token or file has.
async fn id_or_new(parts: &Components, given: Option<u32>) -> Result<u32, ApiError> {
    if let Some(id) = given {
        return Ok(id);
    }
    let view = parts.context.view();
    blocking(move || {
        let mut in_use = view.ids_in_use(rules::CHOSEN_IDS.end).map_err(refusal)?;
        let mut owners = Vec::from_iter(
            view.mount_tokens()
                .into_iter()
                .map(|(_, token)| token.scope.owner),
        );
        owners.extend(
            view.tokens()
                .map_err(refusal)?
                .iter()
                .map(|(_, token)| token.owner),
        );
        in_use.extend(
            owners
                .into_iter()
                .flatten()
                .flat_map(|owner| [owner.uid, owner.gid]),
        );
        rules::choose_id(&view.people(), in_use)
    })
    .await?
}

/// Removes the links of users into folders that they no longer reach. They would work again after a return
/// to the group.
async fn end_links_beyond_reach(node: &Node) -> Result<(), ApiError> {
    let view = confirmed_view(parts(node)?).await?;
    let people = view.people();
    for ((issuer, id), link) in blocking(move || live_links(&view)).await?.map_err(refusal)? {
        if let Some((_, folders)) = people.standing(issuer)
            && !folders.iter().any(|folder| link.path.starts_with(&folder.path))
        {
            call_leader(
                node,
                AdminRequest::Commit(LogBody::SetLink {
                    issuer,
                    id,
                    link: None,
                }),
            )
            .await??;
        }
    }
    Ok(())
}

/// Returns a user with a new account, and without a password.
fn new_user(saved: &SavedUser) -> Result<User, ApiError> {
    let account = TokenText::random().id;
    Ok(User {
        owner: Owner {
            uid: saved.uid,
            gid: saved.gid,
        },
        groups: saved.groups.clone(),
        home: directory(&saved.home)?,
        account,
        password: Password::default(),
        tokens: BTreeMap::from([(account, Holding::Account)]),
    })
}

/// Serves `RestorePeople`.
async fn restore(State(node): State<Arc<Node>>, body: RequestBody) -> Result<StatusCode, ApiError> {
    let saved: SavedPeople = json_body(body, r#"{"users": [], "groups": []}"#)?;
    let parts = parts(&node)?;
    let _turn = begin_addition(parts).await?;
    update(&parts.context, &|people| {
        for group in &saved.groups {
            let (gid, path) = (group.gid, group.directory.as_deref());
            let directory = path.map(directory).transpose()?;
            rules::add_group(people, &group.name, &Group { gid, directory })?;
        }
        for user in &saved.users {
            let present = people.users.get(&user.name);
            if present.is_none_or(|present| user_view(&user.name, present) != *user) {
                rules::add_user(people, &user.name, &new_user(user)?)?;
            }
        }
        people.former_users.extend(saved.former_users.clone());
        people.former_groups.extend(saved.former_groups.clone());
        Ok(())
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}
