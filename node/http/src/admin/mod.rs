//! The administration and monitoring endpoints.
//!
//! Each submodule has the routes of one topic. Its handlers decode requests, call the node's components and
//! encode the results. Errors have the same format as in the file API.

mod authority;
mod backups;
mod certificates;
mod disks;
mod healing;
mod health;
mod internal;
mod invitations;
mod layout;
mod leader;
mod machines;
mod membership;
mod metrics;
mod mounts;
mod openapi;
mod people;
mod previous_release;
mod provenance;
mod restores;
mod shared;
mod shares;
mod thefts;
mod token_store;
mod token_views;
mod tokens;
mod usage;
mod webhook;

use std::sync::Arc;

use axum::extract::Request;
use axum::http::header::{HeaderMap, ORIGIN};
use axum::middleware::map_request;

use super::parts;
use quorumfs_consensus::transport::ClusterSecret;
use quorumfs_metadata::{Failure, View};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::json_body::ReceivedBody as RequestBody;
use quorumfs_node_gateway::files::{Gateway, Rights};
use quorumfs_node_gateway::rest::list::no_directory;
use quorumfs_node_gateway::routes;
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_proto::{FileKind, InodeNumber, Name};

pub use self::shared::link_routes;

/// The default size limit of a request body, which easily fits a fully escaped path of 4,096 bytes. Routes
/// may override it.
const BODY_BYTES_MAX: usize = 64 << 10;

/// The URLs at which clients reach this node. The handlers expect them as a request extension.
#[derive(Clone, Debug)]
pub struct Urls {
    /// The HTTP service.
    pub http: String,
    /// The setting `public-url`.
    pub public: Option<String>,
    /// The S3 service, if it is enabled.
    pub s3: Option<String>,
}

impl Urls {
    /// Returns the beginning of the links for people that a request with these headers creates. Behind a
    /// proxy, the address in the browser works where the node's own does not.
    fn for_links<'a>(&'a self, headers: &'a HeaderMap) -> &'a str {
        let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
        let origin = origin.filter(|origin| origin.starts_with("http"));
        self.public.as_deref().or(origin).unwrap_or(&self.http)
    }
}

/// Returns the routes for `node`; `secret` authenticates the internal endpoints.
pub fn routes(node: Arc<Node>, secret: Option<ClusterSecret>) -> routes::Routes {
    Routes::default()
        .merge(authority::routes())
        .merge(backups::routes())
        .merge(certificates::routes())
        .merge(disks::routes())
        .merge(healing::routes())
        .merge(health::routes())
        .merge(invitations::routes())
        .merge(layout::routes())
        .merge(machines::routes())
        .merge(membership::routes())
        .merge(metrics::routes())
        .merge(mounts::routes())
        .merge(openapi::routes())
        .merge(people::routes())
        .merge(restores::routes())
        .merge(shares::routes())
        .merge(thefts::routes())
        .merge(tokens::routes())
        .merge(usage::routes())
        .merge(webhook::routes())
        .merge(internal::routes(secret))
        .with_body_limit(BODY_BYTES_MAX)
        .layer(map_request(on_behalf_of_sender))
        .with_state(node)
}

/// Makes the sender of `request` the author of what its handler changes through the [`Gateway`].
async fn on_behalf_of_sender(mut request: Request) -> Request {
    let extensions = request.extensions_mut();
    if let (Some(gateway), Some(rights)) = (extensions.get::<Gateway>(), extensions.get::<Rights>()) {
        let gateway = gateway.on_behalf_of(rights.author.clone());
        extensions.insert(gateway);
    }
    request
}

/// The handlers of a topic.
type Routes = routes::Routes<Arc<Node>>;

/// Returns a metadata view that includes all acknowledged changes.
async fn current_view(parts: &Components) -> Result<View, ApiError> {
    parts
        .context
        .catch_up()
        .await
        .map_err(|_| crate::no_leader(parts))?;
    Ok(parts.context.view())
}

/// Returns the current view, and the directory at `path` in it. Fails with 404 if it does not exist.
async fn existing_directory(parts: &Components, path: &[Name]) -> Result<(View, InodeNumber), ApiError> {
    let view = current_view(parts).await?;
    match view.resolve(InodeNumber::ROOT, path) {
        Ok(found) if found.kind == FileKind::Directory => Ok((view, found.inode)),
        Ok(_) | Err(Failure::Rejected(_)) => Err(no_directory(path)),
        Err(fault) => Err(refusal(fault)),
    }
}

fn refusal(failure: Failure) -> ApiError {
    match failure {
        Failure::Rejected(verdict) => verdict.into(),
        Failure::Fault(fault) => ApiError::unavailable(fault.to_string()),
    }
}

/// Runs blocking work. Fails with 500 if it panics.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    quorumfs_runtime::blocking(work)
        .await
        .map_err(|failed| ApiError::internal(failed.to_string()))
}
