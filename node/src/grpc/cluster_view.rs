//! Keeps a client informed of the members and the placement, so that it can find the next leader and the
//! holders of a chunk.
//!
//! Invariants: groups are sent before a view that uses them, and only as far as the client lacks them. The
//! table's plan is not sent, because planned holders may not have a chunk yet, and the node that receives a
//! new chunk adds them itself.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorumfs_node_leader::call_stream::Notice;
use quorumfs_node_shared::node::{Components, NodeHandle};
use quorumfs_proto::layout::{Layout, LayoutTable, Slot};
use quorumfs_wire::{ClusterView, GroupUpdate};
use tokio::sync::mpsc::{Sender, WeakSender};

/// While this node leads, sends the view immediately and after each change. `digest` identifies the groups
/// that the client has. Returns when the `notices` stream ends.
pub(super) async fn publish(node: NodeHandle, allows_relays: bool, digest: u64, notices: WeakSender<Notice>) {
    let mut client = ClientState {
        digest,
        ..ClientState::default()
    };
    loop {
        {
            let Some(notices) = notices.upgrade() else {
                return;
            };
            if let Some(parts) = node.parts().filter(|parts| parts.context.consensus.is_leader()) {
                client.update(parts, allows_relays, &notices);
            }
        }
        node.stream_checks.notified().await;
    }
}

/// The information that one client has been sent.
#[derive(Default)]
struct ClientState {
    view: Option<ClusterView>,
    digest: u64,
    table: Option<Arc<LayoutTable>>,
    /// The slots that hold groups of `table`.
    holders: BTreeSet<Slot>,
}

impl ClientState {
    fn update(&mut self, parts: &Components, allows_relays: bool, notices: &Sender<Notice>) {
        let placement = parts.context.placement.snapshot();
        let table = if placement.is_everywhere() {
            None
        } else {
            placement.table()
        };
        if table.is_some_and(|table| !self.update_groups(table, notices)) {
            return;
        }
        let nodes = placement.newest().into_iter().flat_map(Layout::nodes);
        let holders = nodes.filter(|node| table.is_none() || self.holders.contains(&node.slot));
        // A relay is a holder that receives a chunk from the client in place of the leader. Relays do
        // not help if all chunks have the same holders and the leader is one of them: each link carries each
        // byte once, whichever node heads the chain. The exception is a node's own client, whose chunks would
        // travel to the leader and back.
        let allows_relays = allows_relays && parts.space.is_plentiful();
        let is_spread = placement.stable().is_some_and(Layout::is_spread);
        let leader_holds_nothing =
            table.is_some() && !self.holders.contains(&parts.context.consensus.id().slot);
        let view = ClusterView {
            members: parts
                .context
                .consensus
                .members()
                .into_iter()
                .map(Into::into)
                .collect(),
            voters: holders.map(|holder| (*holder).into()).collect(),
            replicas: placement.newest().map_or(0, Layout::copies) as u32,
            checks_allocations: true,
            serves_prefetches: true,
            uses_groups: table.is_some(),
            allows_relays: allows_relays && (is_spread || leader_holds_nothing),
            allows_own_relay: allows_relays,
            returns_digests: true,
        };
        if self.view.as_ref() != Some(&view) && notices.try_send(Notice::Cluster(view.clone())).is_ok() {
            self.view = Some(view);
        }
    }

    /// Sends the groups of `table` that the client lacks. Returns `false` if the stream has no space for them
    /// now.
    fn update_groups(&mut self, table: &Arc<LayoutTable>, notices: &Sender<Notice>) -> bool {
        if self.table.as_ref().is_some_and(|sent| sent.epoch == table.epoch) {
            return true;
        }
        let sent = self.table.as_ref().map(|sent| sent.groups.as_slice());
        let update = GroupUpdate::between(sent.unwrap_or_default(), &table.groups);
        let digest = update.digest;
        if digest != self.digest && notices.try_send(Notice::Groups(update)).is_err() {
            return false;
        }
        self.digest = digest;
        self.holders = table
            .groups
            .iter()
            .flat_map(|group| &group.slots)
            .copied()
            .collect();
        self.table = Some(Arc::clone(table));
        true
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::layout::{GROUP_COUNT, Group};

    use super::*;

    #[test]
    fn a_client_is_sent_only_the_groups_that_it_lacks() {
        let (notices, mut stream) = tokio::sync::mpsc::channel(1);
        let mut groups_sent = |client: &mut ClientState, epoch, moved: usize| {
            let mut groups = vec![Group::listed([1, 2]); GROUP_COUNT];
            groups[..moved].fill(Group::listed([1, 3]));
            let table = LayoutTable {
                epoch,
                groups,
                ..LayoutTable::default()
            };
            assert!(client.update_groups(&Arc::new(table), &notices));
            match stream.try_recv() {
                Ok(Notice::Groups(update)) => {
                    Some(update.changes.iter().flat_map(|change| &change.ids).count())
                }
                _ => None,
            }
        };
        let connect = |digest| ClientState {
            digest,
            ..ClientState::default()
        };
        let mut client = connect(0);
        assert_eq!(groups_sent(&mut client, 1, 0), Some(GROUP_COUNT));
        assert_eq!(groups_sent(&mut client, 2, 0), None);
        assert_eq!(groups_sent(&mut client, 3, 64), Some(64));
        let mut reconnected = connect(client.digest);
        assert_eq!(groups_sent(&mut reconnected, 4, 64), None);
        assert_eq!(groups_sent(&mut reconnected, 5, 70), Some(6));
        assert_eq!(groups_sent(&mut connect(client.digest), 5, 70), Some(GROUP_COUNT));
    }
}
