//! Who may send which HTTP request.
//!
//! A request shows a token: as `Authorization: Bearer TOKEN`, as the password of `Authorization: Basic`, or in the cookie
//! that `POST /login` sets for the dashboard. Or its connection has shown a client certificate. [`requirement_of`] says what
//! the request must be permitted; the most that is shown counts.
//!
//! Tokens are in the replicated metadata, as digests, so every node knows them, with or without a quorum. One more belongs
//! to each node: it is in a file of the data folder, for the administrator who makes the first tokens ([`own_token`]).
//!
//! With `--open` this module is not used. It does not know what the endpoints do.

pub(in crate::api) mod login;
pub(crate) mod own_token;
pub(in crate::api) mod requirement;
pub(in crate::api) mod token_text;

use std::sync::Arc;
use std::time::SystemTime;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use headers::authorization::{Authorization, Basic, Bearer};
use headers::{Cookie, HeaderMapExt as _};
use parking_lot::Mutex;
use quorumfs_metadata::TokenScope;
use quorumfs_proto::{Name, Timestamp};
use tracing::{error, warn};

use self::own_token::OwnToken;
use self::requirement::{Requirement, endpoint_of, is_free, requirement_of};
use self::token_text::TokenText;
use quorumfs_node_core::connection_info::Role;
use quorumfs_node_core::logging::RecentMessages;
use quorumfs_node_core::node::{Node, OPEN_WARNING};
use quorumfs_node_gateway::files::Unprivileged;
use quorumfs_node_gateway::files::dav::{PermittedDirectory, is_same_name};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::path::{display, joined};

/// The cookie with the token of a browser.
const COOKIE_NAME: &str = "quorumfs_token";

/// What the sender of a request may do.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Permission {
    scope: TokenScope,
    /// The only directory; the root if empty.
    directory: Vec<Name>,
}

impl Permission {
    fn everywhere(scope: TokenScope) -> Permission {
        let directory = Vec::new();
        Permission { scope, directory }
    }

    fn covers(&self, requirement: &Requirement) -> bool {
        match requirement {
            Requirement::Nothing => true,
            Requirement::Files(scope, path) => self.scope >= *scope && path.starts_with(&self.directory),
            Requirement::FilesInAnyForm(scope, path) => {
                let mut names = path.iter().zip(&self.directory);
                self.scope >= *scope
                    && path.len() >= self.directory.len()
                    && names.all(|(name, own)| is_same_name(name, own))
            }
            Requirement::Cluster(scope) => self.scope >= *scope && self.directory.is_empty(),
        }
    }
}

/// What a client certificate permits.
fn permission_of(role: Role) -> Permission {
    Permission::everywhere(match role {
        Role::Node | Role::Administrator => TokenScope::Admin,
        // What a mount can do anyway.
        Role::Mount => TokenScope::Write,
    })
}

/// Knows the tokens.
pub struct Authorizer {
    node: Arc<Node>,
    own: OwnToken,
    /// The warning that nobody needs a token.
    said: Mutex<RecentMessages>,
    /// Whether connections are encrypted, so that cookies may be kept from others.
    is_encrypted: bool,
}

impl Authorizer {
    /// Makes one for `node`, whose own token is `own`.
    pub fn new(node: Arc<Node>, own: OwnToken, is_encrypted: bool) -> Authorizer {
        Authorizer {
            node,
            own,
            said: Mutex::default(),
            is_encrypted,
        }
    }

    /// Whether nobody needs a token: see [`quorumfs_metadata::View::is_open_until_token`].
    fn is_open(&self) -> bool {
        let is_open = self.node.is_open_until_token();
        if is_open && self.said.lock().is_new(OPEN_WARNING) {
            warn!("{OPEN_WARNING}");
        }
        is_open
    }

    /// Returns what `token` permits.
    ///
    /// # Errors
    /// 401 if there is no such token; 503 if this node does not know the cluster's tokens yet.
    fn permission(&self, token: &TokenText) -> Result<Permission, ApiError> {
        if token.id == OwnToken::ID {
            return match self.own.is(token) {
                true => Ok(Permission::everywhere(TokenScope::Admin)),
                false => Err(refused("this is not the token of this node")
                    .hint("it is in the file admin-token of the data folder, different on each node")),
            };
        }
        let Some(parts) = self.node.parts() else {
            return Err(ApiError::unavailable(self.node.not_ready()));
        };
        let view = parts.metadata.view().map_err(|fault| unreadable(&fault))?;
        let known = view.token(token.id).map_err(|fault| unreadable(&fault))?;
        let Some(known) = known.filter(|known| token.has_digest(&known.secret)) else {
            return Err(refused(
                "the token is unknown: it was revoked, or belongs to another cluster",
            ));
        };
        let now = Timestamp::from(SystemTime::now());
        if known.expires.is_some_and(|expires| expires <= now) {
            return Err(refused(format!("the token \"{}\" has expired", known.name)));
        }
        Ok(Permission {
            scope: known.scope,
            directory: known.directory,
        })
    }
}

fn unreadable(fault: &dyn std::fmt::Display) -> ApiError {
    error!(%fault, "cannot read the tokens");
    ApiError::unavailable("this node cannot read its metadata")
}

/// The way out of every 401.
const WAY_TO_A_TOKEN: &str = "send Authorization: Bearer TOKEN; `quorumfs token create` makes one, on a node's own machine without \
    any; the file admin-token in each node's data folder has one for its administrator";

fn refused(message: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::UNAUTHORIZED, "token_refused", message)
        .header(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
        .hint(WAY_TO_A_TOKEN)
}

/// Adds `/login`, and serves `router` only to those who may.
pub fn protected(router: Router, authority: Authorizer) -> Router {
    let authority = Arc::new(authority);
    router
        .merge(login::routes(authority.clone()))
        .layer(from_fn_with_state(authority, check))
}

async fn check(
    State(authority): State<Arc<Authorizer>>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    if is_free(endpoint_of(request.uri())) || authority.is_open() {
        return Ok(next.run(request).await);
    }
    // Paths and queries are parsed only for a client that has shown who it is.
    let required = |request: &Request| requirement_of(request.method(), request.uri(), request.headers());
    if let Some(role) = request.extensions().get::<Role>().copied()
        && permission_of(role).covers(&required(&request)?)
    {
        return Ok(next.run(request).await);
    }
    let Some(token) = shown_token(request.headers())? else {
        // File managers ask for a password then; a browser must not, where the dashboard asks for the token.
        let way = match request.uri().path().starts_with("/dav") {
            true => r#"Basic realm="QuorumFS: any name, and a token as the password""#,
            false => "Bearer",
        };
        return Err(ApiError::new(
            StatusCode::UNAUTHORIZED,
            "token_required",
            "this request requires a token",
        )
        .header(WWW_AUTHENTICATE, HeaderValue::from_static(way))
        .hint(WAY_TO_A_TOKEN));
    };
    let permission = authority.permission(&token)?;
    let requirement = required(&request)?;
    if !permission.covers(&requirement) {
        return Err(not_permitted(&permission, &requirement));
    }
    if permission.scope < TokenScope::Admin {
        request.extensions_mut().insert(Unprivileged);
    }
    if !permission.directory.is_empty() {
        request
            .extensions_mut()
            .insert(PermittedDirectory(permission.directory));
    }
    Ok(next.run(request).await)
}

fn not_permitted(permission: &Permission, requirement: &Requirement) -> ApiError {
    let (needed, place) = match requirement {
        Requirement::Nothing => (TokenScope::Read, ""),
        Requirement::Files(scope, _) | Requirement::FilesInAnyForm(scope, _) => (*scope, ""),
        Requirement::Cluster(scope) => (*scope, " for the whole cluster"),
    };
    let error = ApiError::new(
        StatusCode::FORBIDDEN,
        "not_permitted",
        format!(
            "the request requires the scope {}{place}; the token has {}",
            scope_name(needed),
            scope_name(permission.scope)
        ),
    );
    match permission.directory.is_empty() {
        true => error,
        false => {
            let directory = display(&joined(&permission.directory));
            error.hint(format!(
                "the token is for /{directory}/ only: paths and listings must begin with it, and the directory itself cannot be removed"
            ))
        }
    }
}

/// Returns the name of a scope, as in JSON.
pub(in crate::api) fn scope_name(scope: TokenScope) -> &'static str {
    match scope {
        TokenScope::Read => "read",
        TokenScope::Write => "write",
        TokenScope::Admin => "admin",
    }
}

/// Returns the token that a request shows.
///
/// # Errors
/// 401 if it shows something else.
fn shown_token(headers: &HeaderMap) -> Result<Option<TokenText>, ApiError> {
    let bearer = headers.typed_get::<Authorization<Bearer>>();
    let basic = headers.typed_get::<Authorization<Basic>>();
    let cookie = headers.typed_get::<Cookie>();
    let shown: Vec<&str> = [
        bearer.as_ref().map(|shown| shown.token()),
        basic.as_ref().map(|shown| shown.password()),
        cookie.as_ref().and_then(|cookie| cookie.get(COOKIE_NAME)),
    ]
    .into_iter()
    .flatten()
    .filter(|text| !text.is_empty())
    .collect();
    let token = shown.iter().find_map(|text| text.parse().ok());
    match token.is_none() && !shown.is_empty() {
        true => Err(refused("what is shown is not a token").hint("a token begins with qfs_")),
        false => Ok(token),
    }
}
