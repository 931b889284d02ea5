//! `/login`: stores a token in an HttpOnly cookie, which scripts in the browser cannot read.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, FromRequest as _, Request, State};
use axum::http::StatusCode;
use axum::http::header::{HeaderMap, HeaderValue, SET_COOKIE};
use axum::middleware::from_fn;
use axum::response::IntoResponse;
use axum::{Json, Router};
use quorumfs_api::access::{LoginRequest, Permitted};

use super::{Authorizer, COOKIE_NAME, refused, request_token, scope_name};
use quorumfs_node_gateway::files::buffered::Buffered;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::origin::reject_cross_site;
use quorumfs_node_gateway::files::path::{display, joined};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

/// The cookie's lifetime: 30 days.
const AGE_S_MAX: u32 = 30 * 86_400;
const BODY_BYTES_MAX: usize = 1 << 10;
/// This route needs no authentication, so a client must not be able to hold a connection for hours by
/// trickling the body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes(authorizer: Arc<Authorizer>) -> Router {
    OpenApiRouter::new()
        .routes(routes!(login, permission, logout))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn(reject_cross_site))
        .with_state(authorizer)
        .into()
}

/// Logs a browser in by storing its token in a cookie.
#[utoipa::path(
    post,
    path = "/login",
    tag = "tokens",
    request_body = LoginRequest,
    responses(
        (status = 204, description = "The cookie is set"),
        (status = 401, description = "The token is unknown"),
        (status = 503, description = "The node is still starting, or needs a majority to check the token"),
    )
)]
pub(crate) async fn login(
    State(authorizer): State<Arc<Authorizer>>,
    request: Request,
) -> Result<impl IntoResponse, ApiError> {
    let body = tokio::time::timeout(BODY_TIMEOUT, Buffered::from_request(request, &())).await;
    let body = body.map_err(|_| ApiError::body_timeout())?;
    let LoginRequest { token } = json_body(body, r#"{"token": "qfs_…"}"#)?;
    let token = token
        .parse()
        .map_err(|_| refused("the supplied credential is not a token").hint("a token begins with qfs_"))?;
    authorizer.authenticate(&token).await?;
    Ok(cookie(&authorizer, &token.to_string(), AGE_S_MAX))
}

/// Returns the permissions of the request's token.
#[utoipa::path(
    get,
    path = "/login",
    tag = "tokens",
    responses(
        (status = 200, description = "The token's scope and directory", body = Permitted),
        (status = 401, description = "The token is missing or invalid"),
        (status = 404, description = "Authentication is disabled on this node"),
        (status = 503, description = "The node is still starting, or needs a majority to check the token"),
    )
)]
pub(crate) async fn permission(
    State(authorizer): State<Arc<Authorizer>>,
    headers: HeaderMap,
) -> Result<Json<Permitted>, ApiError> {
    let token = request_token(&headers)?.ok_or_else(|| refused("the request contains no token"))?;
    authorizer.catch_up_for(&headers).await?;
    let (scope, rights) = authorizer.permission(&token)?;
    Ok(Json(Permitted {
        scope: scope_name(scope),
        directory: display(&joined(&rights.home)),
    }))
}

/// Logs a browser out by clearing its cookie.
#[utoipa::path(
    delete,
    path = "/login",
    tag = "tokens",
    responses((status = 204, description = "The cookie is removed"))
)]
pub(crate) async fn logout(State(authorizer): State<Arc<Authorizer>>) -> impl IntoResponse {
    cookie(&authorizer, "", 0)
}

fn cookie(authorizer: &Authorizer, value: &str, age_s: u32) -> impl IntoResponse + use<> {
    let secure = if authorizer.is_encrypted { "; Secure" } else { "" };
    let cookie = format!("{COOKIE_NAME}={value}; Path=/; HttpOnly; SameSite=Strict; Max-Age={age_s}{secure}");
    let cookie = HeaderValue::try_from(cookie).expect("a token has only letters, digits and underscores");
    (StatusCode::NO_CONTENT, [(SET_COOKIE, cookie)])
}
