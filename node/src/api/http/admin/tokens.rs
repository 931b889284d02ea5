//! `/tokens`: creates, lists and revokes API tokens and mount tokens.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use quorumfs_api::access::{NewToken, Scope, TokenRequest, TokenView};
use quorumfs_api::errors;
use quorumfs_metadata::{MountToken, Token, TokenId, TokenScope};
use quorumfs_proto::{Name, Timestamp, codec};
use quorumfs_wire as wire;

use super::leader::{call_leader, confirmed_view, key_and_view};
use super::s3_credentials::credentials_of;
use super::{RequestBody, Urls, existing_directory, mount_tokens, parts};
use crate::api::http::authorization::scope_name;
use crate::api::token_text::TokenText;
use crate::node::{Components, Node};
use quorumfs_api::time::rfc3339;
use quorumfs_consensus::transport::Peer;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::path::{ListPrefix, display, joined};

const NAME_BYTES_MAX: usize = 100;
/// The maximum validity period of a token: a century.
pub(super) const DAYS_MAX: u32 = 36_525;
/// How long to wait for this node to apply a change that the leader has acknowledged.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

fn token_view(id: TokenId, token: &Token) -> TokenView {
    TokenView {
        id: format!("{:016x}", id.0),
        name: token.name.clone(),
        scope: scope_name(token.scope).into(),
        directory: display(&joined(&token.directory)),
        created: rfc3339(token.created),
        expires: token.expires.map(rfc3339),
        mount: false,
        owner: None,
        ready: true,
    }
}

pub(super) fn mount_token_view(id: TokenId, token: &MountToken, ready: bool) -> TokenView {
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
    }
}

/// Returns all tokens.
#[utoipa::path(
    get,
    path = "/tokens",
    tag = "tokens",
    responses(
        (status = 200, description = "The tokens, without their secrets", body = Vec<TokenView>),
        errors::Starting,
    )
)]
pub(super) async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<TokenView>>, ApiError> {
    let view = parts(&node)?.context.view();
    let mut tokens = Vec::new();
    for (id, token) in view.tokens().map_err(unreadable)? {
        tokens.push((token.created, token_view(id, &token)));
    }
    for (id, token) in view.mount_tokens() {
        let ready = view.is_mount_token_ready(id);
        tokens.push((token.created, mount_token_view(id, &token, ready)));
    }
    tokens.sort_by_key(|(created, _)| *created);
    Ok(Json(tokens.into_iter().map(|(_, token)| token).collect()))
}

/// Creates a token.
#[utoipa::path(
    post,
    path = "/tokens",
    tag = "tokens",
    request_body = TokenRequest,
    responses(
        (status = 201, description = "The token was created for the whole cluster", body = NewToken),
        (status = 404, description = "The directory of a mount token does not exist"),
        (status = 409, description = "There are too many tokens"),
        (status = 501, description = "Not all nodes support mount tokens or S3"),
        errors::NoLeader,
    )
)]
pub(super) async fn create(
    State(node): State<Arc<Node>>,
    Extension(urls): Extension<Urls>,
    body: RequestBody,
) -> Result<(StatusCode, Json<NewToken>), ApiError> {
    let request: TokenRequest = json_body(body, r#"{"name": "backup", "scope": "read"}"#)?;
    if request.name.is_empty() || request.name.len() > NAME_BYTES_MAX {
        let message = format!(
            "name has {} bytes; it must have 1 to {NAME_BYTES_MAX}",
            request.name.len()
        );
        return Err(ApiError::bad_request("invalid_name", message));
    }
    if request.days.is_some_and(|days| !(1..=DAYS_MAX).contains(&days)) {
        let message = format!("days must be 1 to {DAYS_MAX}");
        return Err(ApiError::bad_request("days_out_of_bounds", message));
    }
    let now = Timestamp::from(SystemTime::now());
    let text = TokenText::random();
    let token = Token {
        secret: text.digest(),
        name: request.name,
        scope: match request.scope {
            Scope::Read => TokenScope::Read,
            Scope::Write => TokenScope::Write,
            Scope::Admin => TokenScope::Admin,
        },
        directory: directory(request.directory.as_deref().unwrap_or_default())?,
        created: now,
        expires: request
            .days
            .map(|days| now.plus(Duration::from_secs(u64::from(days) * 86_400))),
    };
    if request.mount && request.s3 {
        return Err(
            ApiError::bad_request("invalid_parameter", "a mount token has no S3 keys")
                .hint("create two tokens"),
        );
    }
    if request.mount {
        let parts = parts(&node)?;
        let token = mount_tokens::from_request(token, request.owner.as_deref())?;
        let ready = mount_tokens::create(&node, text.id, &token).await?;
        let created = NewToken {
            token: mount_tokens::mount_string(parts, text.to_string()),
            warning: mount_tokens::warning(&node, parts),
            s3: None,
            view: mount_token_view(text.id, &token, ready),
        };
        return Ok((StatusCode::CREATED, Json(created)));
    }
    if request.owner.is_some() {
        return Err(
            ApiError::bad_request("invalid_owner", "only a mount token can have an owner")
                .hint(r#"add "mount": true"#),
        );
    }
    let mut warning = None;
    if !token.directory.is_empty() {
        match existing_directory(parts(&node)?, &token.directory).await {
            Ok(_) => {}
            Err(missing) if missing.status == StatusCode::NOT_FOUND => {
                warning = Some(format!(
                    "the directory /{} does not exist yet; note that paths begin at the root of the filesystem and \
                     do not include a mount point",
                    display(&joined(&token.directory))
                ));
            }
            Err(other) => return Err(other),
        }
    }
    let s3 = if request.s3 {
        let (key, _) = key_and_view(parts(&node)?).await?;
        Some(credentials_of(&key, text.id, &token, urls))
    } else {
        None
    };
    set(&node, text.id, Some(&token)).await?;
    let view = token_view(text.id, &token);
    Ok((
        StatusCode::CREATED,
        Json(NewToken {
            token: text.to_string(),
            warning,
            s3,
            view,
        }),
    ))
}

/// Parses a path with or without slashes around it.
fn directory(path: &str) -> Result<Vec<Name>, ApiError> {
    match path.trim_matches('/') {
        "" => Ok(Vec::new()),
        path => Ok(ListPrefix::from_bytes(format!("{path}/").as_bytes())?.directory),
    }
}

/// Revokes a token.
#[utoipa::path(
    delete,
    path = "/tokens/{id}",
    tag = "tokens",
    params(("id" = String, Path, description = "The token ID, in hexadecimal")),
    responses(
        (status = 204, description = "The token was revoked"),
        (status = 404, description = "There is no such token"),
        errors::NoLeader,
    )
)]
pub(super) async fn revoke(
    State(node): State<Arc<Node>>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let unknown = || {
        ApiError::not_found("no_such_token", format!("there is no token '{id}'"))
            .hint("`quorumfs token list` shows the token IDs")
    };
    let id = TokenId(u64::from_str_radix(&id, 16).map_err(|_| unknown())?);
    let parts = parts(&node)?;
    let mut is_mount_token = parts.context.view().mount_token(id).is_some();
    if !is_mount_token && !is_known(parts, id)? {
        // A node that lags must not report that a working token does not exist.
        is_mount_token = confirmed_view(parts).await?.mount_token(id).is_some();
    }
    if is_mount_token {
        mount_tokens::revoke(&node, id).await?;
    } else if is_known(parts, id)? {
        set(&node, id, None).await?;
    } else {
        return Err(unknown());
    }
    Ok(StatusCode::NO_CONTENT)
}

fn is_known(parts: &Components, id: TokenId) -> Result<bool, ApiError> {
    let view = parts.context.view();
    Ok(view.token(id).map_err(unreadable)?.is_some())
}

/// Stores or removes a token through the leader, and waits up to `APPLY_TIMEOUT` for this node to apply the change. Succeeds even
/// if that wait times out.
pub(super) async fn set(node: &Node, id: TokenId, token: Option<&Token>) -> Result<(), ApiError> {
    let request = &wire::SetTokenRequest {
        id: id.0,
        token: token.map(codec::encode).unwrap_or_default(),
    };
    let ask = |mut leader: Peer| async move { leader.set_token(request.clone()).await };
    call_leader(node, ask, |reply| reply.not_leader).await?;
    let parts = parts(node)?;
    let is_pending = || is_known(parts, id).is_ok_and(|known| known != token.is_some());
    parts
        .context
        .consensus
        .within(APPLY_TIMEOUT, || !is_pending())
        .await;
    is_known(parts, id).map(drop)
}

fn unreadable(fault: impl std::fmt::Display) -> ApiError {
    ApiError::internal(format!("cannot read the tokens: {fault}"))
}
