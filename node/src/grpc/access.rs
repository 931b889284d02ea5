//! Decides whether a client may use the service for mounts, and whether a mount token confines it.
//!
//! Invariants:
//! - With TLS, a client without a certificate gets nothing unless it has a valid mount token.
//! - The token is checked again for each request, because a client that reads no responses never sees its
//!   stream end.
//! - A mount gives up after UNAUTHENTICATED, so a node that may merely be behind, or have a wrong clock,
//!   returns UNAVAILABLE.
//!
//! The metadata decides which inodes a token covers, and `chunks` decides about chunks.
//!
//! A token confines its client even with a certificate, or without TLS. A call on an inode outside the
//! token's directory fails with `Stale`. `unlinked` lists no such inode, and a recall has no names of a
//! directory that has been moved outside. An open stream ends at most about a second after its token has
//! stopped working.
//!
//! With TLS, `AdministerSnapshots`, `SetObject` and the condition `Completing` need the certificate of a node
//! or an administrator. No mount token permits the queries, operations and conditions of S3.

use std::sync::Arc;

use super::connections::{
    Connection, certificate_of_client, connection_of, is_revoked, machine_of, role_of_client,
};
use futures::{Stream, StreamExt as _, stream};
use quorumfs_metadata::machines::CredentialId;
use quorumfs_metadata::{MountToken, TokenId, View};
use quorumfs_node_shared::node::{Components, NodeHandle};
use quorumfs_node_shared::sightings::key_of;
use quorumfs_proto::InodeNumber;
use quorumfs_proto::journal::Principal;
use quorumfs_proto::lease::{OtherNames, Recall, RecallScope};
use quorumfs_runtime::tls::REVOKED;
use quorumfs_wire::calls::ReplyStream;
use quorumfs_wire::{MountGrant, Owner, mount_token};
use tonic::{Request, Status};

use quorumfs_node_shared::filesystem_id::filesystem_id;
use quorumfs_node_shared::identities::keeper::enforce_revocations;
use quorumfs_node_shared::roles::{Role, principal_of};
use quorumfs_node_shared::token_text::TokenText;

const REMEDY: &str = "get a new one with `quorumfs token create NAME --mount`";

/// A mount token whose secret the client has presented.
pub(super) struct Confinement {
    pub(super) id: TokenId,
    pub(super) token: MountToken,
    filesystem: String,
}

/// An admitted client, and the node that serves it.
pub(super) struct Caller {
    pub(super) node: NodeHandle,
    pub(super) role: Role,
    /// Its credential, as the journal names it.
    pub(super) principal: Principal,
    /// `None` if the client may use the entire filesystem.
    pub(super) confinement: Option<Confinement>,
}

/// Authenticates the client of `request`.
pub(super) fn admit<T>(
    node: NodeHandle,
    request: &Request<T>,
) -> impl Future<Output = Result<Arc<Caller>, Status>> + use<T> {
    let header = request.metadata().get(mount_token::HEADER).cloned();
    let role = role_of_client(request.extensions());
    let is_revoked = is_revoked(request.extensions());
    let connection = connection_of(request.extensions());
    let machine = machine_of(request);
    let certificate = certificate_of_client(request.extensions());
    let principal = certificate.as_ref().map_or(Principal::Nobody, principal_of);
    let certificate = certificate.filter(|_| machine.is_some());
    async move {
        let note = |held| {
            if let Some(machine) = machine.clone() {
                node.sightings().note(held, machine);
            }
        };
        // A client that also has a token holds both.
        if let Some(key) = certificate.as_deref().and_then(key_of) {
            note(key);
        }
        let Some(header) = header else {
            if is_revoked && let Some(connection) = connection {
                return Err(refuse_revoked(&node, &connection).await);
            }
            let role = role.ok_or_else(|| {
                Status::unauthenticated(
                    "this node requires a client certificate (tls-cert and tls-key) or a mount token (token-file)",
                )
            })?;
            if certificate.is_none() {
                note(CredentialId::Nothing);
            }
            return Ok(Arc::new(Caller {
                node,
                role,
                principal,
                confinement: None,
            }));
        };
        let text = header.to_str().ok().and_then(|text| text.parse().ok());
        let text =
            text.ok_or_else(|| Status::unauthenticated(format!("the mount token is malformed; {REMEDY}")))?;
        let parts = node
            .parts()
            .ok_or_else(|| Status::unavailable("this node is not ready to check mount tokens"))?;
        let confinement = Confinement::of(parts, &text).await?;
        note(CredentialId::Token(confinement.id));
        if let Some(connection) = connection {
            connection.note_token();
        }
        Ok(Arc::new(Caller {
            node,
            role: Role::Mount,
            principal: Principal::Token(confinement.id.0),
            confinement: Some(confinement),
        }))
    }
}

/// Returns the refusal of a revoked certificate. Only a leader that is up to date makes it final, because a
/// revocation can be undone.
async fn refuse_revoked(node: &NodeHandle, connection: &Connection) -> Status {
    if let Some(parts) = node.parts()
        && let Some(tls) = parts.context.transport.certificates()
        && parts.read_path.barrier().await.is_ok()
    {
        enforce_revocations(&parts.context, &tls);
        if connection.is_still_revoked() {
            return final_refusal(parts, REVOKED);
        }
    }
    Status::unavailable(format!("unless this node is behind, {REVOKED}"))
}

/// Returns a refusal that ends the mounts of this cluster, but not those of another one whose address this
/// node has taken.
fn final_refusal(parts: &Components, reason: &str) -> Status {
    mount_token::Refuser::attach(
        Status::unauthenticated(reason),
        filesystem_id(&parts.context.view()).as_deref().unwrap_or("none"),
        parts.context.consensus.members().len(),
    )
}

impl Confinement {
    async fn of(parts: &Components, text: &TokenText) -> Result<Confinement, Status> {
        let id = text.id;
        // Redeeming an invitation changes the secret of its token.
        let is_known = parts
            .context
            .view()
            .mount_token(id)
            .is_some_and(|token| text.has_digest(&token.secret));
        if !is_known && parts.read_path.barrier().await.is_err() {
            return Err(Status::unavailable(
                "this node does not know the mount token: either the token was revoked, or the node is behind",
            ));
        }
        let view = parts.context.view();
        let Some(token) = view
            .mount_token(id)
            .filter(|token| text.has_digest(&token.secret))
        else {
            let reason = format!(
                "the token was revoked, is not a mount token, or belongs to another cluster; {REMEDY}"
            );
            return Err(final_refusal(parts, &reason));
        };
        if !view.is_mount_token_ready(id) {
            return Err(Status::unavailable(
                "the mount token works once the cluster has counted the files of its directory",
            ));
        }
        let confinement = Confinement {
            id,
            token: token.clone(),
            filesystem: filesystem_id(&view).unwrap_or_default(),
        };
        confinement.check(parts)?;
        Ok(confinement)
    }

    /// Returns the current state, unless the token has been revoked or has expired.
    pub(super) fn check(&self, parts: &Components) -> Result<View, Status> {
        let view = parts.context.view();
        let ended = |how: &str| format!("the mount token \"{}\" {how}; {REMEDY}", self.token.name);
        // This node has known the token, so it cannot be behind.
        if view.mount_token(self.id).is_none() {
            return Err(Status::unauthenticated(ended("was revoked")));
        }
        if self.token.expires.is_some() && self.token.has_expired(parts.context.stamps.now()) {
            let is_certain =
                parts.context.consensus.is_leader() && parts.context.stamps.time_for_clients().is_some();
            let message = ended("has expired");
            return Err(if is_certain {
                Status::unauthenticated(message)
            } else {
                Status::unavailable(message)
            });
        }
        Ok(view)
    }

    /// Describes the token's rights to its holder.
    pub(super) fn grant(&self) -> MountGrant {
        let MountToken {
            scope,
            directory,
            name,
            expires,
            ..
        } = &self.token;
        let names = directory
            .iter()
            .map(|name| String::from_utf8_lossy(name.as_bytes()));
        MountGrant {
            filesystem: self.filesystem.clone(),
            root: scope.root.0,
            read_only: scope.is_read_only,
            owner: scope.owner.map(|owner| Owner {
                uid: owner.uid,
                gid: owner.gid,
            }),
            directory: Vec::from_iter(names).join("/"),
            name: name.clone(),
            expires_unix_s: expires.map(|expires| expires.seconds),
        }
    }

    /// Whether `inode` is known to be in the token's directory.
    pub(super) fn covers(&self, view: &View, inode: InodeNumber) -> bool {
        view.is_in_scope(self.id, inode).unwrap_or(false)
    }

    /// Removes from `recall` the names in directories that have left the token's directory, since a lease
    /// survives such a move.
    pub(super) fn hide_names(&self, parts: &Components, recall: &mut Recall) {
        let RecallScope::Inodes(inodes) = &mut recall.scope else {
            return;
        };
        let view = parts.context.view();
        for recalled in inodes.iter_mut().filter(|recalled| !recalled.names.is_empty()) {
            if !self.covers(&view, recalled.inode) {
                recalled.names.clear();
                recalled.other_names = OtherNames::Gone;
            }
        }
    }
}

/// Ends `responses` with the reason once the client's token, if it has one, is no longer valid.
pub(super) fn while_valid<A: Send + 'static>(
    caller: Arc<Caller>,
    responses: impl Stream<Item = Result<A, Status>> + Send + 'static,
) -> ReplyStream<A> {
    let responses: ReplyStream<A> = Box::pin(responses);
    if caller.confinement.is_none() {
        return responses;
    }
    let ended = Box::pin(async move {
        loop {
            caller.node.stream_checks.notified().await;
            if let (Some(confinement), Some(parts)) = (&caller.confinement, caller.node.parts())
                && let Err(status) = confinement.check(parts)
            {
                return status;
            }
        }
    });
    let mut responses = responses.take_until(ended);
    Box::pin(stream::poll_fn(move |context| {
        let next = responses.poll_next_unpin(context);
        next.map(|next| next.or_else(|| responses.take_result().map(Err)))
    }))
}
