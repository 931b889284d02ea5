//! Creates a credential with the log entries of 0.6.0, while some node still runs that release.
//!
//! Only a rolling upgrade from 0.6.0 needs this module. Nothing else sends those entries.
//!
//! Invariant: it succeeds only once the token has its user and its provenance. Until then nobody learns the
//! secret, so a token that lacks them gives no access.

use quorumfs_metadata::{Credential, Failure, LogBody, Token, TokenId, TokenReach};
use quorumfs_node_cluster::administration::{AdminError, AdminRequest};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::{self, folders, rules};
use quorumfs_proto::FsError;

use super::leader::call_leader;
use super::{parts, provenance};

/// Has the effect of [`AdminRequest::CreateCredential`]. The inner error is the state machine's rejection.
pub(super) async fn create_credential(
    node: &Node,
    id: TokenId,
    credential: &Credential,
) -> Result<Result<(), FsError>, ApiError> {
    // The mount token of the backup job `restore` has the name of a role, but no program looks for it by
    // that.
    let is_of_job = parts(node)?.context.view().backup_job(id).is_some();
    if !is_of_job && !credential.is_role_in_name() {
        return Err(ErrorCode::MembershipRefused.because(AdminError::upgrade_incomplete().to_string()));
    }
    if let Err(error) = call_leader(node, creation(id, credential)).await? {
        return Ok(Err(error));
    }
    if let Some(holder) = &credential.user {
        let given = people::update(&parts(node)?.context, &|draft| {
            draft.give_token(id, holder).map_err(|failure| match failure {
                Failure::Rejected(error) => rules::not_given(error),
                Failure::Fault(fault) => folders::unreadable(fault),
            })
        })
        .await;
        if given.is_err() {
            // If this fails too, the token is listed, but nobody has its secret.
            let _ = call_leader(node, revocation(id, credential)).await;
        }
        given?;
    }
    if !credential.provenance.0.is_empty() {
        provenance::record(node, id, &credential.provenance).await?;
    }
    Ok(Ok(()))
}

fn creation(id: TokenId, credential: &Credential) -> AdminRequest {
    if let Some(token) = credential.mount_token() {
        return AdminRequest::CreateMountToken(id, token);
    }
    let token = Token::from(credential);
    match credential.owner {
        Some(owner) => AdminRequest::Commit(LogBody::SetTokenWithOwner { id, token, owner }),
        None if credential.reach == TokenReach::OwnDirectories => {
            AdminRequest::Commit(LogBody::SetLimitedToken { id, token })
        }
        None => AdminRequest::SetToken(id, Some(token)),
    }
}

fn revocation(id: TokenId, credential: &Credential) -> AdminRequest {
    if credential.is_for_mounts() {
        AdminRequest::RevokeMountToken(id)
    } else {
        AdminRequest::SetToken(id, None)
    }
}
