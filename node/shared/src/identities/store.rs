//! Reads and replaces the identities from any member.
//!
//! Invariant: a change is decided on a state that includes all acknowledged ones, and is committed only if no
//! other came between.

use std::collections::BTreeSet;
use std::time::Duration;

use quorumfs_metadata::identities::{Credentials, Identities, Stage};
use quorumfs_metadata::{LogBody, TokenId, View};
use quorumfs_node_cluster::administration::{AdminError, AdminRequest, ask_leader};
use quorumfs_node_cluster::replication::Context;
use quorumfs_proto::NodeId;
use quorumfs_runtime::Retry;

use super::rules::{self, IdentityError};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Long enough for an election, and for a new cluster to raise its feature level.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the identities in `view`, without what a disaster recovery or the revocation of a token has
/// voided.
pub fn read(context: &Context, view: &View) -> Identities {
    let mut identities = Identities::clone(&view.identities());
    let cluster = context.consensus.cluster();
    if identities.cluster.replace(cluster) != Some(cluster) {
        rules::after_recovery(&mut identities, &context.placement.quorum().awaited());
    }
    let has_token =
        |id| view.mount_token(id).is_some() || !view.invited_tokens(id).is_ok_and(|tokens| tokens.is_empty());
    identities
        .invitations
        .retain(|id, invitation| invitation.node.is_some() || has_token(*id));
    identities
}

/// Returns the nodes that a rotation waits for. Those that have not returned since a recovery need the old CA
/// to rejoin, and may have the only replica of some data. A node whose key is revoked is left out, and so is
/// a silent one from a cancellation: it would only keep a CA that has signed no node, until the next
/// rotation.
pub fn participants(context: &Context, identities: &Identities) -> BTreeSet<NodeId> {
    let is_shut_out = |node: &NodeId| rules::is_shut_out(identities, *node);
    let mut members = context.member_ids();
    members.retain(|member| !is_shut_out(member));
    if identities.stage() == Some(Stage::Withdraw) {
        members.retain(|member| context.placement.view.silence_of(*member).is_none());
        return members;
    }
    let mut awaited = context.placement.quorum().awaited();
    awaited.retain(|slot| {
        !identities
            .nodes
            .keys()
            .any(|node| node.slot == *slot && is_shut_out(node))
    });
    members.extend(awaited.into_iter().map(|slot| NodeId { slot, incarnation: 0 }));
    members
}

/// A change of the identities and the credentials.
pub type Change<'a> = dyn Fn(&mut Identities, &mut Credentials) -> Result<(), IdentityError> + Sync + 'a;

/// Commits `change`, and returns the new identities. `change` must be idempotent, because it is repeated if a
/// response is lost.
#[quorumfs_macros::compiled_once]
pub async fn update(context: &Context, change: &Change<'_>) -> Result<Identities, IdentityError> {
    let retry = Retry::every(RETRY_INTERVAL).within(TIMEOUT);
    loop {
        let error = match context.catch_up().await {
            Err(reason) => IdentityError::Unavailable(reason),
            Ok(()) => {
                let (next, credentials) = match decide(context, change)? {
                    Decision::Unchanged(identities) => return Ok(identities),
                    Decision::Changed(next, credentials) => (next, credentials),
                };
                match propose(context, &next, credentials.as_ref()).await {
                    Ok(()) => {
                        context
                            .consensus
                            .within(TIMEOUT, || context.view().identities().epoch >= next.epoch)
                            .await;
                        return Ok(next);
                    }
                    Err(reason) => IdentityError::Unavailable(reason),
                }
            }
        };
        if !retry.again().await {
            return Err(error);
        }
    }
}

/// Revokes an API token.
pub(super) async fn revoke_token(context: &Context, id: TokenId) -> Result<(), AdminError> {
    ask_leader(context, AdminRequest::SetToken(id, None), TIMEOUT)
        .await
        .map(drop)
}

/// Like [`update`], but sends no message if `change` has no effect on this node's own state.
pub(super) async fn update_if_due(context: &Context, change: &Change<'_>) -> Result<(), IdentityError> {
    if matches!(decide(context, change)?, Decision::Changed(..)) {
        update(context, change).await?;
    }
    Ok(())
}

enum Decision {
    Unchanged(Identities),
    /// The next identities, and the credentials if they differ.
    Changed(Identities, Option<Credentials>),
}

fn decide(context: &Context, change: &Change<'_>) -> Result<Decision, IdentityError> {
    let view = context.view();
    let mut next = read(context, &view);
    let mut credentials = Credentials::clone(&view.credentials());
    change(&mut next, &mut credentials)?;
    let is_recorded = credentials != *view.credentials();
    if next == *view.identities() && !is_recorded {
        return Ok(Decision::Unchanged(next));
    }
    next.epoch += 1;
    Ok(Decision::Changed(next, is_recorded.then_some(credentials)))
}

/// Has the leader commit `next`, together with `credentials` if they have changed too. Fails if another
/// change came first.
async fn propose(
    context: &Context,
    next: &Identities,
    credentials: Option<&Credentials>,
) -> Result<(), String> {
    let request = match credentials {
        None => AdminRequest::Commit(LogBody::ChangeIdentities(Box::new(next.clone()))),
        Some(credentials) => AdminRequest::Commit(LogBody::ChangeCredentials {
            identities: Box::new(next.clone()),
            credentials: Box::new(credentials.clone()),
        }),
    };
    match ask_leader(context, request, TIMEOUT).await {
        Ok(_) => Ok(()),
        Err(AdminError::Rejected(_)) => Err("other changes of the identities keep coming first".to_string()),
        Err(error) => Err(error.to_string()),
    }
}
