//! Reads and replaces the identities from any member.
//!
//! Invariant: a change is decided on a state that includes all acknowledged ones, and is committed only if no other came between.

use std::collections::BTreeSet;
use std::time::Duration;

use quorumfs_consensus::transport::Purpose;
use quorumfs_metadata::View;
use quorumfs_metadata::identities::Identities;
use quorumfs_node_cluster::replication::Context;
use quorumfs_proto::{NodeId, codec, level};
use quorumfs_runtime::Retry;
use quorumfs_wire::AdministerMountsRequest;
use quorumfs_wire::administer_mounts_request::Action;

use super::rules::{self, IdentityError};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Long enough for an election, and for a new cluster to raise its feature level.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the identities in `view`, without what a disaster recovery or the revocation of a token has voided.
pub(crate) fn read(context: &Context, view: &View) -> Identities {
    let mut identities = Identities::clone(&view.identities());
    let cluster = context.consensus.cluster();
    if identities.cluster.replace(cluster) != Some(cluster) {
        rules::after_recovery(&mut identities, &context.placement.quorum().awaited());
    }
    identities
        .invitations
        .retain(|id, invitation| invitation.node.is_some() || view.mount_token(*id).is_some());
    identities
}

/// Returns the nodes that a rotation waits for. Those that have not returned since a recovery need the old CA to rejoin, and may have
/// the only replica of some data.
pub(crate) fn participants(context: &Context) -> BTreeSet<NodeId> {
    let awaited = context.placement.quorum().awaited().into_iter();
    awaited
        .map(|slot| NodeId { slot, incarnation: 0 })
        .chain(context.member_ids())
        .collect()
}

/// Commits `change`, and returns the new state. `change` must be idempotent, because it is repeated if a response is lost.
pub(crate) async fn update(
    context: &Context,
    change: &(dyn Fn(&mut Identities) -> Result<(), IdentityError> + Sync),
) -> Result<Identities, IdentityError> {
    let retry = Retry::every(RETRY_INTERVAL).within(TIMEOUT);
    loop {
        let error = match context.catch_up().await {
            Err(reason) => IdentityError::Unavailable(reason),
            Ok(()) if context.feature_level() < level::IDENTITIES => IdentityError::Unsupported,
            Ok(()) => {
                let (before, mut next) = {
                    let view = context.view();
                    (view.identities(), read(context, &view))
                };
                change(&mut next)?;
                if next == *before {
                    return Ok(next);
                }
                next.epoch += 1;
                match propose(context, &next).await {
                    Ok(()) => {
                        context
                            .consensus
                            .within(TIMEOUT, || context.view().identities().epoch >= next.epoch)
                            .await;
                        return Ok(next);
                    }
                    Err(error) => IdentityError::Unavailable(format!("{error:#}")),
                }
            }
        };
        if !retry.again().await {
            return Err(error);
        }
    }
}

async fn propose(context: &Context, next: &Identities) -> anyhow::Result<()> {
    let leader = context
        .consensus
        .leader()
        .ok_or_else(|| anyhow::anyhow!("no leader is known"))?;
    let request = AdministerMountsRequest {
        action: Some(Action::ChangeIdentities(codec::encode(next))),
    };
    let mut peer = context.transport.member(&leader, Purpose::Control)?;
    let response = tokio::select! {
        response = peer.administer_mounts(request) => response.map_err(|status| anyhow::anyhow!("{}", status.message()))?.into_inner(),
        () = context.consensus.leader_replaced(Some(leader)) => anyhow::bail!("leadership is changing"),
    };
    anyhow::ensure!(!response.not_leader, "leadership is changing");
    anyhow::ensure!(
        response.rejection.is_empty(),
        "other changes of the identities keep coming first"
    );
    Ok(())
}
