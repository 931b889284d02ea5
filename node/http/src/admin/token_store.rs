//! Stores a new credential through the leader, and explains a rejection.
//!
//! Invariant: from `level::CREDENTIALS` on, one log entry creates a credential with all its facts, or
//! nothing.

use std::time::Duration;

use quorumfs_metadata::{Credential, TokenId, level};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::rest::list::no_directory;
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::rules::not_given;
use quorumfs_proto::FsError;
use quorumfs_proto::token_role::Hold;

use super::leader::{call_leader, confirmed_view};
use super::{parts, previous_release};

/// How long to wait for this node to apply a change that the leader has acknowledged.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits for the files of a new token to be counted. It is well below the timeouts of
/// common HTTP clients.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// Stores `credential`, and waits a while until this node accepts it. Returns false for a mount token that is
/// not ready by then. The leader fills in the root of a mount token.
pub(super) async fn store(node: &Node, id: TokenId, credential: &Credential) -> Result<bool, ApiError> {
    store_if(node, id, credential, None).await
}

/// Like [`store`], on the condition `hold`.
pub(super) async fn store_if(
    node: &Node,
    id: TokenId,
    credential: &Credential,
    hold: Option<Hold>,
) -> Result<bool, ApiError> {
    let parts = parts(node)?;
    let context = &parts.context;
    // A node that lags must not take the old way after the upgrade.
    let has_record = context.feature_level() >= level::CREDENTIALS
        || confirmed_view(parts).await?.feature_level() >= level::CREDENTIALS;
    let verdict = if has_record {
        let request = AdminRequest::CreateCredential(id, Box::new(credential.clone()), hold);
        call_leader(node, request).await?.map(drop)
    } else if hold.is_some() {
        return Err(ErrorCode::NotSupported.because("`hold` works once all nodes are upgraded"));
    } else {
        previous_release::create_credential(node, id, credential).await?
    };
    verdict.map_err(|error| explained(error, credential))?;
    if credential.is_for_mounts() {
        let is_ready = || context.view().is_mount_token_ready(id);
        return Ok(context.consensus.within(READY_TIMEOUT, is_ready).await);
    }
    let is_applied = || !matches!(context.view().has_token(id), Ok(false));
    context.consensus.within(APPLY_TIMEOUT, is_applied).await;
    Ok(true)
}

fn explained(error: FsError, credential: &Credential) -> ApiError {
    match error {
        FsError::NotFound | FsError::NotDirectory | FsError::Stale => no_directory(&credential.directory).hint(
            "create it first; paths begin at the root of the filesystem, and do not include a mount point",
        ),
        FsError::NoSpace if credential.is_for_mounts() => ErrorCode::TooManyTokens
            .because("the cluster has the maximum number of mount tokens or quotas")
            .hint("revoke a token, remove a quota, or run `quorumfs token forget`"),
        FsError::NoSpace => ErrorCode::TooManyTokens
            .because("the cluster has the maximum number of tokens")
            .hint("revoke one first"),
        FsError::WouldBlock => ErrorCode::HoldRefused
            .because("another worker holds the volume, or this one no longer does")
            .hint("`quorumfs token list` shows the tokens of volumes"),
        other if credential.user.is_some() => not_given(other),
        other => other.into(),
    }
}
