//! Keeps a client informed of the members and the placement, so that it can find the next leader and the holders of a chunk.

use std::time::Duration;

use quorumfs_node_core::call_stream::Notice;
use quorumfs_node_core::node::{Components, NodeHandle};
use quorumfs_wire::ClusterView;
use tokio::sync::mpsc::WeakSender;

/// Polling interval for changes. A new member takes longer than this to become a voter.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// While this node leads, sends the view immediately and after each change. Returns when the `notices` stream ends.
pub(super) async fn publish(node: NodeHandle, allows_stand_ins: bool, notices: WeakSender<Notice>) {
    let mut sent = None;
    loop {
        {
            let Some(notices) = notices.upgrade() else {
                return;
            };
            let leading = node.parts().filter(|parts| parts.consensus.is_leader());
            if let Some(view) = leading.map(|parts| view_of(parts, allows_stand_ins))
                && sent.as_ref() != Some(&view)
                && notices.try_send(Notice::Cluster(view.clone())).is_ok()
            {
                sent = Some(view);
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn view_of(parts: &Components, allows_stand_ins: bool) -> ClusterView {
    let placement = parts.placement.snapshot();
    let voters = placement.newest().into_iter().flat_map(|layout| layout.nodes());
    // A stand-in is a holder that receives a chunk from the client in place of the leader. Stand-ins do not help if every node
    // holds every chunk: each link carries each byte once, whichever node heads the chain.
    let is_spread = placement.stable().is_some_and(|layout| !layout.is_everywhere());
    ClusterView {
        members: parts.consensus.members().into_iter().map(Into::into).collect(),
        voters: voters.map(|voter| (*voter).into()).collect(),
        replicas: parts.placement.replicas().into(),
        checks_allocations: true,
        uses_groups: false,
        allows_stand_ins: allows_stand_ins && is_spread && parts.space.is_plentiful(),
    }
}
