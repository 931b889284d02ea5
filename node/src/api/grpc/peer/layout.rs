//! Decodes an administrator's change of the layout, which another node has validated and forwarded, and passes it to the rebalancer.

use std::time::Duration;

use quorumfs_node_cluster::membership::changes::ChangeError;
use quorumfs_node_leader::rebalance::{MemberChange, Rebalancer};
use quorumfs_wire::ChangeLayoutRequest;
use quorumfs_wire::change_layout_request::Change;

pub(super) async fn change(rebalancer: &Rebalancer, request: ChangeLayoutRequest) -> Result<(), ChangeError> {
    let refused = |reason: &str| ChangeError::Refused(reason.to_string());
    let slot = u16::try_from(request.slot).map_err(|_| refused("the slot is above 65535"))?;
    match request.change {
        Some(Change::Enable(_)) => rebalancer.enable().await,
        Some(Change::RebuildAfterS(seconds)) => {
            rebalancer
                .set_rebuild_after((seconds > 0).then_some(seconds))
                .await
        }
        Some(Change::MaintenanceS(seconds)) => {
            let duration = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
            rebalancer.set_maintenance(slot, duration).await
        }
        Some(Change::Member(member)) => {
            let change = MemberChange {
                zone: member.sets_zone.then_some(member.zone),
                fixed_weight_bytes: member.sets_weight.then_some(member.fixed_weight_bytes),
            };
            rebalancer.set_member(slot, change).await
        }
        None => Err(refused("the leader does not know this change: upgrade all nodes")),
    }
}
