//! Returns the S3 keys of a token to its holder or to an administrator. The keys are computed, so nothing is stored.

use std::sync::Arc;

use super::leader::key_and_view;
use crate::api::token_text::parse_token_id;
use crate::node::Node;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::http::header::CACHE_CONTROL;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use quorumfs_api::access::S3Credentials;
use quorumfs_api::errors;
use quorumfs_metadata::{ClusterKey, Token, TokenId};
use quorumfs_node_gateway::files::error::ApiError;

use super::{Urls, parts, refusal};
use crate::api::http::authorization::Authorizer;
use crate::api::http::authorization::derived::{NO_SECRET, s3_secret};

pub(super) fn credentials_of(key: &ClusterKey, id: TokenId, token: &Token, urls: Urls) -> S3Credentials {
    S3Credentials {
        access_key_id: format!("{:016x}", id.0),
        secret_access_key: s3_secret(key, id, &token.secret),
        endpoint: urls.s3,
        region: "us-east-1".into(),
    }
}

/// Returns the S3 keys of the token in the `Authorization` header.
#[utoipa::path(
    get,
    path = "/s3-credentials",
    tag = "tokens",
    responses(
        (status = 200, description = "The keys", body = S3Credentials),
        (status = 401, description = "The token is missing or invalid"),
        (status = 404, description = "The token has just been revoked"),
        (status = 409, description = "A node's own admin token has no keys"),
        (status = 501, description = "Not all nodes support S3"),
        errors::NoLeader,
    )
)]
pub(super) async fn of_caller(
    State(node): State<Arc<Node>>,
    Extension(authorizer): Extension<Arc<Authorizer>>,
    Extension(urls): Extension<Urls>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    respond(&node, authorizer.key_holder(headers)?, urls).await
}

/// Returns the S3 keys of any API token.
#[utoipa::path(
    get,
    path = "/tokens/{id}/s3-credentials",
    tag = "tokens",
    params(("id" = String, Path, description = "The token ID, in hexadecimal")),
    responses(
        (status = 200, description = "The keys", body = S3Credentials),
        (status = 404, description = "There is no such token, or it is a mount token"),
        (status = 501, description = "Not all nodes support S3"),
        errors::NoLeader,
    )
)]
pub(super) async fn of_token(
    State(node): State<Arc<Node>>,
    Extension(urls): Extension<Urls>,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    respond(&node, parse_token_id(&id).ok_or_else(no_such_token)?, urls).await
}

async fn respond(node: &Node, id: TokenId, urls: Urls) -> Result<Response, ApiError> {
    let (key, view) = key_and_view(parts(node)?).await?;
    let token = view.token(id).map_err(refusal)?;
    // The common token of share links must not become a way to log in.
    let token = token
        .filter(|token| token.secret != NO_SECRET)
        .ok_or_else(no_such_token)?;
    let credentials = credentials_of(&key, id, &token, urls);
    Ok(([(CACHE_CONTROL, "no-store")], Json(credentials)).into_response())
}

fn no_such_token() -> ApiError {
    ApiError::not_found("no_such_token", "there is no API token with this ID")
        .hint("`quorumfs token list` shows the token IDs; mount tokens and the token of share links have no S3 keys")
}
