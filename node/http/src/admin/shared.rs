//! `/shared`: serves share links to anybody who has one, and its password.
//!
//! A program sends the password as that of `Authorization: Basic`. The response has a cookie that stands for
//! it, because a browser cannot add a header to a download.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use axum::Json;
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, SET_COOKIE, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use quorumfs_api::access::SharedPage;
use quorumfs_api::endpoints;
use quorumfs_metadata::{LinkState, LinkTarget, LogBody, TokenId};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::connections::is_navigation;
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::authorship::origin_of;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::path::decode_names;
use quorumfs_node_gateway::rest::share::{
    Inbox, Part, Share, ShareKind, Shared, invalid_link, link_is_full, link_is_gone, part_in,
};
use quorumfs_node_gateway::routes::Routes;
use quorumfs_node_shared::node::Node;
use quorumfs_proto::{FsError, Name, Timestamp};
use subtle::ConstantTimeEq as _;

use super::leader::call_leader;
use super::{blocking, parts, refusal};
use crate::authorization::Authorizer;
use crate::authorization::derived::{ValidLink, reaches};
use crate::authorization::passwords::Client;
use crate::authorization::presented::{Basic, cookies};
use crate::pages;

pub(super) const PREFIX: &str = "/shared/";
const COOKIE_NAME: &str = "quorumfs_link";
/// The least that an upload counts, so that a link cannot create any number of empty files.
const UPLOAD_BYTES_MIN: u64 = 4096;

/// How long a visitor waits for an editor that has renamed the file. After a plain rename, that wait is in
/// vain, so it is shorter than what the editor may take.
const SAVE_TIME: Duration = Duration::from_secs(1);
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of attempts to serve a name that is being changed.
const ATTEMPTS_MAX: usize = 20;

/// The number of upload links whose uploads in progress are added up.
const UPLOAD_LINKS_MAX: usize = 4096;

/// The dependencies of the handlers.
pub(super) struct Links {
    node: Arc<Node>,
    authorizer: Arc<Authorizer>,
    gateway: Gateway,
    /// By upload link, the bytes that are being received.
    in_flight: quick_cache::sync::Cache<u64, Arc<AtomicU64>>,
}

/// Returns the route that serves links. It is separate, because the layers of the other routes rewrite JSON
/// responses.
pub fn link_routes(node: Arc<Node>, authorizer: Arc<Authorizer>, gateway: Gateway) -> Routes {
    Routes::default()
        .serve(endpoints::DownloadShared::ROUTE, download)
        .serve(endpoints::UploadShared::ROUTE, upload)
        .with_state(Arc::new(Links {
            node,
            authorizer,
            gateway,
            in_flight: quick_cache::sync::Cache::new(UPLOAD_LINKS_MAX),
        }))
}

/// Splits the path of a request into the link's grant and the rest.
fn split(head: &Parts) -> (&str, &str) {
    let link = head.uri.path().strip_prefix(PREFIX).unwrap_or_default();
    link.split_once('/').unwrap_or((link, ""))
}

impl Links {
    async fn admit(&self, head: &Parts) -> Result<(Share, ValidLink), ApiError> {
        let parsed = head.uri.path().strip_prefix(PREFIX).and_then(Share::parse);
        let (share, signature) = parsed.ok_or_else(invalid_link)?;
        let mut valid = self.authorizer.admit_link(&share, &signature).await?;
        valid.rights.author.origin = origin_of(&head.headers, &head.extensions);
        Ok((share, valid))
    }

    /// Fails with 401 unless the request has the link's password, if there is one. Returns the cookie to set.
    async fn unlock(&self, head: &Parts, valid: &ValidLink) -> Result<Option<String>, ApiError> {
        if is_unlocked(head, valid) {
            return Ok(None);
        }
        let (client, hash) = (
            Client::of(&head.headers, &head.extensions),
            valid.link.password.as_deref(),
        );
        let message = match Basic::of(&head.headers) {
            Some(given)
                if self
                    .authorizer
                    .passwords
                    .verify(client, "", hash, &given.password)
                    .await? =>
            {
                let secure = if self.authorizer.is_encrypted {
                    "; Secure"
                } else {
                    ""
                };
                let (value, (grant, _)) = (&valid.unlocked, split(head));
                return Ok(Some(format!(
                    "{COOKIE_NAME}={value}; Path={PREFIX}{grant}; HttpOnly; SameSite=Lax{secure}"
                )));
            }
            Some(_) => "the password is wrong",
            None => "this link has a password",
        };
        // The page has a query, and a prompt of its own.
        let challenge = match head.uri.query() {
            Some(_) => "Bearer",
            None => r#"Basic realm="QuorumFS: any name, and the link's password", charset="UTF-8""#,
        };
        Err(ErrorCode::PasswordRefused
            .because(message)
            .hint("ask the link's sender for it; with curl, add `-u :PASSWORD`")
            .header(WWW_AUTHENTICATE, HeaderValue::from_static(challenge)))
    }

    async fn serve(&self, request: Request) -> Result<Response, ApiError> {
        let (head, _) = request.into_parts();
        let (share, valid) = self.admit(&head).await?;
        let part = part_in(head.uri.query())?;
        let is_download = share.kind == ShareKind::File && is_unlocked(&head, &valid);
        if is_navigation(&head.headers) && part.is_none() && !is_download {
            let headers = [
                ("referrer-policy", "same-origin"),
                ("x-robots-tag", "noindex"),
                ("vary", "accept"),
            ];
            return Ok((headers, pages::page().await).into_response());
        }
        let cookie = AppendHeaders(
            self.unlock(&head, &valid)
                .await?
                .map(|cookie| (SET_COOKIE, cookie)),
        );
        if let Some(id) = share.id {
            let (context, issuer) = (&parts(&self.node)?.context, TokenId(share.issuer));
            (self.node.sightings()).note_use(context, issuer, Some(TokenId(id)), valid.link.last_use);
        }
        if share.kind == ShareKind::Upload {
            if !matches!(part, Some((Part::Listing, _))) {
                return Err(ErrorCode::NotPermitted
                    .because("this link only accepts files")
                    .hint("open it in a browser, or run `curl -T FILE LINK`"));
            }
            self.inbox(&share, &valid).await?.ok_or_else(link_is_gone)?;
            let page = SharedPage {
                kind: "upload",
                upload_bytes_left: valid.link.upload_bytes_left,
                ..SharedPage::default()
            };
            return Ok((cookie, Json(page)).into_response());
        }
        let (part, below) = part.unwrap_or((Part::Download, Vec::new()));
        let response = self.deliver(&share, &valid, part, &below, &head).await?;
        Ok((cookie, response).into_response())
    }

    /// Serves `part` of what the link leads to now.
    ///
    /// This node may lag, and a mount may not have committed a change of the name yet. An attempt makes the
    /// mount do so, and its response counts only if the link turns out to work afterwards.
    async fn deliver(
        &self,
        share: &Share,
        valid: &ValidLink,
        part: Part,
        below: &[Name],
        head: &Parts,
    ) -> Result<Response, ApiError> {
        let mut target = self.target(share, valid).await?;
        for _ in 0..ATTEMPTS_MAX {
            let mut served = Err(link_is_gone());
            if target.state != LinkState::Ended {
                let present = Share {
                    path: target.path.clone(),
                    ..share.clone()
                };
                let shared = Shared {
                    inode: target.inode,
                    readers: valid.link.readers.clone(),
                };
                let rights = valid.rights.clone();
                served = (self.gateway)
                    .serve_share(present, shared, rights, part, below.to_vec(), head.clone())
                    .await;
            }
            if target.inode.is_none() || served.as_ref().is_err_and(|error| error.status.is_server_error()) {
                return served;
            }
            self.authorizer.catch_up().await?;
            let later = self.target(share, valid).await?;
            match later.state {
                LinkState::Working if later == target => return served,
                LinkState::Working if served.is_ok() && target.state == LinkState::Working => return served,
                LinkState::Working => {}
                LinkState::Vacant(since) if Timestamp::from(SystemTime::now()) < since.plus(SAVE_TIME) => {
                    tokio::time::sleep(SAVE_POLL_INTERVAL).await;
                }
                // The mount of the editor may still have the rest of the save.
                LinkState::Vacant(_) if later != target => {}
                LinkState::Vacant(_) | LinkState::Ended => return Err(link_is_gone()),
            }
            target = later;
        }
        if target.state == LinkState::Working {
            return Err(ApiError::unavailable("the shared file keeps changing").hint("try again later"));
        }
        Err(link_is_gone())
    }

    /// Returns the target of a link, as far as this node knows. Out of reach, it counts as ended.
    async fn target(&self, share: &Share, valid: &ValidLink) -> Result<LinkTarget, ApiError> {
        let mut target = LinkTarget::as_created(&valid.link, LinkState::Working);
        if let Some(id) = share.id {
            let (view, link) = (parts(&self.node)?.context.view(), valid.link.clone());
            let issuer = TokenId(share.issuer);
            let found = blocking(move || view.link_target(issuer, TokenId(id), &link));
            target = found.await?.map_err(refusal)?;
        }
        if !reaches(&valid.rights, &target.path) {
            target.state = LinkState::Ended;
        }
        Ok(target)
    }

    /// Returns the directory of an upload link, unless that has ended.
    async fn inbox(&self, share: &Share, valid: &ValidLink) -> Result<Option<LinkTarget>, ApiError> {
        self.authorizer.catch_up().await?;
        let target = self.target(share, valid).await?;
        Ok((target.state == LinkState::Working).then_some(target))
    }
}

fn is_unlocked(head: &Parts, valid: &ValidLink) -> bool {
    valid.link.password.is_none()
        || cookies(&head.headers, COOKIE_NAME)
            .any(|shown| shown.as_bytes().ct_eq(valid.unlocked.as_bytes()).into())
}

/// Serves `DownloadShared`.
async fn download(State(links): State<Arc<Links>>, request: Request) -> Response {
    let is_browser = is_navigation(request.headers());
    match links.serve(request).await {
        // The other hints are for those who have a token.
        Err(error) if is_browser && matches!(error.status.as_u16(), 403 | 404 | 410) => {
            error.hint("ask the sender for a new link").into_response()
        }
        result => result.into_response(),
    }
}

/// Serves `UploadShared`.
async fn upload(State(links): State<Arc<Links>>, request: Request) -> Result<StatusCode, ApiError> {
    let (head, body) = request.into_parts();
    let (share, valid) = links.admit(&head).await?;
    links.unlock(&head, &valid).await?;
    let (Some(bytes_left), Some(id)) = (valid.link.upload_bytes_left, share.id) else {
        let allowed = HeaderValue::from_static("GET, HEAD");
        return Err(ErrorCode::MethodNotAllowed
            .because("this link accepts no files")
            .header(ALLOW, allowed));
    };
    let [name] = &decode_names(split(&head).1)?[..] else {
        return Err(ErrorCode::InvalidPath.because("append one file name to the link, without a folder"));
    };
    let LinkTarget { path, inode, .. } = links.inbox(&share, &valid).await?.ok_or_else(invalid_link)?;
    let inbox = Inbox {
        path,
        inode,
        bytes_left,
        in_flight: links
            .in_flight
            .get_or_insert_with(&id, || Ok::<_, ApiError>(Arc::default()))?,
    };
    let request = Request::from_parts(head, body);
    let delivery = links
        .gateway
        .receive_shared(inbox, valid.rights, name, request)
        .await?;
    // This also ends an upload whose link has been revoked meanwhile.
    let bytes = delivery.bytes().max(bytes_left.clamp(1, UPLOAD_BYTES_MIN));
    let counted = AdminRequest::Commit(LogBody::NoteUse {
        token: TokenId(share.issuer),
        link: Some(TokenId(id)),
        bytes,
    });
    call_leader(&links.node, counted)
        .await?
        .map_err(|error| match error {
            FsError::FileTooLarge => link_is_full(),
            _ => invalid_link(),
        })?;
    delivery.store().await?;
    Ok(StatusCode::CREATED)
}
