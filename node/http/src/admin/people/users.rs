//! `/users`: adds, lists and removes users, and issues the links with which they choose passwords.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use quorumfs_api::endpoints;
use quorumfs_api::people::{PasswordLink, RemovalQuery, RemovedUser, SavedUser, UserRequest, UserView};
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::people::{Password, People, User};
use quorumfs_metadata::{Failure, View};
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::{rules, update};
use quorumfs_node_shared::token_text::TokenText;
use quorumfs_proto::Attributes;

use super::contents::Handover;
use super::{begin_addition, end_links_beyond_reach, id_or_new, new_user};
use crate::admin::leader::confirmed_view;
use crate::admin::provenance::{self, Creator};
use crate::admin::token_views::{all_tokens, last_use, link_view, live_links};
use crate::admin::tokens::typed;
use crate::admin::{RequestBody, Routes, Urls, blocking, parts, refusal};
use crate::authorization::Authorizer;
use crate::authorization::accounts::{PASSWORD_LINK_TIME, has_link};
use crate::people::user_view;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(endpoints::ListUsers::ROUTE, list)
        .serve(endpoints::AddUser::ROUTE, add)
        .serve(endpoints::RemoveUser::ROUTE, remove)
        .serve(endpoints::ResetPassword::ROUTE, reset_password)
}

/// Serves `ListUsers`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<UserView>>, ApiError> {
    let view = confirmed_view(parts(&node)?).await?;
    let all = blocking(move || {
        let people = view.people();
        let users = people.users.iter();
        users
            .map(|(name, user)| describe(&view, name, user))
            .collect::<Result<_, _>>()
    });
    all.await?.map(Json).map_err(refusal)
}

fn describe(view: &View, name: &str, user: &User) -> Result<UserView, Failure> {
    let uses: Result<Vec<_>, _> = user.tokens.keys().map(|id| last_use(view, *id)).collect();
    let password = match view.password_hash(user) {
        Some(_) => "set",
        None if has_link(&user.password) => "pending",
        None => "none",
    };
    Ok(UserView {
        user: user_view(name, user),
        password: password.into(),
        last_use: uses?.into_iter().flatten().max().map(rfc3339),
    })
}

/// Serves `AddUser`.
async fn add(
    State(node): State<Arc<Node>>,
    Extension(authorizer): Extension<Arc<Authorizer>>,
    Extension(gateway): Extension<Gateway>,
    Extension(urls): Extension<Urls>,
    creator: Creator,
    headers: HeaderMap,
    body: RequestBody,
) -> Result<(StatusCode, Json<PasswordLink>), ApiError> {
    let request: UserRequest = json_body(body, r#"{"name": "anna", "groups": ["office"]}"#)?;
    let parts = parts(&node)?;
    let (people, _turn) = begin_addition(parts).await?;
    let (name, uid) = (&request.name, id_or_new(parts, request.uid).await?);
    let user = new_user(&SavedUser {
        name: name.clone(),
        uid,
        gid: request.gid.unwrap_or(uid),
        groups: request.groups,
        home: typed(request.home).unwrap_or(format!("home/{name}")),
    })?;
    rules::add_user(&mut People::clone(&people), name, &user)?;
    if request.gid.is_none() && people.groups.values().any(|group| group.gid == uid) {
        return Err(ErrorCode::IdInUse
            .because(format!(
                "the user's primary group would be {uid}, which is the ID of a team"
            ))
            .hint("give the primary group with --gid"));
    }
    if let Some(home) = gateway.find_directory(&user.home).await? {
        require_own_home(&people, &user, &home)?;
    }
    // The home comes first, so that a repetition finishes an interrupted request.
    (gateway.provide_home(&user.home, user.owner, request.quota_bytes)).await?;
    update(&parts.context, &|people| rules::add_user(people, name, &user)).await?;
    let link = issue_link(&node, &authorizer, name, creator, urls.for_links(&headers)).await?;
    Ok((StatusCode::CREATED, Json(link)))
}

/// Fails unless `user` may have the existing directory `home`. Even an empty one has snapshots.
fn require_own_home(people: &People, user: &User, home: &Attributes) -> Result<(), ApiError> {
    let Attributes { uid, gid, size, .. } = *home;
    if uid == user.owner.uid || (size == 0 && !people.former_users.contains_key(&uid)) {
        return Ok(());
    }
    let path = display(&joined(&user.home));
    let remedy = match uid {
        0 => "give it to a new ID with `chown -R`, and name that ID with --uid".into(),
        _ => format!("add `--uid {uid} --gid {gid}`"),
    };
    Err(ErrorCode::Exists
        .because(format!("/{path} exists, and belongs to the user ID {uid}"))
        .hint(format!(
            "if it is this person's home, {remedy}; otherwise choose another with --home"
        )))
}

/// Ends the password of the user `name`, and returns the link for choosing the next, which begins with
/// `site`.
async fn issue_link(
    node: &Node,
    authorizer: &Authorizer,
    name: &str,
    creator: Creator,
    site: &str,
) -> Result<PasswordLink, ApiError> {
    let parts = parts(node)?;
    let people = confirmed_view(parts).await?.people();
    let user = rules::user(&people, name)?;
    let (secret, issued) = (TokenText::with_id(user.account), parts.context.stamps.now());
    provenance::record(node, user.account, &creator.0).await?;
    update(&parts.context, &|people| {
        let password = &mut rules::user_mut(people, name)?.password;
        *password = Password {
            hash: password.hash.take(),
            signing_key: None,
            link: Some(secret.digest()),
            issued,
        };
        Ok(())
    })
    .await?;
    let warning =
        "this node runs with --open, so it has no login, and anybody who reaches it can use all files";
    Ok(PasswordLink {
        // A browser does not send the fragment, so no proxy can log it.
        url: format!("{site}/browse/#password={secret}"),
        expires: rfc3339(issued.plus(PASSWORD_LINK_TIME)),
        warning: authorizer.is_open().then(|| warning.into()),
        user: user_view(name, user),
    })
}

/// Serves `ResetPassword`.
async fn reset_password(
    State(node): State<Arc<Node>>,
    Extension(authorizer): Extension<Arc<Authorizer>>,
    Extension(urls): Extension<Urls>,
    Path(name): Path<String>,
    creator: Creator,
    headers: HeaderMap,
) -> Result<Json<PasswordLink>, ApiError> {
    let link = issue_link(&node, &authorizer, &name, creator, urls.for_links(&headers));
    link.await.map(Json)
}

/// Serves `RemoveUser`.
async fn remove(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    Path(name): Path<String>,
    query: Result<Query<RemovalQuery>, QueryRejection>,
) -> Result<Json<RemovedUser>, ApiError> {
    let Query(query) = query.map_err(|error| ErrorCode::InvalidParameter.because(error.body_text()))?;
    let heir = query.links_to;
    if heir.as_ref() == Some(&name) {
        return Err(ErrorCode::InvalidParameter.because("the links must go to another user"));
    }
    let parts = parts(&node)?;
    let view = confirmed_view(parts).await?;
    let people = view.people();
    let user = rules::user(&people, &name)?;
    let handover = Handover::plan(&view, &name, query.files_to.as_deref())?;
    let successor = heir.as_ref().map(|heir| rules::user(&people, heir)).transpose()?;
    let read = blocking(move || Ok((all_tokens(&view)?, live_links(&view)?)));
    let (mut ended, mut links) = read.await?.map_err(refusal)?;
    ended.retain(|token| token.user.as_ref() == Some(&name));
    links.retain(|((issuer, _), _)| user.tokens.contains_key(issuer));
    let (handed, lost): (Vec<_>, Vec<_>) = links.into_iter().partition(|(_, link)| {
        successor.is_some_and(|heir| {
            people
                .folders(heir)
                .any(|(_, folder)| link.path.starts_with(folder))
        })
    });
    let issuers = BTreeSet::from_iter(handed.iter().map(|((issuer, _), _)| *issuer));
    update(&parts.context, &|people| {
        rules::remove_user(people, &name, heir.as_deref(), &issuers)
    })
    .await?;
    end_links_beyond_reach(&node).await?;
    ended.extend(lost.iter().map(|link| link_view(&people, link)));
    Ok(Json(RemovedUser {
        home: display(&joined(&user.home)),
        files_moved_to: Handover::run(handover, &gateway).await?,
        ended,
        handed_over: handed.iter().map(|link| link_view(&people, link)).collect(),
    }))
}
