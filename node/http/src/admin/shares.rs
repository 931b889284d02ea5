//! `/shares` creates share links, and `/links` tells which entries of a directory have some.
//!
//! Invariant: a link has a record that `/tokens` lists and revokes, and it also ends with the token that
//! issued it. A link from a node that requires no credentials has no such token, and works only on such
//! nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::leader::{call_leader, confirmed_view, key_and_view};
use super::provenance::Creator;
use super::shared::PREFIX;
use super::token_views::listed_links;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use quorumfs_api::access::{LinkedEntry, NewShare, ShareRequest};
use quorumfs_api::endpoints;
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::{Credential, Link, LogBody, TokenId, TokenScope, View};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body_or_none;
use quorumfs_node_gateway::files::path::encode_path;
use quorumfs_node_gateway::files::{Gateway, Rights, names_of};
use quorumfs_node_gateway::rest::share::{Share, ShareKind};
use quorumfs_node_shared::node::Node;
use quorumfs_proto::token_role::TokenRole;
use quorumfs_proto::{FsError, Name, Timestamp};

use super::{RequestBody, Urls, parts, refusal, token_store, tokens};
use crate::authorization::derived::{NO_SECRET, NOBODY, share_signature};
use crate::authorization::{Authorizer, Caller};
use quorumfs_node_shared::token_text::TokenText;

const SECONDS_DEFAULT: u64 = 7 * 86_400;
const SECONDS_MAX: u64 = tokens::DAYS_MAX as u64 * 86_400;

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::CreateShare::ROUTE, create)
        .serve(endpoints::ListLinkedEntries::ROUTE, linked_entries)
}

/// Serves `ListLinkedEntries`.
async fn linked_entries(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    Extension(rights): Extension<Rights>,
    uri: Uri,
) -> Result<Json<Vec<LinkedEntry>>, ApiError> {
    let directory = names_of(&uri)?;
    gateway.require_listable(rights, &directory).await?;
    let mut entries = BTreeMap::<Name, LinkedEntry>::new();
    for (_, link) in listed_links(&node, confirmed_view(parts(&node)?).await?).await? {
        if let Some([name, below @ ..]) = link.path.strip_prefix(&directory[..])
            && link.depends_on_name()
        {
            let entry = entries.entry(name.clone()).or_default();
            entry.name = encode_path(name.as_bytes());
            if below.is_empty() {
                entry.links += 1;
            } else {
                entry.links_below += 1;
            }
        }
    }
    Ok(Json(entries.into_values().collect()))
}

/// Serves `CreateShare`.
async fn create(
    State(node): State<Arc<Node>>,
    Extension(authorizer): Extension<Arc<Authorizer>>,
    Extension(gateway): Extension<Gateway>,
    Extension(urls): Extension<Urls>,
    creator: Creator,
    Parts {
        uri,
        headers,
        extensions,
        ..
    }: Parts,
    body: RequestBody,
) -> Result<Noted<(StatusCode, Json<NewShare>)>, ApiError> {
    let request: ShareRequest = json_body_or_none(body, r#"{"seconds": 3600}"#)?;
    let seconds = request.seconds.unwrap_or(SECONDS_DEFAULT);
    if !(1..=SECONDS_MAX).contains(&seconds) {
        let message = "a link must be valid for at least a second and at most a century";
        return Err(ErrorCode::SecondsOutOfBounds.because(message));
    }
    let path = names_of(&uri)?;
    let rights = extensions.get::<Rights>().cloned();
    let rights = rights.ok_or_else(|| ApiError::internal("the request was not authorized"))?;
    if request.upload_bytes == Some(0) {
        return Err(ErrorCode::InvalidParameter.because("an upload link must accept at least one byte"));
    }
    let (kind, shared) = (gateway.find_shared(&path, rights, request.upload_bytes.is_some())).await?;
    let password = match &request.password {
        Some(password) => Some(authorizer.passwords.hash(password, None).await?),
        None => None,
    };
    let (key, view) = key_and_view(parts(&node)?).await?;
    let (id, digest, limit) = match extensions.get::<Caller>() {
        Some(caller) => {
            let (id, token) = issuer_for(&node, view, *caller).await?;
            if kind == ShareKind::Upload && token.scope == TokenScope::Read && token.secret != NO_SECRET {
                return Err(ErrorCode::NotPermitted
                    .because("an upload link requires the scope write; the token has read")
                    .hint("use a token with that scope"));
            }
            (id, token.secret, token.expires)
        }
        None => (NOBODY, NO_SECRET, None),
    };
    // A link expires at a whole second. Rounding up keeps it from ending early.
    let wanted = Timestamp::from(SystemTime::now()).plus(Duration::new(seconds, 999_999_999));
    let mut expires = wanted.min(limit.unwrap_or(wanted));
    expires.nanoseconds = 0;
    let link_id = TokenText::random().id;
    let link = Link {
        path: path.clone(),
        inode: shared.inode.filter(|_| !request.follow),
        readers: shared.readers,
        created: Timestamp::default(),
        expires,
        provenance: creator.0,
        password,
        upload_bytes_left: request.upload_bytes,
        last_use: None,
    };
    let stored = call_leader(
        &node,
        AdminRequest::Commit(LogBody::SetLink {
            issuer: id,
            id: link_id,
            link: Some(link),
        }),
    )
    .await?;
    stored.map_err(|error| match error {
        FsError::NoSpace => ErrorCode::TooManyTokens
            .because("the token has the maximum number of share links")
            .hint("wait until some expire, or revoke them with `quorumfs token revoke`"),
        FsError::NotFound => ErrorCode::TokenRefused.because("the token was revoked"),
        FsError::Stale => ErrorCode::ChangedMeanwhile
            .because("another client has just replaced or moved what the link was to share")
            .hint("create the link again"),
        other => other.into(),
    })?;
    let share = Share {
        kind,
        issuer: id.0,
        id: Some(link_id.0),
        expires_s: expires.seconds,
        path: if kind == ShareKind::Upload {
            Vec::new()
        } else {
            path
        },
    };
    let path = format!("{PREFIX}{}", share.link(&share_signature(&key, &share, &digest)));
    let created = NewShare {
        url: format!("{}{path}", urls.for_links(&headers)),
        path,
        id: format!("{:016x}", link_id.0),
        expires: rfc3339(expires),
        token_id: (id != NOBODY).then(|| format!("{:016x}", id.0)),
    };
    let note = ActNote::named(&created.id);
    Ok(Noted(note, (StatusCode::CREATED, Json(created))))
}

/// Returns the token that issues the links of `caller`. Callers without a stored token use a common one,
/// which nobody can present.
async fn issuer_for(node: &Node, view: View, caller: Caller) -> Result<(TokenId, Credential), ApiError> {
    if let Caller::Token(id) = caller {
        let revoked = || ErrorCode::TokenRefused.because("the token was revoked");
        return Ok((id, view.token(id).map_err(refusal)?.ok_or_else(revoked)?));
    }
    let known = view.tokens().map_err(refusal)?;
    drop(view);
    if let Some(common) = known.into_iter().find(|(_, token)| token.secret == NO_SECRET) {
        return Ok(common);
    }
    // A new ID keeps the links of a revoked predecessor invalid. If two requests race, each creates a token,
    // and both work.
    let id = TokenText::random().id;
    let role = TokenRole::ShareLinks;
    let name = role.token_name().unwrap_or_default();
    let token = Credential {
        role,
        ..Credential::new(NO_SECRET, name, TokenScope::Read)
    };
    token_store::store(node, id, &token).await?;
    Ok((id, token))
}
