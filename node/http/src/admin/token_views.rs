//! Describes tokens, share links and passwords, without their secrets.

use std::time::SystemTime;

use quorumfs_api::access::{LINK_SCOPE, PASSWORD_SCOPE, TokenView};
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::machines::CredentialId;
use quorumfs_metadata::people::{Holding, People};
use quorumfs_metadata::{Failure, Link, MountToken, Token, TokenId, TokenScope, View};
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_shared::token_text::parse_token_id;
use quorumfs_proto::Timestamp;
use quorumfs_proto::scope::Owner;

use super::provenance::creators;
use crate::authorization::accounts::has_link;
use crate::authorization::scope_name;

/// A share link, with its issuer and its ID.
pub(super) type StoredLink = ((TokenId, TokenId), Link);

pub(super) fn token_view(id: TokenId, token: &Token, owner: Option<Owner>) -> TokenView {
    TokenView {
        id: format!("{:016x}", id.0),
        name: token.name.clone(),
        scope: scope_name(token.scope).into(),
        directory: display(&joined(&token.directory)),
        created: rfc3339(token.created),
        expires: token.expires.map(rfc3339),
        owner: owner.map(|owner| owner.to_string()),
        ready: true,
        ..TokenView::default()
    }
}

/// Describes an API token.
pub(super) fn api_token_view(view: &View, id: TokenId, token: &Token) -> Result<TokenView, Failure> {
    Ok(TokenView {
        invited: is_invited(view, id),
        has_contact_key: view.contact_key(id)?.is_some(),
        limited: view.is_token_limited(id)?,
        user: user_of(&view.people(), id),
        ..token_view(id, token, view.token_owner(id)?)
    })
}

fn is_invited(view: &View, id: TokenId) -> bool {
    (view.identities().invitations.get(&id)).is_some_and(|invitation| invitation.redeemed_by.is_none())
}

/// Describes a mount token, if it exists. This may scan directories, so it blocks.
pub(super) fn mount_token_view(view: &View, id: TokenId) -> Result<Option<TokenView>, Failure> {
    let Some(token) = view.mount_token(id) else {
        return Ok(None);
    };
    let mut described = as_created(id, token, view.is_mount_token_ready(id));
    described.invited = is_invited(view, id);
    described.user = user_of(&view.people(), id);
    match view.directory_path(token.scope.root, &token.directory)? {
        Some(path) => described.directory = display(&joined(&path)),
        None => described.missing = true,
    }
    Ok(Some(described))
}

pub(super) fn as_created(id: TokenId, token: &MountToken, ready: bool) -> TokenView {
    let scope = if token.scope.is_read_only {
        TokenScope::Read
    } else {
        TokenScope::Write
    };
    TokenView {
        id: format!("{:016x}", id.0),
        name: token.name.clone(),
        scope: scope_name(scope).into(),
        directory: display(&joined(&token.directory)),
        created: rfc3339(token.created),
        expires: token.expires.map(rfc3339),
        mount: true,
        owner: token.scope.owner.map(|owner| owner.to_string()),
        ready,
        ..TokenView::default()
    }
}

/// Describes the tokens that somebody can present, oldest first.
pub(super) fn all_tokens(view: &View) -> Result<Vec<TokenView>, Failure> {
    let (mut tokens, people) = (Vec::new(), view.people());
    for (id, token) in view.tokens()? {
        if !matches!(
            people.holder(id),
            Some((.., Holding::Account | Holding::Links(..)))
        ) {
            tokens.push((token.created, api_token_view(view, id, &token)?));
        }
    }
    for (id, job) in view.backup_jobs() {
        let token = Token {
            secret: job.settings.secret,
            name: job.settings.name.clone(),
            scope: TokenScope::Read,
            directory: job.settings.directory.clone(),
            created: job.created,
            expires: None,
        };
        let scope = "backup".into();
        tokens.push((
            job.created,
            TokenView {
                scope,
                has_contact_key: true,
                ..token_view(id, &token, None)
            },
        ));
    }
    for (id, token) in view
        .mount_tokens()
        .into_iter()
        .filter(|(id, _)| view.backup_job(*id).is_none())
    {
        tokens.extend(mount_token_view(view, id)?.map(|described| (token.created, described)));
    }
    for (_, token) in &mut tokens {
        if let Some(id) = parse_token_id(&token.id) {
            token.created_by = creators(&view.provenance(id)?);
            token.last_use = last_use(view, id)?.map(rfc3339);
        }
    }
    tokens.sort_by_key(|(created, _)| *created);
    Ok(tokens.into_iter().map(|(_, token)| token).collect())
}

/// Returns when a token was last presented over HTTP, or by a mount that connected.
pub(super) fn last_use(view: &View, id: TokenId) -> Result<Option<Timestamp>, Failure> {
    let by_machines = view
        .uses_of(CredentialId::Token(id))?
        .into_iter()
        .map(|one| one.last);
    Ok(by_machines.chain(view.last_use(id)?).max())
}

fn user_of(people: &People, id: TokenId) -> Option<String> {
    people.holder(id).map(|(name, ..)| name.to_string())
}

/// Returns the share links that have not expired, oldest first.
pub(super) fn live_links(view: &View) -> Result<Vec<StoredLink>, Failure> {
    let now = Timestamp::from(SystemTime::now());
    let mut links = Vec::from_iter(view.links()?);
    links.retain(|(_, link)| now < link.expires);
    links.sort_by_key(|(_, link)| link.created);
    Ok(links)
}

pub(super) fn link_view(people: &People, ((issuer, id), link): &StoredLink) -> TokenView {
    TokenView {
        id: format!("{:016x}", id.0),
        name: format!("/{}", display(&joined(&link.path))),
        scope: LINK_SCOPE.into(),
        directory: display(&joined(&link.path)),
        created: rfc3339(link.created),
        expires: Some(rfc3339(link.expires)),
        user: user_of(people, *issuer),
        last_use: link.last_use.map(rfc3339),
        upload_bytes_left: link.upload_bytes_left,
        ready: true,
        created_by: creators(&link.provenance),
        ..TokenView::default()
    }
}

/// Describes the passwords that work, and the links for choosing one. Each has the ID of its account.
pub(super) fn passwords(view: &View) -> Result<Vec<TokenView>, Failure> {
    let mut all = Vec::new();
    for (name, user) in &view.people().users {
        if view.password_hash(user).is_some() || has_link(&user.password) {
            all.push(TokenView {
                id: format!("{:016x}", user.account.0),
                name: format!("password of {name}"),
                scope: PASSWORD_SCOPE.into(),
                created: rfc3339(user.password.issued),
                user: Some(name.clone()),
                last_use: last_use(view, user.account)?.map(rfc3339),
                ready: true,
                created_by: creators(&view.provenance(user.account)?),
                ..TokenView::default()
            });
        }
    }
    Ok(all)
}
