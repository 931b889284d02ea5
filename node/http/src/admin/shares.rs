//! `/shares` creates share links, and `/shared` serves them to anybody.
//!
//! Invariant: a link has a record that `/tokens` lists and revokes, and it also ends with the token that
//! issued it. A link from a node that requires no credentials has no such token, and works only on such
//! nodes.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::leader::{call_leader, key_and_view};
use super::provenance::Creator;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json, Router};
use quorumfs_api::access::{NewShare, ShareRequest};
use quorumfs_api::errors;
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::{Link, Token, TokenId, TokenScope, View};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_core::node::Node;
use quorumfs_node_gateway::connections::is_navigation;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body_or_none;
use quorumfs_node_gateway::files::{Gateway, Rights, names_of};
use quorumfs_node_gateway::rest::share::{Share, invalid_link};
use quorumfs_proto::{FsError, Timestamp};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{RequestBody, Urls, parts, refusal, tokens};
use crate::authorization::derived::{NO_SECRET, NOBODY, share_signature};
use crate::authorization::{Authorizer, Caller};
use quorumfs_node_core::token_text::TokenText;

/// The name of the token to which links belong that were made without one.
pub(super) const COMMON_TOKEN: &str = "share links";

const PREFIX: &str = "/shared/";
const SECONDS_DEFAULT: u64 = 7 * 86_400;
const SECONDS_MAX: u64 = tokens::DAYS_MAX as u64 * 86_400;

/// Returns the route that serves links. It is separate, because the layers of the other routes rewrite JSON
/// responses.
pub fn share_downloads(authorizer: Arc<Authorizer>, gateway: Gateway) -> Router {
    OpenApiRouter::new()
        .routes(routes!(download))
        .with_state((authorizer, gateway))
        .into()
}

pub(super) fn routes() -> super::Routes {
    super::Routes::new().routes(routes!(create))
}

/// Creates a link with which anybody can download a file or directory.
#[utoipa::path(
    post,
    path = "/shares/{*path}",
    tag = "files",
    params(("path" = String, Path, description = "The path: percent-encoded names, separated by slashes")),
    request_body = ShareRequest,
    responses(
        (status = 201, description = "The link", body = NewShare),
        (status = 400, description = "The path or the body is invalid"),
        errors::NoSuchPath,
        (status = 409, description = "The path is neither a file nor a directory, or there are too many links"),
        errors::NoLeader,
    )
)]
async fn create(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    Extension(urls): Extension<Urls>,
    caller: Option<Extension<Caller>>,
    creator: Creator,
    Parts {
        uri,
        headers,
        extensions,
        ..
    }: Parts,
    body: RequestBody,
) -> Result<(StatusCode, Json<NewShare>), ApiError> {
    let request: ShareRequest = json_body_or_none(body, r#"{"seconds": 3600}"#)?;
    let seconds = request.seconds.unwrap_or(SECONDS_DEFAULT);
    if !(1..=SECONDS_MAX).contains(&seconds) {
        let message = "a link must be valid for at least a second and at most a century";
        return Err(ErrorCode::SecondsOutOfBounds.because(message));
    }
    let path = names_of(&uri)?;
    let rights = extensions.get::<Rights>().cloned();
    let rights = rights.ok_or_else(|| ApiError::internal("the request was not authorized"))?;
    let (kind, shared) = gateway.find_shared(&path, rights).await?;
    tokens::require_actors(parts(&node)?).await?;
    let (key, view) = key_and_view(parts(&node)?).await?;
    let (id, digest, limit) = match caller {
        Some(Extension(caller)) => {
            let (id, token) = issuer_for(&node, view, caller).await?;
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
    };
    let stored = call_leader(&node, AdminRequest::SetLink(id, link_id, Some(link))).await?;
    stored.map_err(|error| match error {
        FsError::NoSpace => ErrorCode::TooManyTokens
            .because("the token has the maximum number of share links")
            .hint("wait until some expire, or revoke them with `quorumfs token revoke`"),
        FsError::NotFound => ErrorCode::TokenRefused.because("the token was revoked"),
        other => other.into(),
    })?;
    let share = Share {
        kind,
        issuer: id.0,
        id: Some(link_id.0),
        expires_s: expires.seconds,
        path,
    };
    let path = format!("{PREFIX}{}", share.link(&share_signature(&key, &share, &digest)));
    let created = NewShare {
        url: format!("{}{path}", urls.for_links(&headers)),
        path,
        id: format!("{:016x}", link_id.0),
        expires: rfc3339(expires),
        token_id: (id != NOBODY).then(|| format!("{:016x}", id.0)),
    };
    Ok((StatusCode::CREATED, Json(created)))
}

/// Returns the token that issues the links of `caller`. Callers without a stored token use a common one,
/// which nobody can present.
async fn issuer_for(node: &Node, view: View, caller: Caller) -> Result<(TokenId, Token), ApiError> {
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
    let token = Token {
        secret: NO_SECRET,
        name: COMMON_TOKEN.to_string(),
        scope: TokenScope::Read,
        directory: Vec::new(),
        created: SystemTime::now().into(),
        expires: None,
    };
    tokens::set(node, id, Some(&token)).await?;
    Ok((id, token))
}

/// Downloads a shared file, or a shared directory as a tar archive.
///
/// The link is the only credential. Ranges and conditions work as in `/download/{path}`.
#[utoipa::path(
    method(get, head),
    path = "/shared/{*link}",
    tag = "files",
    params(("link" = String, Path, description = "The rest of the link that `POST /shares/{path}` returned")),
    responses(
        (status = 200, description = "The file or archive", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 206, description = "The requested range", body = Vec<u8>, content_type = "application/octet-stream"),
        (status = 304, description = "The file has not changed"),
        (status = 403, description = "The link is invalid, or it or its token was revoked"),
        (status = 404, description = "The file or directory no longer exists"),
        (status = 410, description = "The link has expired"),
        (status = 412, description = "The file has a different version"),
        (status = 416, description = "The range is outside the file"),
        errors::NoQuorum,
    )
)]
pub(super) async fn download(
    State((authorizer, gateway)): State<(Arc<Authorizer>, Gateway)>,
    request: Request,
) -> Response {
    let is_browser = is_navigation(request.headers());
    let parsed = request.uri().path().strip_prefix(PREFIX).and_then(Share::parse);
    let served = async move {
        let (share, signature) = parsed.ok_or_else(invalid_link)?;
        let (rights, shared) = authorizer.admit_link(&share, &signature).await?;
        gateway.serve_share(share, shared, rights, request).await
    };
    match served.await {
        // The recipient of a link should not have to read JSON.
        Err(error) if is_browser && matches!(error.status.as_u16(), 403 | 404 | 410) => (
            error.status,
            format!("Sorry, {error}. Ask the sender for a new link.\n"),
        )
            .into_response(),
        result => result.into_response(),
    }
}
