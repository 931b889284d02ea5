//! Creates and revokes mount tokens for `/tokens`, and builds the mount string.
//!
//! Invariant: once the leader has stored a token, the request succeeds, because only its response has the secret.

use std::time::Duration;

use super::leader::{administer_mounts, confirmed_view, require_support};
use crate::node::{Components, Node};
use bytes::Bytes;
use quorumfs_metadata::{MountToken, Token, TokenId, TokenScope};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::rest::list::no_directory;
use quorumfs_proto::scope::{Owner, Scope};
use quorumfs_proto::{FsError, InodeNumber, codec};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_wire::SetTokenRequest;
use quorumfs_wire::administer_mounts_request::Action;

use super::parts;

/// How long a request waits for the files of a new token to be counted. It is well below the timeouts of common HTTP clients.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the mount token with the attributes of `token`. The leader fills in its root.
pub(super) fn from_request(token: Token, owner: Option<&str>) -> Result<MountToken, ApiError> {
    if token.scope == TokenScope::Admin {
        return Err(
            ApiError::bad_request("invalid_scope", "a mount token cannot have the scope admin")
                .hint("use read or write"),
        );
    }
    let owner = owner.map(str::parse::<Owner>).transpose();
    Ok(MountToken {
        secret: token.secret,
        name: token.name,
        directory: token.directory,
        scope: Scope {
            root: InodeNumber::ROOT,
            is_read_only: token.scope == TokenScope::Read,
            owner: owner.map_err(|reason| ApiError::bad_request("invalid_owner", reason))?,
        },
        created: token.created,
        expires: token.expires,
    })
}

/// Stores `token`, and returns whether it works already.
pub(super) async fn create(node: &Node, id: TokenId, token: &MountToken) -> Result<bool, ApiError> {
    let parts = parts(node)?;
    require_support(&confirmed_view(parts).await?, "mount tokens")?;
    let request = SetTokenRequest {
        id: id.0,
        token: codec::encode(token),
    };
    administer_mounts(node, Action::SetToken(request)).await?.map_err(|error| match error {
        FsError::NotFound | FsError::NotDirectory | FsError::Stale => no_directory(&token.directory)
            .hint("create it first; paths begin at the root of the filesystem, and do not include a mount point"),
        FsError::NoSpace => ApiError::conflict("too_many_tokens", "the cluster has the maximum number of mount tokens")
            .hint("revoke one first"),
        other => other.into(),
    })?;
    let is_ready = || parts.context.view().is_mount_token_ready(id);
    Ok(parts.context.consensus.within(READY_TIMEOUT, is_ready).await)
}

pub(super) async fn revoke(node: &Node, id: TokenId) -> Result<(), ApiError> {
    let request = SetTokenRequest {
        id: id.0,
        token: Bytes::new(),
    };
    administer_mounts(node, Action::SetToken(request)).await??;
    // The token is revoked even if this fails; this node then only lists it a little longer.
    let _ = parts(node)?.context.catch_up().await;
    Ok(())
}

/// Returns all that a machine needs to mount with the secret `token`.
pub(super) fn mount_string(parts: &Components, token: String) -> String {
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
pub(super) fn warning(node: &Node, parts: &Components) -> Option<String> {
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
