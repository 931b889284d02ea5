//! Authenticates and authorizes HTTP requests.
//!
//! A client authenticates with a TLS certificate or a token. The token is sent as
//! `Authorization: Bearer TOKEN`, as the password of `Authorization: Basic`, or in the cookie that
//! `POST /login` sets. A user's password is exchanged for a token ([`accounts`]).
//! The declaration of the request's [`Target`] gives the permission that it needs, and the request is allowed
//! if either credential grants it. The gateway then checks each file against the request's [`Rights`].
//!
//! Token digests are stored in the replicated metadata, so a node accepts the tokens that it knows even
//! without a quorum. It catches up with the leader before it rejects one as unknown. Those of users work only
//! while the node is up to date.
//!
//! Each node also has a local admin token in its data directory, which is used to create the first tokens
//! ([`own_token`]). With `--open`, no request needs a credential. S3 keys and share links are [`derived`]
//! from tokens. The token of a backup job has no scope: it permits only the endpoints that declare
//! `backup_jobs`.
//!
//! The journal attributes a request's changes to its credential, and records the administrative ones
//! ([`acts`]).

pub(crate) mod accounts;
mod acts;
pub(crate) mod derived;
mod freshness;
pub(crate) mod login;
mod logout;
pub mod own_token;
pub(crate) mod passwords;
pub(crate) mod presented;
pub(crate) mod requirement;
pub(crate) mod rights;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, COOKIE, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use headers::HeaderMapExt as _;
use headers::authorization::{Authorization, Bearer};
use parking_lot::Mutex;
use quorumfs_metadata::backups::JobSettings;
use quorumfs_metadata::machines::CredentialId;
use quorumfs_metadata::people::{Holding, People};
use quorumfs_metadata::{ClusterKey, Credential, TokenId, TokenScope, View};
use quorumfs_node_shared::sightings::key_of;
use quorumfs_proto::Name;
use quorumfs_proto::journal::Principal;
use quorumfs_proto::scope::Owner;
use quorumfs_runtime::this_machine;
use quorumfs_runtime::tls::{ClientCertificate, REVOKED};
use ring::hmac;
use tracing::{error, warn};

use self::acts::PendingAct;
use self::freshness::{Freshness, REVOCATION_DELAY_MAX};
use self::own_token::OwnToken;
use self::passwords::Passwords;
use self::presented::{Basic, cookies};
use self::requirement::{Requirement, Target, first_segment};
use self::rights::{rights_of, unchecked_rights};
use super::parts;
use quorumfs_node_cluster::logging::RecentMessages;
use quorumfs_node_gateway::connections::Requester;
use quorumfs_node_gateway::dav::is_same_name;
use quorumfs_node_gateway::files::authorship::{machine_of, origin_of};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::origin::{OwnCredential, is_from_own_script, needs_preflight};
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_gateway::files::{MountCertificate, Rights, Unprivileged};
use quorumfs_node_shared::node::{Node, OPEN_WARNING};
use quorumfs_node_shared::roles::{Role, principal_of, role_of};
use quorumfs_node_shared::token_text::TokenText;

/// The name of the cookie that stores a browser's token.
const COOKIE_NAME: &str = "quorumfs_token";
/// The number of such cookies in a request that are looked up.
const COOKIES_MAX: usize = 8;

/// It makes file managers prompt for a password.
const BASIC_CHALLENGE: &str =
    r#"Basic realm="QuorumFS: your name and password, or any name and a token", charset="UTF-8""#;

/// The access that a credential grants.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Permission {
    scope: TokenScope,
    /// The directory to which the client is restricted; empty if it is unrestricted.
    directory: Vec<Name>,
    /// Whether some files in that directory may be out of reach.
    is_restricted: bool,
    /// Whether the credential belongs to a user, who learns nothing about the cluster.
    is_personal: bool,
}

/// The user to whom the credential of a request belongs, as a request extension.
#[derive(Clone, Debug)]
pub(crate) struct Person {
    pub(crate) name: String,
    /// Whether the credential is the password, or a login that was made with it.
    pub(crate) has_password: bool,
    token: TokenId,
}

impl Person {
    /// Whether the request may revoke `token` and its links.
    pub(crate) fn manages(&self, people: &People, token: TokenId) -> bool {
        let is_own = people.holder(token).is_some_and(|(name, ..)| name == self.name);
        is_own && (self.has_password || token == self.token)
    }
}

/// What a valid token permits.
struct Admission {
    scope: TokenScope,
    rights: Rights,
    person: Option<Person>,
}

/// The credential that permitted a request, as a request extension. It is absent if the request needed none.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Caller {
    /// A token that all nodes know.
    Token(TokenId),
    /// The connection's certificate.
    Certificate,
    /// The node's own token, which is not stored in the metadata.
    OwnToken,
}

impl Permission {
    fn new(scope: TokenScope, rights: &Rights) -> Permission {
        Permission {
            scope,
            directory: rights.home.to_vec(),
            is_restricted: rights.is_restricted(),
            is_personal: rights.reach.is_some(),
        }
    }

    /// Fails with 403 unless this permission covers `requirement`.
    fn require(&self, requirement: &Requirement) -> Result<(), ApiError> {
        if self.covers(requirement) {
            return Ok(());
        }
        let (needed, place) = match requirement {
            Requirement::Nothing => (TokenScope::Read, ""),
            Requirement::Files(scope, _) | Requirement::FilesInAnyForm(scope, _) => (*scope, ""),
            Requirement::Cluster(scope) | Requirement::AllFiles(scope) => (*scope, " for the whole cluster"),
            Requirement::Tokens => (TokenScope::Admin, " for the whole cluster"),
        };
        if self.is_personal && (needed == TokenScope::Admin || !place.is_empty()) {
            return Err(ErrorCode::NotPermitted
                .because("a user can work with files, but cannot see or change the cluster")
                .hint("use an administrator's token"));
        }
        if self.scope < needed {
            let needed = scope_name(needed);
            let granted = scope_name(self.scope);
            let message = format!("the request requires the scope {needed}{place}; the token has {granted}");
            return Err(ErrorCode::NotPermitted
                .because(message)
                .hint("use a token with that scope"));
        }
        if self.directory.is_empty() {
            return Err(ErrorCode::NotPermitted
                .because("the request requires access to all files")
                .hint("use a token that was created with `--directory /`, and without an owner"));
        }
        let directory = display(&joined(&self.directory));
        let message = format!("the request reaches outside the token's directory /{directory}/");
        let hint = format!(
            "the token is restricted to /{directory}/: paths and listings must begin with it, and the directory itself \
             cannot be removed"
        );
        Err(ErrorCode::NotPermitted.because(message).hint(hint))
    }

    fn everywhere(scope: TokenScope) -> Permission {
        Permission::new(scope, &Rights::unchecked(&[]))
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
            Requirement::Cluster(scope) => {
                self.scope >= *scope && self.directory.is_empty() && !self.is_personal
            }
            Requirement::Tokens => self.is_personal || self.covers(&Requirement::Cluster(TokenScope::Admin)),
            Requirement::AllFiles(scope) => self.covers(&Requirement::Cluster(*scope)) && !self.is_restricted,
        }
    }
}

/// Returns the access that a client certificate with this role grants.
fn permission_of(role: Role) -> Permission {
    Permission::everywhere(match role {
        Role::Node | Role::Administrator => TokenScope::Admin,
        // The holder can already modify any file through a mount.
        Role::Mount => TokenScope::Write,
    })
}

/// Validates tokens and looks up their permissions.
pub struct Authorizer {
    node: Arc<Node>,
    /// `None` if the node runs with `--open`.
    own: Option<OwnToken>,
    /// Rate-limits the warning that authentication is disabled.
    said: Mutex<RecentMessages>,
    /// Whether the node serves HTTPS, in which case the cookie is marked `Secure`.
    pub(crate) is_encrypted: bool,
    freshness: Freshness,
    pub(crate) passwords: Arc<Passwords>,
}

impl Authorizer {
    /// Creates an authorizer for `node`, whose local admin token is `own`. A node without one requires no
    /// credentials.
    pub fn new(
        node: Arc<Node>,
        own: Option<OwnToken>,
        is_encrypted: bool,
        request_timeout: Duration,
    ) -> Authorizer {
        // This tells the record which `admin-token` is the present one.
        if let (Some(own), Some(this)) = (&own, this_machine::identified()) {
            node.sightings().note(own.held(&node), this.machine.clone());
        }
        Authorizer {
            node,
            own,
            said: Mutex::default(),
            is_encrypted,
            freshness: Freshness::new(request_timeout),
            passwords: Arc::default(),
        }
    }

    /// Whether authentication is disabled, by `--open` or by [`View::is_open_until_token`].
    pub(crate) fn is_open(&self) -> bool {
        if self.own.is_none() {
            return true;
        }
        let is_open = self.node.is_open_until_token();
        if is_open && self.said.lock().is_new(OPEN_WARNING) {
            warn!("{OPEN_WARNING}");
        }
        is_open
    }

    /// Catches up with the leader if this node does not know `token`, which another node may have just
    /// created. Fails with 503 if it cannot.
    async fn catch_up_unless_known(&self, token: &TokenText) -> Result<(), ApiError> {
        // `permission` reports a node that is starting or cannot read its metadata.
        let is_unknown = token.id != OwnToken::ID
            && self.view().is_ok_and(|view| match view.backup_job(token.id) {
                Some(job) => !token.has_digest(&job.settings.secret),
                None => matches!(view.has_token(token.id), Ok(false)),
            });
        if is_unknown {
            self.freshness.require(&self.node, Duration::ZERO).await?;
        }
        Ok(())
    }

    /// Fails unless `token` is valid. It may be one that another node has just created.
    async fn authenticate(&self, token: &TokenText) -> Result<(), ApiError> {
        self.catch_up_unless_known(token).await?;
        self.admit(token).await.map(drop)
    }

    /// Like [`Self::permission`], for a token that is being used. A node that is cut off accepts none of a
    /// user.
    async fn admit(&self, token: &TokenText) -> Result<Admission, ApiError> {
        if self
            .view()
            .is_ok_and(|view| view.people().holder(token.id).is_some())
        {
            self.freshness.require(&self.node, REVOCATION_DELAY_MAX).await?;
            // The password may just have been chosen on another node.
            if self.permission(token).is_err() {
                self.freshness.require(&self.node, Duration::ZERO).await?;
            }
        }
        let admission = self.permission(token)?;
        self.note_use(token.id);
        Ok(admission)
    }

    /// Notes the use of the verified token `id`.
    fn note_use(&self, id: TokenId) {
        if let Some(parts) = self.node.parts().filter(|_| id != OwnToken::ID)
            && let Ok(last) = parts.context.view().last_use(id)
        {
            self.node.sightings().note_use(&parts.context, id, None, last);
        }
    }

    /// Like [`Self::catch_up_unless_known`], for the token of a request. The token in a cookie has passed a
    /// login and is not new. It is rejected at once, so that the dashboard can ask for another one even
    /// without a quorum.
    async fn catch_up_for(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        match request_token(headers) {
            Ok(Some(token)) if headers.contains_key(AUTHORIZATION) => {
                self.catch_up_unless_known(&token).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the permissions of `token`. Fails with 401 if it is unknown or expired, and with 503 if this
    /// node is still starting or cannot read its metadata. The local admin token works in both of those
    /// states.
    fn permission(&self, token: &TokenText) -> Result<Admission, ApiError> {
        if token.id == OwnToken::ID {
            return if self.own.as_ref().is_some_and(|own| own.is(token)) {
                Ok(Admission {
                    scope: TokenScope::Admin,
                    rights: unchecked_rights(Principal::AdminToken(self.node.own().id.slot), &[]),
                    person: None,
                })
            } else {
                Err(refused("this is not the admin token of this node")
                    .hint("each node has its own, in the file admin-token in its data directory"))
            };
        }
        let view = self.view()?;
        let people = view.people();
        let holder = people.holder(token.id);
        let is_valid = |known: &Credential| match holder {
            Some((_, user, Holding::Account)) => accounts::is_login(&view, user, token),
            Some((.., Holding::Links(..))) => false,
            _ => token.has_digest(&known.secret),
        };
        let Some(known) = view.token(token.id).map_err(unreadable)?.filter(is_valid) else {
            return Err(refused(
                "the token is unknown: it was revoked, or belongs to another cluster",
            ));
        };
        let expired = || refused(format!("the token \"{}\" has expired", known.name));
        Ok(Admission {
            scope: known.scope,
            rights: rights_of(&self.node, &view, token.id, &known)?.ok_or_else(expired)?,
            person: holder.map(|(name, _, holding)| Person {
                name: name.into(),
                has_password: *holding == Holding::Account,
                token: token.id,
            }),
        })
    }

    /// Makes a valid cookie the only credential in `headers`, unless `Authorization` has a token. A browser
    /// also sends the password of a proxy, and the cookies of a cluster on a parent domain.
    fn prefer_valid_cookie(&self, headers: &mut HeaderMap) {
        let count = cookies(headers, COOKIE_NAME).count();
        if count == 0 || (count == 1 && !headers.contains_key(AUTHORIZATION)) {
            return;
        }
        let mut others = headers.clone();
        others.remove(COOKIE);
        if let Ok(Some(_)) = request_token(&others) {
            return;
        }
        let valid = cookies(headers, COOKIE_NAME)
            .take(COOKIES_MAX)
            .filter_map(|text| text.parse().ok())
            .find(|token| self.permission(token).is_ok());
        if let Some(token) = valid
            && let Ok(cookie) = HeaderValue::try_from(format!("{COOKIE_NAME}={token}"))
        {
            headers.remove(AUTHORIZATION);
            headers.insert(COOKIE, cookie);
        }
    }

    /// Returns the owner that the request's token names, if it has a valid one.
    fn owner(&self, headers: &HeaderMap) -> Result<Option<Owner>, ApiError> {
        let (Ok(Some(token)), Ok(view)) = (request_token(headers), self.view()) else {
            return Ok(None);
        };
        // The local admin token must work even if the metadata is unreadable.
        if token.id == OwnToken::ID {
            return Ok(None);
        }
        let owner = view
            .token(token.id)
            .map_err(unreadable)?
            .and_then(|known| known.owner);
        Ok(match owner {
            Some(owner) if self.permission(&token).is_ok() => Some(owner),
            _ => None,
        })
    }

    /// Returns the valid credential that says most about the sender of a request which needs no token. A
    /// certificate may be that of a shared machine, and all administrators of a node share its admin token.
    fn principal_shown(&self, request: &Request) -> Principal {
        let token = request_token(request.headers()).ok().flatten();
        let admission = token.and_then(|token| self.permission(&token).ok());
        let certificate = request.extensions().get::<Arc<ClientCertificate>>();
        match (
            admission.map(|admission| admission.rights.author.principal),
            certificate.filter(|shown| shown.is_accepted()),
        ) {
            (None | Some(Principal::AdminToken(_)), Some(shown)) => principal_of(&shown.certificate),
            (of_token, _) => of_token.unwrap_or(Principal::Nobody),
        }
    }

    /// Returns the settings of the backup job whose token the request has, if any.
    fn backup_job(&self, headers: &HeaderMap) -> Option<JobSettings> {
        let token = request_token(headers).ok()??;
        let view = self.view().ok()?;
        let settings = &view.backup_job(token.id)?.settings;
        token.has_digest(&settings.secret).then(|| settings.clone())
    }

    /// Notes each valid credential of `request` as used by its machine, even one that it does not need.
    fn note_machine(&self, request: &Request) {
        let Some(machine) = machine_of(request.headers()) else {
            return;
        };
        let certificate = request.extensions().get::<Arc<ClientCertificate>>();
        let key = certificate
            .filter(|shown| shown.is_accepted())
            .and_then(|shown| key_of(&shown.certificate));
        let is_valid = |token: &TokenText| {
            self.permission(token).is_ok() || self.backup_job(request.headers()).is_some()
        };
        let token = request_token(request.headers()).ok().flatten().filter(is_valid);
        let token = token.map(|token| match &self.own {
            Some(own) if token.id == OwnToken::ID => own.held(&self.node),
            _ => CredentialId::Token(token.id),
        });
        for held in key.into_iter().chain(token) {
            self.node.sightings().note(held, machine.clone());
        }
    }

    /// Fails with 403 if the plugin of a fenced worker tries to change volumes, which needs no mount.
    fn require_unfenced(&self, request: &Request, id: TokenId) -> Result<(), ApiError> {
        let is_exempt = request.method().is_safe()
            || id == OwnToken::ID
            || matches!(first_segment(request.uri().path()), "machines" | "contact-key");
        if let Some(machine) = machine_of(request.headers()).filter(|_| !is_exempt)
            && let view = self.view()?
            && view.is_machine_fenced(machine.id).map_err(unreadable)?
            && view
                .token(id)
                .map_err(unreadable)?
                .is_some_and(|token| token.role.is_worker())
        {
            return Err(ErrorCode::NotPermitted
                .because("an administrator has fenced this machine")
                .hint(format!(
                    "once its services are stopped, run `quorumfs machines unfence {}` on a node",
                    machine.id
                )));
        }
        Ok(())
    }

    fn view(&self) -> Result<View, ApiError> {
        Ok(parts(&self.node)?.context.view())
    }
}

fn mac(key: &ClusterKey, parts: [&[u8]; 3]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key.0), &parts.concat())
}

fn unreadable(fault: impl std::fmt::Display) -> ApiError {
    error!(%fault, "cannot read the tokens");
    ApiError::unavailable("this node cannot read its metadata")
}

/// The default hint of a 401.
const TOKEN_HINT: &str = "send Authorization: Bearer TOKEN; to get a token, run `quorumfs token create` as root on a node, or read the file \
 admin-token in this node's data directory";

fn refused(message: impl Into<String>) -> ApiError {
    ErrorCode::TokenRefused.because(message).hint(TOKEN_HINT)
}

/// Wraps `router` in the authorization check, and adds `/login` unless the node runs with `--open`.
pub fn protected(mut router: Router, authorizer: Arc<Authorizer>) -> Router {
    if authorizer.own.is_some() {
        router = router.merge(login::routes(authorizer.clone()));
    }
    router.layer(from_fn_with_state(authorizer, respond))
}

/// Runs `request` if it passes [`check`], and gives every 401 a challenge.
async fn respond(State(authorizer): State<Arc<Authorizer>>, request: Request, next: Next) -> Response {
    let target = Target::of(&request);
    // Basic would put the browser's prompt over the node's pages, which have their own.
    let challenge = if matches!(target, Target::WebDav) && !is_from_own_script(&request) {
        BASIC_CHALLENGE
    } else {
        "Bearer"
    };
    let mut response = check(authorizer, target, request, next).await.into_response();
    if response.status() == StatusCode::UNAUTHORIZED {
        let headers = response.headers_mut();
        headers
            .entry(WWW_AUTHENTICATE)
            .or_insert(HeaderValue::from_static(challenge));
    }
    response
}

async fn check(
    authorizer: Arc<Authorizer>,
    target: Target,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    if needs_preflight(request.method())
        && cookies(request.headers(), COOKIE_NAME).next().is_none()
        && !authorizer.is_open()
    {
        request.extensions_mut().insert(OwnCredential);
    }
    if target.is_public() {
        return Ok(next.run(request).await);
    }
    authorizer.prefer_valid_cookie(request.headers_mut());
    if request.headers().contains_key(AUTHORIZATION) && depends_on_token(&authorizer, target, &request) {
        if accepted_role(&request).is_none() && !authorizer.is_open() {
            authorizer.exchange_password(&mut request).await?;
        }
        authorizer.catch_up_for(request.headers()).await?;
    }
    authorizer.note_machine(&request);
    // Even an open node must notice a job's token, because it selects the directory that is backed up.
    if let Some(job) = authorizer.backup_job(request.headers()) {
        if !target.is_for_job(&job.name, &request) {
            let message = format!(
                "the token of the backup job '{}' only reads snapshots and reports its runs",
                job.name
            );
            return Err(ErrorCode::NotPermitted.because(message).hint("use another token"));
        }
        request.extensions_mut().insert(Unprivileged);
        let token = request_token(request.headers())?;
        let principal = token.map_or(Principal::Nobody, |token| Principal::Token(token.id.0));
        let rights = unchecked_rights(principal, &job.directory);
        return Ok(run(&authorizer, target, rights, request, next).await);
    }
    if authorizer.is_open() {
        // The machine of a removed job must not run a new job with the same name.
        if first_segment(request.uri().path()) == "backups"
            && let Ok(Some(token)) = request_token(request.headers())
            && token.id != OwnToken::ID
        {
            authorizer.permission(&token)?;
        }
        return run_as_owner(&authorizer, target, request, next).await;
    }
    // Parse paths and queries only after the client has authenticated.
    if let Some(role) = accepted_role(&request)
        && permission_of(role).covers(&target.requirement(&request)?)
    {
        if role == Role::Mount {
            request.extensions_mut().insert(MountCertificate);
        }
        request.extensions_mut().insert(Caller::Certificate);
        return run_as_owner(&authorizer, target, request, next).await;
    }
    let Some(token) = request_token(request.headers())? else {
        let certificate = request.extensions().get::<Arc<ClientCertificate>>();
        if let Some(shown) = certificate.filter(|shown| !shown.is_accepted()) {
            const DISTRUSTED: &str =
                "the CA of this certificate is no longer trusted; get a new certificate with `quorumfs tls`";
            let reason = if shown.is_revoked() { REVOKED } else { DISTRUSTED };
            return Err(ErrorCode::CertificateRevoked.because(reason));
        }
        return Err(ErrorCode::TokenRequired
            .because("this request requires a token")
            .hint(TOKEN_HINT));
    };
    let Admission {
        scope,
        rights,
        person,
    } = authorizer.admit(&token).await?;
    if let Some(Requester(requester)) = request.extensions().get() {
        let _ = requester.set(token.id.0);
    }
    Permission::new(scope, &rights).require(&target.requirement(&request)?)?;
    authorizer.require_unfenced(&request, token.id)?;
    request.extensions_mut().insert(if token.id == OwnToken::ID {
        Caller::OwnToken
    } else {
        Caller::Token(token.id)
    });
    if scope < TokenScope::Admin {
        request.extensions_mut().insert(Unprivileged);
    }
    if let Some(person) = person {
        request.extensions_mut().insert(person);
    }
    Ok(run(&authorizer, target, rights, request, next).await)
}

/// Runs a request that has been permitted with `rights`.
async fn run(
    authorizer: &Authorizer,
    target: Target,
    mut rights: Rights,
    mut request: Request,
    next: Next,
) -> Response {
    rights.author.origin = origin_of(request.headers(), request.extensions());
    let act = match target {
        Target::Declared(route) => PendingAct::of(route, &request, &rights.author),
        Target::WebDav | Target::Unserved(_) => None,
    };
    request.extensions_mut().insert(rights);
    let mut response = next.run(request).await;
    if let Some(act) = act.filter(|_| response.status().is_success()) {
        let note = response.extensions_mut().remove();
        act.record(&authorizer.node, note).await;
    }
    response
}

/// Returns the role in the connection's certificate, if it has one that is still accepted.
fn accepted_role(request: &Request) -> Option<Role> {
    let shown = request.extensions().get::<Arc<ClientCertificate>>()?;
    shown.is_accepted().then(|| role_of(&shown.certificate))
}

/// Whether a token can affect the outcome of `request`. Even one that is not required selects the owner of
/// new files, or the directory of a backup job. Monitoring and administration must not wait for a majority
/// because of a token that they do not need.
fn depends_on_token(authorizer: &Authorizer, target: Target, request: &Request) -> bool {
    let without_token = match accepted_role(request) {
        _ if authorizer.is_open() => Permission::everywhere(TokenScope::Admin),
        Some(role) => permission_of(role),
        None => return true,
    };
    match target.requirement(request) {
        _ if matches!(first_segment(request.uri().path()), "backups" | "snapshots") => true,
        Ok(required @ (Requirement::Cluster(_) | Requirement::AllFiles(_) | Requirement::Tokens)) => {
            !without_token.covers(&required)
        }
        _ => true,
    }
}

/// Runs a request that needs no token, and may reach all files. The owner of a token that it has applies
/// nevertheless.
async fn run_as_owner(
    authorizer: &Authorizer,
    target: Target,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let rights = Rights {
        owner: authorizer.owner(request.headers())?,
        ..unchecked_rights(authorizer.principal_shown(&request), &[])
    };
    Ok(run(authorizer, target, rights, request, next).await)
}

/// Returns the name of a scope, as in JSON.
pub(crate) fn scope_name(scope: TokenScope) -> &'static str {
    match scope {
        TokenScope::Read => "read",
        TokenScope::Write => "write",
        TokenScope::Admin => "admin",
    }
}

/// Returns the request's token, if any. Fails with 401 if the request has credentials but none is a
/// well-formed token.
fn request_token(headers: &HeaderMap) -> Result<Option<TokenText>, ApiError> {
    let bearer = headers.typed_get::<Authorization<Bearer>>();
    let basic = Basic::of(headers);
    let shown: Vec<&str> = [
        bearer.as_ref().map(|shown| shown.token()),
        basic.as_ref().map(|shown| shown.password.as_str()),
    ]
    .into_iter()
    .flatten()
    .chain(cookies(headers, COOKIE_NAME))
    .filter(|text| !text.is_empty())
    .collect();
    let token = shown.iter().find_map(|text| text.parse().ok());
    if token.is_none() && !shown.is_empty() {
        Err(refused("the supplied credential is not a token")
            .hint("a token begins with qfs_; a mount token gives no access over HTTP"))
    } else {
        Ok(token)
    }
}
