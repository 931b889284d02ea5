//! `/tokens`: creates, lists and revokes API tokens and mount tokens, and returns the S3 keys of API tokens,
//! which are computed and not stored.
//!
//! Invariants:
//! - A user's request sees and changes only that user's tokens and links. Without the password, it is limited
//!   to the links of its own token.
//! - The secret of a user's token is returned only after the token has been given to the user.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::{Path, State};
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use quorumfs_api::access::{NewToken, S3Credentials, Scope, TokenRequest, TokenView};
use quorumfs_api::endpoints;
use quorumfs_api::identities::ContactKeyRequest;
use quorumfs_metadata::people::{Holder, Holding, People, PersonalAccess};
use quorumfs_metadata::{ClusterKey, Credential, LogBody, TokenId, TokenReach, TokenScope, View};
use quorumfs_node_gateway::rest::list::no_directory;
use quorumfs_node_gateway::s3::syntax::key::alias_of;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::token_role::TokenRole;
use quorumfs_proto::{InodeNumber, Name, Sha256, Timestamp};
use quorumfs_runtime::mount_string::MountString;

use super::leader::{call_leader, confirmed_view, key_and_view};
use super::provenance::{Creator, creators};
use super::token_store::{self, APPLY_TIMEOUT};
use super::token_views::{all_tokens, link_view, listed_links, passwords, token_view};
use super::{RequestBody, Urls, blocking, parts, refusal};
use crate::authorization::derived::{NO_SECRET, has_secret, s3_secret};
use crate::authorization::requirement::token_scope;
use crate::authorization::rights::personal_rights;
use crate::authorization::{Authorizer, Caller, Person};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::path::{ListPrefix, display, joined};
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_node_shared::people::{self, rules};
use quorumfs_node_shared::token_text::{TokenText, parse_token_id};

const NAME_BYTES_MAX: usize = 100;
/// The maximum validity period of a token: a century.
pub(super) const DAYS_MAX: u32 = 36_525;

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::GetOwnS3Credentials::ROUTE, s3_keys_of_caller)
        .serve(endpoints::GetS3Credentials::ROUTE, s3_keys_of_token)
        .serve(endpoints::ListTokens::ROUTE, list)
        .serve(endpoints::CreateToken::ROUTE, create)
        .serve(endpoints::RevokeToken::ROUTE, revoke)
        .serve(endpoints::GrantDirectory::ROUTE, grant)
        .serve(endpoints::SetContactKey::ROUTE, set_contact_key)
        .serve(endpoints::ListUnusedScopes::ROUTE, unused_scopes)
}

/// Serves `ListTokens`.
async fn list(
    State(node): State<Arc<Node>>,
    person: Option<Extension<Person>>,
) -> Result<Json<Vec<TokenView>>, ApiError> {
    let context = &parts(&node)?.context;
    // Commands find a token's ID in this list. Without a majority, an outdated one is better than none.
    let _ = context.catch_up().await;
    let view = context.view();
    let mut links = listed_links(&node, view.clone()).await?;
    let listed = blocking(move || {
        let people = view.people();
        let mut all = all_tokens(&view)?;
        match &person {
            None => all.extend(passwords(&view)?),
            Some(person) => {
                all.retain(|token| person.has_password && token.user.as_ref() == Some(&person.name));
                links.retain(|((issuer, _), _)| person.manages(&people, *issuer));
            }
        }
        all.extend(links.iter().map(|link| link_view(&people, link)));
        // The creators are the administrators' business.
        for token in all.iter_mut().filter(|_| person.is_some()) {
            token.created_by.clear();
        }
        Ok(all)
    });
    listed.await?.map(Json).map_err(refusal)
}

/// Serves `ListUnusedScopes`.
async fn unused_scopes(State(node): State<Arc<Node>>) -> Result<Json<Vec<String>>, ApiError> {
    let view = confirmed_view(parts(&node)?).await?;
    blocking(move || {
        let mut paths = Vec::new();
        for root in view.unused_scopes() {
            let path = view.directory_path(root, &[]).map_err(unreadable)?;
            paths.extend(path.map(|path| display(&joined(&path))));
        }
        paths.sort();
        Ok(Json(paths))
    })
    .await?
}

/// Serves `CreateToken`.
async fn create(
    State(node): State<Arc<Node>>,
    Extension(urls): Extension<Urls>,
    Extension(gateway): Extension<Gateway>,
    person: Option<Extension<Person>>,
    creator: Creator,
    headers: HeaderMap,
    body: RequestBody,
) -> Result<Noted<(StatusCode, Json<NewToken>)>, ApiError> {
    let mut request: TokenRequest = json_body(body, r#"{"name": "backup", "scope": "read"}"#)?;
    request.directory = typed(request.directory);
    if let Some(Extension(Person {
        name, has_password, ..
    })) = &person
    {
        if !has_password || request.mount || request.user.get_or_insert_with(|| name.clone()) != name {
            return Err(ErrorCode::NotPermitted
                .because("a user can create only API tokens of their own, and only with the password")
                .hint("log in with your password, or ask an administrator"));
        }
        // A name can stand for a machine or state a role, which a user's choice must not.
        request.name = format!("{name}: {}", request.name);
    }
    let text = TokenText::random();
    // A browser does not send the fragment, so no proxy can log it.
    let login_url = format!("{}/browse/#token={text}", urls.for_links(&headers));
    let mut created = create_token(&node, &gateway, urls, text, request, &creator, None).await?;
    created.login_url = (!created.view.mount && !created.view.limited).then_some(login_url);
    if person.is_none() {
        created.view.created_by = creators(&creator.0);
    }
    let note = ActNote::named(format!("{} {}", created.view.id, created.view.name));
    Ok(Noted(note, (StatusCode::CREATED, Json(created))))
}

/// Validates `request`, and creates an API token or a mount token with the ID and secret in `text`. Once the
/// leader has stored it, the request must succeed, because only its response has the secret.
pub(super) async fn create_token(
    node: &Node,
    gateway: &Gateway,
    urls: Urls,
    text: TokenText,
    mut request: TokenRequest,
    creator: &Creator,
    invitation: Option<TokenId>,
) -> Result<NewToken, ApiError> {
    let parts = parts(node)?;
    let id = text.id;
    let mut people = Arc::default();
    let mut access = None;
    let mut holder = None;
    if let Some(name) = request.user.clone() {
        let view = confirmed_view(parts).await?;
        people = view.people();
        access = view
            .personal_access(rules::user(&people, &name)?.account)
            .map_err(unreadable)?;
        let access = access
            .as_ref()
            .ok_or_else(|| unreadable("a user has no account"))?;
        holder = Some(fit_to_user(&people, access, &name, &mut request)?);
    }
    let credential = Credential {
        user: holder,
        provenance: creator.0.clone(),
        invitation,
        ..requested(&request, text.digest())?
    };
    let mut created = NewToken {
        token: text.to_string(),
        login_url: None,
        warning: None,
        s3: None,
        view: token_view(&people, id, &credential),
    };
    if let Some(access) = access
        .as_ref()
        .filter(|_| !request.mount && !credential.directory.is_empty())
    {
        (gateway.provide_directory_as(personal_rights(access, &[]), &credential.directory)).await?;
    }
    if !request.mount
        && request.user.is_none()
        && !credential.directory.is_empty()
        && gateway
            .provide_directory(&credential.directory, credential.owner)
            .await?
    {
        created.warning = Some(format!(
            "created the directory /{}, which is closed to other users; note that paths begin at the root of the \
             filesystem and do not include a mount point",
            display(&joined(&credential.directory))
        ));
    }
    if request.s3 {
        let (key, _) = key_and_view(parts).await?;
        created.s3 = Some(credentials_of(&key, id, &credential, urls));
        if let Some(access) = &access
            && credential.directory.is_empty()
        {
            created.warning = alias_advice(access);
        }
    }
    created.view.ready = token_store::store_if(node, id, &credential, request.hold).await?;
    if request.mount {
        created.token = mount_string(parts, created.token);
        created.warning = mount_warnings(node, parts, id, credential.scope).await;
    }
    Ok(created)
}

/// Names the aliases of those buckets of a user that need one.
fn alias_advice(access: &PersonalAccess) -> Option<String> {
    let aliases: Vec<_> = access
        .folders
        .iter()
        .filter_map(|folder| alias_of(&folder.name))
        .collect();
    let advice = "where a client rejects the name of a bucket as too short, use";
    (!aliases.is_empty()).then(|| format!("{advice} {}", aliases.join(" or ")))
}

/// Gives `request` the owner and the directory of a token of the user `name`. Returns that user, with what
/// the token is for. A mount of a folder that the user may only read gets the scope `read`.
fn fit_to_user(
    people: &People,
    access: &PersonalAccess,
    name: &str,
    request: &mut TokenRequest,
) -> Result<Holder, ApiError> {
    let user = rules::user(people, name)?;
    if request.owner.is_some() || request.scope == Scope::Admin {
        return Err(
            ErrorCode::InvalidScope.because("a user's token can have neither an owner nor the scope admin")
        );
    }
    let path = match request.directory.as_deref() {
        None if request.mount => {
            let home = access.folders.iter().find(|folder| folder.kind.gid().is_none());
            home.ok_or_else(|| no_directory(&user.home.directory.path))?
                .path
                .clone()
        }
        path => directory(path.unwrap_or_default())?,
    };
    let around = access
        .folders
        .iter()
        .filter(|folder| path.starts_with(&folder.path));
    let mut owner = user.owner;
    let holding = match around.max_by_key(|folder| folder.path.len()) {
        Some(folder) if request.mount => {
            if folder.is_read_only {
                request.scope = Scope::Read;
            }
            let gid = folder.kind.gid();
            // The mount shows this group as that of its local user, who thereby is a member.
            owner.gid = gid.unwrap_or(owner.gid);
            Holding::Mount(gid.and_then(|gid| people.group_with(gid)).map(String::from))
        }
        None if request.mount || !path.is_empty() => {
            let message = format!(
                "/{} is not in the home or a team folder of {name}",
                display(&joined(&path))
            );
            return Err(ErrorCode::InvalidPath
                .because(message)
                .hint("name a directory in one of them, or none"));
        }
        _ => Holding::Api,
    };
    request.owner = Some(owner.to_string());
    request.directory = Some(display(&joined(&path)));
    Ok(Holder {
        account: user.account,
        holding,
    })
}

/// Validates `request`, and returns its credential without the user and the provenance.
fn requested(request: &TokenRequest, secret: Sha256) -> Result<Credential, ApiError> {
    if request.name.is_empty() || request.name.len() > NAME_BYTES_MAX {
        let message = format!(
            "name has {} bytes; it must have 1 to {NAME_BYTES_MAX}",
            request.name.len()
        );
        return Err(ErrorCode::InvalidName.because(message));
    }
    if request.days.is_some_and(|days| !(1..=DAYS_MAX).contains(&days)) {
        let message = format!("days must be 1 to {DAYS_MAX}");
        return Err(ErrorCode::DaysOutOfBounds.because(message));
    }
    let scope = token_scope(request.scope);
    let path = request.directory.as_deref().unwrap_or_default();
    let directory = directory(path)?;
    if request.mount && request.s3 {
        return Err(ErrorCode::InvalidParameter
            .because("a mount token has no S3 keys")
            .hint("create two tokens"));
    }
    let owner = request.owner.as_deref().map(str::parse::<Owner>).transpose();
    let owner = owner.map_err(|reason| ErrorCode::InvalidOwner.because(reason))?;
    let reach = match scope {
        TokenScope::Admin if request.mount => {
            return Err(ErrorCode::InvalidScope
                .because("a mount token cannot have the scope admin")
                .hint("use read or write"));
        }
        _ if request.mount => TokenReach::Mount {
            root: InodeNumber::ROOT,
        },
        TokenScope::Read | TokenScope::Write if path.is_empty() && owner.is_none() => {
            TokenReach::OwnDirectories
        }
        _ => TokenReach::Directory,
    };
    let now = Timestamp::from(SystemTime::now());
    Ok(Credential {
        role: requested_role(request)?,
        directory,
        reach,
        owner,
        created: now,
        expires: request
            .days
            .map(|days| now.plus(Duration::from_secs(u64::from(days) * 86_400))),
        ..Credential::new(secret, request.name.clone(), scope)
    })
}

fn requested_role(request: &TokenRequest) -> Result<TokenRole, ApiError> {
    if request.hold.is_some() && request.role.as_ref().and_then(TokenRole::held_volume).is_none() {
        return Err(ErrorCode::InvalidParameter
            .because("`hold` needs the role of a volume, with the purpose `attachment`"));
    }
    // Programs of 0.6.0 state the role only in the name.
    let Some(role) = &request.role else {
        return Ok(TokenRole::of_name(&request.name));
    };
    let fits = match role {
        TokenRole::General => true,
        _ if request.user.is_some() => false,
        TokenRole::Worker { .. } | TokenRole::WorkerInvitation { .. } => !request.mount,
        TokenRole::Volume { .. } | TokenRole::Restore => request.mount,
        TokenRole::ShareLinks => false,
    };
    if !fits {
        return Err(ErrorCode::InvalidParameter
            .because("this token cannot have that role")
            .hint("a volume and a restore need a mount token, and a worker an API token; none belongs to a user"));
    }
    if role.token_name().is_some_and(|name| name.len() > NAME_BYTES_MAX) {
        return Err(ErrorCode::InvalidName.because("the machine or the subject of the role is too long"));
    }
    Ok(role.clone())
}

/// Removes the white space that a form or a paste has left around a path. A final slash keeps that of a name.
pub(super) fn typed(path: Option<String>) -> Option<String> {
    // A blank path must not become the root, which would give a token all files.
    path.map(|path| {
        if path.trim().is_empty() {
            path
        } else {
            path.trim().to_string()
        }
    })
}

/// Parses a path with or without slashes around it.
pub(super) fn directory(path: &str) -> Result<Vec<Name>, ApiError> {
    match path.trim_matches('/') {
        "" => Ok(Vec::new()),
        path => Ok(ListPrefix::from_bytes(format!("{path}/").as_bytes())?.directory),
    }
}

/// Serves `RevokeToken`.
async fn revoke(
    State(node): State<Arc<Node>>,
    person: Option<Extension<Person>>,
    Path(id): Path<String>,
) -> Result<Noted<StatusCode>, ApiError> {
    let id = TokenId(u64::from_str_radix(&id, 16).map_err(|_| no_token(&id))?);
    if let Some(person) = person {
        let view = confirmed_view(parts(&node)?).await?;
        let people = view.people();
        let is_own = match people.holder(id) {
            Some((.., Holding::Api | Holding::Mount(_))) => person.manages(&people, id),
            _ => person.manages(&people, issuer_of(view, id).await?),
        };
        if !is_own {
            return Err(no_token(&format!("{:016x}", id.0)));
        }
    }
    // Afterwards no listing tells whose ID this was.
    let token = parts(&node)?.context.view().credential(id).ok().flatten();
    let note = token.map_or(ActNote::AsInUrl, |token| {
        ActNote::named(format!("{:016x} {}", id.0, token.name))
    });
    remove(&node, id).await?;
    Ok(Noted(note, StatusCode::NO_CONTENT))
}

fn no_token(id: &str) -> ApiError {
    ErrorCode::NoSuchToken
        .because(format!("there is no token '{id}'"))
        .hint("`quorumfs token list` shows the token IDs")
}

/// Returns the token that has issued the share link `id`.
async fn issuer_of(view: View, id: TokenId) -> Result<TokenId, ApiError> {
    let links = blocking(move || view.links()).await?.map_err(refusal)?;
    let issuer = links
        .into_keys()
        .find_map(|(issuer, link)| (link == id).then_some(issuer));
    issuer.ok_or_else(|| no_token(&format!("{:016x}", id.0)))
}

/// Revokes the token, share link or password `id`.
pub(super) async fn remove(node: &Node, id: TokenId) -> Result<(), ApiError> {
    let parts = parts(node)?;
    let mut is_mount_token = parts.context.view().mount_token(id).is_some();
    if !is_mount_token && !is_known(parts, id)? {
        // A node that lags must not report that a working token does not exist.
        is_mount_token = confirmed_view(parts).await?.mount_token(id).is_some();
    }
    if let Some(job) = parts.context.view().backup_job(id) {
        let name = &job.settings.name;
        return Err(ErrorCode::TokenOfBackupJob
            .because(format!("this token belongs to the backup job '{name}'"))
            .hint(format!("`quorumfs backup remove {name}` revokes it")));
    }
    let people = parts.context.view().people();
    if let Some((name, _, Holding::Account)) = people.holder(id) {
        return people::update(&parts.context, &|draft| {
            rules::change_user(draft, name, |user| {
                user.password.signing_key = None;
                user.password.link = None;
            })
        })
        .await;
    }
    let request = if is_mount_token {
        AdminRequest::RevokeMountToken(id)
    } else if is_known(parts, id)? {
        return remove_api_token(node, id).await;
    } else {
        AdminRequest::Commit(LogBody::SetLink {
            issuer: issuer_of(parts.context.view(), id).await?,
            id,
            link: None,
        })
    };
    call_leader(node, request).await??;
    // It is revoked even if this fails; this node then only accepts it a few seconds longer.
    let _ = parts.context.catch_up().await;
    Ok(())
}

/// Serves `GrantDirectory`.
async fn grant(
    State(node): State<Arc<Node>>,
    Extension(gateway): Extension<Gateway>,
    Path((id, name)): Path<(String, String)>,
) -> Result<Noted<StatusCode>, ApiError> {
    let [name] = &directory(&name)?[..] else {
        return Err(ErrorCode::InvalidPath
            .because("only a directory at the top level can be granted")
            .hint("for any other, create a token with --directory"));
    };
    let view = confirmed_view(parts(&node)?).await?;
    let id = parse_token_id(&id)
        .filter(|id| matches!(view.token(*id), Ok(Some(token)) if token.reach == TokenReach::OwnDirectories));
    let overlap = view
        .overlapping_folder(std::slice::from_ref(name), "")
        .map_err(unreadable)?;
    drop(view);
    let id = id.ok_or_else(|| {
        ErrorCode::NoSuchToken
            .because("there is no token with this ID that reaches only its own directories")
            .hint("`quorumfs token list` shows them; other tokens keep the directory with which they were created")
    })?;
    if let Some(overlap) = overlap {
        let path = display(&joined(&overlap.path));
        return Err(ErrorCode::InvalidPath
            .because(format!(
                "the token would reach all files in /{path}, the folder of '{}'",
                overlap.owner
            ))
            .hint("if that is intended, create a token with --directory"));
    }
    gateway.grant_directory(id.0, name).await?;
    let note = ActNote::About {
        subject: format!("{:016x}", id.0),
        path: Some(vec![name.clone()]),
    };
    Ok(Noted(note, StatusCode::NO_CONTENT))
}

/// Serves `SetContactKey`.
async fn set_contact_key(
    State(node): State<Arc<Node>>,
    caller: Option<Extension<Caller>>,
    body: RequestBody,
) -> Result<StatusCode, ApiError> {
    let request: ContactKeyRequest = json_body(body, r#"{"contact_secret": "a random text"}"#)?;
    let Some(Extension(Caller::Token(id))) = caller else {
        return Err(ErrorCode::NoSuchToken.because("only a token that all nodes know can have a contact key"));
    };
    let key = Sha256::of(request.contact_secret.as_bytes());
    call_leader(&node, AdminRequest::Commit(LogBody::SetContactKey { id, key })).await??;
    Ok(StatusCode::NO_CONTENT)
}

fn is_known(parts: &Components, id: TokenId) -> Result<bool, ApiError> {
    parts.context.view().has_token(id).map_err(unreadable)
}

/// Removes an API token through the leader, and waits up to `APPLY_TIMEOUT` for this node to apply the
/// change. Succeeds even if that wait times out.
async fn remove_api_token(node: &Node, id: TokenId) -> Result<(), ApiError> {
    let parts = parts(node)?;
    call_leader(node, AdminRequest::SetToken(id, None)).await??;
    let is_applied = || !matches!(is_known(parts, id), Ok(true));
    parts.context.consensus.within(APPLY_TIMEOUT, is_applied).await;
    is_known(parts, id).map(drop)
}

fn unreadable(fault: impl std::fmt::Display) -> ApiError {
    ApiError::internal(format!("cannot read the tokens: {fault}"))
}

const SHARED_FILES: &str = "some files also have hard links outside the directory, so this token can read, replace and delete \
                            them, but not modify them; `find DIR -type f -links +1` lists the files to replace with copies";

/// Returns what the creator of the mount token `id` must know.
async fn mount_warnings(node: &Node, parts: &Components, id: TokenId, scope: TokenScope) -> Option<String> {
    let mut warnings: Vec<String> = mount_warning(node, parts).into_iter().collect();
    let view = parts.context.view();
    if scope != TokenScope::Read && matches!(blocking(move || view.finds_shared_file(id)).await, Ok(Ok(true)))
    {
        warnings.push(SHARED_FILES.into());
    }
    (!warnings.is_empty()).then(|| warnings.join("\n"))
}

/// Returns all that a machine needs to mount with the secret `token`.
fn mount_string(parts: &Components, token: String) -> String {
    let members = parts.context.consensus.members().into_iter();
    let mut addresses = Vec::from_iter(members.map(|member| member.addresses.grpc));
    // While a node is being replaced, two members have its address.
    addresses.dedup();
    let authority = parts
        .context
        .transport
        .certificates()
        .map(|certificates| certificates.authority_pem());
    MountString {
        addresses,
        authority,
        token,
    }
    .encode()
}

/// Returns how a client could avoid the limits of a mount token, if it could.
fn mount_warning(node: &Node, parts: &Components) -> Option<String> {
    let warning = if parts.context.transport.certificates().is_none() {
        "this cluster does not use TLS, so anybody who can reach it can mount all files without a token"
    } else if node.is_open_until_token() {
        "HTTP requests need no token yet, so anybody who can reach a node can access all files; to require one, create a \
         token without --mount"
    } else {
        return None;
    };
    Some(warning.to_string())
}

fn credentials_of(key: &ClusterKey, id: TokenId, token: &Credential, urls: Urls) -> S3Credentials {
    S3Credentials {
        access_key_id: format!("{:016x}", id.0),
        secret_access_key: s3_secret(key, id, &token.secret),
        endpoint: urls.s3,
        region: "us-east-1".into(),
    }
}

/// Serves `GetOwnS3Credentials`.
async fn s3_keys_of_caller(
    State(node): State<Arc<Node>>,
    Extension(authorizer): Extension<Arc<Authorizer>>,
    Extension(urls): Extension<Urls>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    s3_keys(&node, authorizer.key_holder(headers).await?, urls).await
}

/// Serves `GetS3Credentials`.
async fn s3_keys_of_token(
    State(node): State<Arc<Node>>,
    Extension(urls): Extension<Urls>,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    s3_keys(&node, parse_token_id(&id).ok_or_else(no_s3_keys)?, urls).await
}

async fn s3_keys(node: &Node, id: TokenId, urls: Urls) -> Result<Response, ApiError> {
    let (key, view) = key_and_view(parts(node)?).await?;
    let token = view.token(id).map_err(refusal)?;
    // Neither the common token of share links nor an account must become a way to log in.
    let token = token
        .filter(|token| token.secret != NO_SECRET && has_secret(token))
        .ok_or_else(no_s3_keys)?;
    let credentials = credentials_of(&key, id, &token, urls);
    Ok(([(CACHE_CONTROL, "no-store")], Json(credentials)).into_response())
}

fn no_s3_keys() -> ApiError {
    ErrorCode::NoSuchToken.because("there is no API token with this ID")
        .hint("`quorumfs token list` shows the token IDs; mount tokens and the token of share links have no S3 keys")
}
