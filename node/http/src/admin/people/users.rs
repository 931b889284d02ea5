//! `/users`: adds, lists, changes and removes users, and issues the links with which they choose passwords.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use quorumfs_api::access::TokenView;
use quorumfs_api::endpoints;
use quorumfs_api::people::{
    PasswordLink, RemovalQuery, RemovedUser, SavedUser, UserChange, UserRequest, UserView,
};
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::people::{Draft, FolderNames, Password, People, User};
use quorumfs_metadata::{Failure, TokenId, View};
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::folders::{self, unreadable};
use quorumfs_node_shared::people::memberships::{self, Limits};
use quorumfs_node_shared::people::{rules, update};
use quorumfs_node_shared::token_text::TokenText;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::token_role::TokenRole;
use quorumfs_proto::{Attributes, Name};

use super::additions::{begin_addition, id_or_new};
use super::contents::Handover;
use super::links::{end_links_beyond_reach, is_within};
use crate::admin::leader::confirmed_view;
use crate::admin::provenance::{self, Creator};
use crate::admin::token_views::{last_use, link_view, live_links, stored_view};
use crate::admin::tokens::{self, directory, typed};
use crate::admin::{RequestBody, Routes, Urls, blocking, parts, refusal};
use crate::authorization::Authorizer;
use crate::authorization::accounts::{PASSWORD_LINK_TIME, has_link};
use crate::authorization::derived::has_secret;
use crate::people::user_view;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(endpoints::ListUsers::ROUTE, list)
        .serve(endpoints::AddUser::ROUTE, add)
        .serve(endpoints::ChangeUser::ROUTE, change)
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
        user: user_view(view, name, user)?,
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
) -> Result<Noted<(StatusCode, Json<PasswordLink>)>, ApiError> {
    let request: UserRequest = json_body(body, r#"{"name": "anna", "groups": ["office"]}"#)?;
    let parts = parts(&node)?;
    let _turn = begin_addition().await;
    let name = &request.name;
    rules::require_new_name(&confirmed_view(parts).await?.people(), name)?;
    let home = directory(&typed(request.home).unwrap_or(format!("home/{name}")))?;
    let found = gateway.find_directory(&home).await?;
    let view = confirmed_view(parts).await?;
    let people = view.people();
    let uid = id_or_new(view.clone(), request.uid).await?;
    let owner = Owner {
        uid,
        gid: request.gid.unwrap_or(uid),
    };
    let account = TokenText::random().id;
    let addition = |draft: &mut Draft| {
        if draft.holder(account).is_some() {
            return Ok(());
        }
        let home = folders::claim(draft.view(), &home, name)?;
        rules::add_user(
            draft,
            name,
            folders::new_user(name, owner, account, home, FolderNames::default()),
        )?;
        (request.groups.iter()).try_for_each(|group| memberships::join(draft, group, name, Limits::default()))
    };
    addition(&mut Draft::new(view))?;
    if request.gid.is_none() && people.group_with(uid).is_some() {
        return Err(ErrorCode::IdInUse
            .because(format!(
                "the user's primary group would be {uid}, which is the ID of a team"
            ))
            .hint("give the primary group with --gid"));
    }
    if let Some(found) = found.filter(|found| !may_be_home(&people, owner, found)) {
        let Attributes { uid, gid, .. } = found;
        let remedy = match uid {
            0 => "give it to a new ID with `chown -R`, and name that ID with --uid".into(),
            _ => format!("add `--uid {uid} --gid {gid}`"),
        };
        return Err(foreign_home(&home, &found, &remedy));
    }
    // The home comes first, so that a repetition finishes an interrupted request.
    gateway.provide_home(&home, owner, request.quota_bytes).await?;
    update(&parts.context, &addition).await?;
    let link = issue_link(&node, &authorizer, name, creator, urls.for_links(&headers)).await?;
    let note = ActNote::named(name);
    Ok(Noted(note, (StatusCode::CREATED, Json(link))))
}

/// Whether the existing directory `found` may become the home of `owner`. Even an empty one has snapshots.
fn may_be_home(people: &People, owner: Owner, found: &Attributes) -> bool {
    found.uid == owner.uid || (found.size == 0 && !people.former_users.contains_key(&found.uid))
}

fn foreign_home(path: &[Name], found: &Attributes, remedy: &str) -> ApiError {
    ErrorCode::Exists
        .because(format!(
            "/{} exists, and belongs to the user ID {}",
            display(&joined(path)),
            found.uid
        ))
        .hint(format!(
            "if it is this person's home, {remedy}; otherwise choose another with --home"
        ))
}

/// Serves `ChangeUser`.
async fn change(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    Path(name): Path<String>,
    body: RequestBody,
) -> Result<Noted<Json<SavedUser>>, ApiError> {
    let request: UserChange = json_body(body, r#"{"name": "anne"}"#)?;
    let parts = parts(&node)?;
    let _turn = begin_addition().await;
    let home = typed(request.home).as_deref().map(directory).transpose()?;
    let people = confirmed_view(parts).await?.people();
    let User { owner, account, .. } = *rules::user(&people, &name)?;
    let new_name = request.name.as_ref().unwrap_or(&name);
    let change = |draft: &mut Draft| {
        if let Some(home) = &home {
            let present = draft
                .holder(account)
                .map_or(name.as_str(), |(name, ..)| name)
                .to_string();
            folders::set_home(draft, &present, home)?;
        }
        rules::rename_user(draft, account, new_name)
    };
    if let Some(home) = &home {
        let found = gateway.find_directory(home).await?;
        change(&mut Draft::new(confirmed_view(parts).await?))?;
        if let Some(found) = found.filter(|found| !may_be_home(&people, owner, found)) {
            return Err(foreign_home(
                home,
                &found,
                &format!("run `chown -R {owner}` on it"),
            ));
        }
        gateway.provide_home(home, owner, None).await?;
    }
    update(&parts.context, &change).await?;
    if home.is_some() {
        end_links_beyond_reach(&node).await?;
    }
    let view = confirmed_view(parts).await?;
    let changed = user_view(&view, new_name, rules::user(&view.people(), new_name)?);
    // Earlier entries of the journal keep the old name, and only this act connects the two.
    let note = match *new_name == name {
        true => ActNote::AsInUrl,
        false => ActNote::named(format!("{name} (renamed to {new_name})")),
    };
    Ok(Noted(note, Json(changed.map_err(unreadable)?)))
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
    update(&parts.context, &|draft| {
        rules::change_user(draft, name, |user| {
            user.password = Password {
                hash: user.password.hash.take(),
                signing_key: None,
                link: Some(secret.digest()),
                issued,
            };
        })
    })
    .await?;
    let warning =
        "this node runs with --open, so it has no login, and anybody who reaches it can use all files";
    Ok(PasswordLink {
        // A browser does not send the fragment, so no proxy can log it.
        url: format!("{site}/browse/#password={secret}"),
        expires: rfc3339(issued.plus(PASSWORD_LINK_TIME)),
        warning: authorizer.is_open().then(|| warning.into()),
        user: user_view(&parts.context.view(), name, user).map_err(unreadable)?,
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
    let files_to = query.files_to.as_deref();
    if let Some(receiver) = files_to
        && !people.users.contains_key(&name)
        && let Some(handover) = Handover::resume(&gateway, &view, &name, receiver).await?
    {
        end_links_beyond_reach(&node).await?;
        let home = handover.home();
        return Ok(Json(RemovedUser {
            home,
            files_moved_to: handover.run(&gateway).await?,
            ended: Vec::new(),
            handed_over: Vec::new(),
        }));
    }
    let user = rules::user(&people, &name)?.clone();
    let successor = heir
        .as_ref()
        .map(|heir| rules::user(&people, heir).cloned())
        .transpose()?;
    let home = user_view(&view, &name, &user).map_err(unreadable)?.home;
    let handover = match files_to {
        Some(receiver) => Some(Handover::begin(&gateway, &view, &name, receiver).await?),
        None => None,
    };
    let exit = blocking(move || Exit::plan(&view, &user, successor.as_ref()))
        .await?
        .map_err(refusal)?;
    // These come first, because only a user who still exists can be removed again after an interruption.
    for id in &exit.owned {
        match tokens::remove(&node, *id).await {
            Err(error) if error.code != ErrorCode::NoSuchToken => return Err(error),
            _ => {}
        }
    }
    update(&parts.context, &|draft| {
        rules::remove_user(draft, &name, heir.as_deref(), &exit.issuers)
    })
    .await?;
    end_links_beyond_reach(&node).await?;
    let files_moved_to = match handover {
        Some(handover) => handover.run(&gateway).await?,
        None => None,
    };
    Ok(Json(RemovedUser {
        home,
        files_moved_to,
        ended: exit.ended,
        handed_over: exit.handed_over,
    }))
}

/// What becomes of the tokens and links of a user who is removed.
#[derive(Default)]
struct Exit {
    /// The tokens that belong to no user, but have this one's ID as their owner. Those of volumes are spared,
    /// because a container's ID is no person.
    owned: Vec<TokenId>,
    /// The user's tokens that have links for the heir.
    issuers: BTreeSet<TokenId>,
    ended: Vec<TokenView>,
    handed_over: Vec<TokenView>,
}

impl Exit {
    fn plan(view: &View, user: &User, heir: Option<&User>) -> Result<Exit, Failure> {
        let mut exit = Exit::default();
        for (id, token) in view.impersonal_credentials()? {
            if token.role == TokenRole::General
                && token.owner.is_some_and(|owner| owner.uid == user.owner.uid)
            {
                exit.owned.push(id);
            }
        }
        for id in user.tokens.keys().chain(&exit.owned) {
            if view.credential(*id)?.is_some_and(|token| has_secret(&token)) {
                exit.ended.extend(stored_view(view, *id)?);
            }
        }
        let people = view.people();
        let folders = heir
            .map(|heir| view.folders_of(heir))
            .transpose()?
            .unwrap_or_default();
        for stored in live_links(view)? {
            let ((issuer, _), link) = &stored;
            let is_own = user.tokens.contains_key(issuer);
            if is_own && is_within(link, &folders) {
                exit.issuers.insert(*issuer);
                exit.handed_over.push(link_view(&people, &stored));
            } else if is_own || exit.owned.contains(issuer) {
                exit.ended.push(link_view(&people, &stored));
            }
        }
        Ok(exit)
    }
}
