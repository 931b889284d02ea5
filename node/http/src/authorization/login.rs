//! `/login`: stores a token in an HttpOnly cookie, which scripts in the browser cannot read. Users get one
//! for their password, which they also choose here.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequest as _, Request, State};
use axum::http::StatusCode;
use axum::http::header::{HeaderMap, HeaderValue, SET_COOKIE};
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use quorumfs_api::access::{FolderView, LoginRequest, Permitted};
use quorumfs_api::endpoints;
use quorumfs_api::people::PasswordRequest;
use quorumfs_metadata::people::People;
use quorumfs_node_gateway::routes::Routes;

use super::accounts::LOGIN_TIME;
use super::passwords::Client;
use super::{Admission, Authorizer, COOKIE_NAME, refused, request_token, scope_name};
use quorumfs_node_gateway::files::buffered::Buffered;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::{ReceivedBody, json_body};
use quorumfs_node_gateway::files::origin::reject_cross_site;
use quorumfs_node_gateway::files::path::{display, joined};

const BODY_BYTES_MAX: usize = 4 << 10;
/// This route needs no authentication, so a client must not be able to hold a connection for hours by
/// trickling the body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes(authorizer: Arc<Authorizer>) -> Router {
    Routes::default()
        .serve(endpoints::LogIn::ROUTE, login)
        .serve(endpoints::GetLogin::ROUTE, permission)
        .serve(endpoints::LogOut::ROUTE, logout)
        .serve(endpoints::ChoosePassword::ROUTE, choose_password)
        .with_body_limit(BODY_BYTES_MAX)
        .layer(from_fn(reject_cross_site))
        .with_state(authorizer)
        .into_router()
}

/// Serves `LogIn`.
async fn login(
    State(authorizer): State<Arc<Authorizer>>,
    request: Request,
) -> Result<impl IntoResponse, ApiError> {
    let (client, body) = receive(request).await?;
    let LoginRequest {
        token,
        user,
        password,
    } = json_body(body, r#"{"user": "anna", "password": "…"}"#)?;
    let token = match (token, user.zip(password)) {
        (None, Some((name, password))) => authorizer.log_in(client, &name, &password).await?,
        (Some(token), None) => token.parse().map_err(|_| {
            refused("the supplied credential is not a token").hint("a token begins with qfs_")
        })?,
        _ => return Err(ErrorCode::InvalidJson.because("give either token, or user and password")),
    };
    authorizer.authenticate(&token).await?;
    Ok(cookie(&authorizer, &token.to_string(), LOGIN_TIME))
}

async fn receive(request: Request) -> Result<(Client, ReceivedBody), ApiError> {
    let client = Client::of(request.headers(), request.extensions());
    let body = tokio::time::timeout(BODY_TIMEOUT, Buffered::from_request(request, &())).await;
    Ok((client, body.map_err(|_| ApiError::body_timeout())?))
}

/// Serves `ChoosePassword`.
async fn choose_password(
    State(authorizer): State<Arc<Authorizer>>,
    request: Request,
) -> Result<impl IntoResponse, ApiError> {
    let (client, body) = receive(request).await?;
    let wanted: PasswordRequest = json_body(body, r#"{"link": "qfs_…", "password": "…"}"#)?;
    let proof = match (wanted.link, wanted.user.zip(wanted.old_password)) {
        (None, Some((name, old))) => authorizer.log_in(client, &name, &old).await?,
        (Some(link), None) => link.parse().map_err(|_| {
            ErrorCode::PasswordRefused
                .because("this link is incomplete")
                .hint("copy all of it")
        })?,
        _ => return Err(ErrorCode::InvalidJson.because("give either link, or user and old_password")),
    };
    let login = authorizer.choose_password(&proof, &wanted.password).await?;
    Ok(cookie(&authorizer, &login.to_string(), LOGIN_TIME))
}

/// Serves `GetLogin`.
async fn permission(
    State(authorizer): State<Arc<Authorizer>>,
    mut headers: HeaderMap,
) -> Result<Json<Permitted>, ApiError> {
    authorizer.prefer_valid_cookie(&mut headers);
    let token = request_token(&headers)?.ok_or_else(|| refused("the request contains no token"))?;
    authorizer.catch_up_for(&headers).await?;
    let Admission {
        scope,
        rights,
        person,
    } = authorizer.admit(&token).await?;
    let mut permitted = Permitted {
        scope: scope_name(scope),
        directory: display(&joined(&rights.home)),
        ..Permitted::default()
    };
    // The local admin token works while the node is starting.
    let people = authorizer.view().map(|view| view.people()).unwrap_or_default();
    if person.is_some() || (rights.home.is_empty() && !rights.is_restricted()) {
        add_names(&mut permitted, &people);
    }
    if let Some((person, reach)) = person.zip(rights.reach) {
        for folder in reach.0.iter() {
            let path = display(&joined(&folder.path));
            permitted.folders.push(path.clone());
            permitted.named_folders.push(FolderView {
                name: display(folder.name.as_bytes()),
                path,
                team: folder.kind.gid().is_some(),
                read_only: folder.is_read_only,
            });
        }
        permitted.user = Some(person.name);
        permitted.has_password = person.has_password;
    }
    Ok(Json(permitted))
}

/// Adds the names by which owners are shown. A primary group with the ID of its user has that user's name.
fn add_names(permitted: &mut Permitted, people: &People) {
    let users = people
        .users
        .iter()
        .map(|(name, user)| (user.owner.uid, name.clone()));
    permitted.user_names = people.former_users.clone().into_iter().chain(users).collect();
    let private = people
        .users
        .iter()
        .filter(|(_, user)| user.owner.gid == user.owner.uid);
    let groups = people
        .groups
        .iter()
        .map(|(name, group)| (group.gid, name.clone()));
    permitted.group_names = people.former_groups.clone().into_iter().collect();
    (permitted.group_names).extend(
        private
            .map(|(name, user)| (user.owner.gid, name.clone()))
            .chain(groups),
    );
}

/// Serves `LogOut`.
async fn logout(State(authorizer): State<Arc<Authorizer>>, headers: HeaderMap) -> Response {
    let mut response = cookie(&authorizer, "", Duration::ZERO).into_response();
    if let Err(error) = authorizer.log_out(headers).await {
        // The next person at this browser must not find the cookie, even during an outage.
        let removal = std::mem::take(response.headers_mut());
        response = (removal, error).into_response();
    }
    response
}

fn cookie(authorizer: &Authorizer, value: &str, age: Duration) -> impl IntoResponse + use<> {
    let age_s = age.as_secs();
    let secure = if authorizer.is_encrypted { "; Secure" } else { "" };
    let cookie = format!("{COOKIE_NAME}={value}; Path=/; HttpOnly; SameSite=Strict; Max-Age={age_s}{secure}");
    let cookie = HeaderValue::try_from(cookie).expect("a token has only letters, digits and underscores");
    (StatusCode::NO_CONTENT, [(SET_COOKIE, cookie)])
}
