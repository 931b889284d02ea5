//! The addresses of the nodes of the cluster, and which of them hold a chunk.
//!
//! Invariants: contains the configured addresses and the latest members that a node reported, at most
//! [`ADDRESSES_MAX`]; one address for each node; responses from nodes of another cluster are ignored.
//!
//! This module does no I/O and reads no clock.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use itertools::Itertools as _;
use quorumfs_proto::layout::{Layout, LayoutTable, MemberRecord};
use quorumfs_proto::{ChunkId, ClusterId, Member, NodeId};
use quorumfs_wire::groups::KnownGroups;
use quorumfs_wire::mount_token::Refuser;
use quorumfs_wire::{ClusterView, DiscoverResponse, GroupUpdate, MountGrant, node_ids};

/// Maximum number of addresses that are used: two for each member of the largest cluster.
const ADDRESSES_MAX: usize = 128;

/// The addresses at which nodes are reached.
#[derive(Debug, Default)]
pub(crate) struct NodeAddresses {
    configured: Vec<String>,
    cluster: Option<ClusterId>,
    members: Vec<Member>,
    /// The ID of the filesystem that has accepted the token of this client or of an earlier one.
    pub(crate) filesystem: Option<String>,
    /// The cluster and the filesystem of the first response. Without a token, a client stays with that
    /// filesystem.
    first_heard: Option<(ClusterId, String)>,
    /// The members that an earlier client or a follower knew. They count until the cluster is chosen.
    earlier_members: Vec<String>,
    /// Whether the ID and the members are stored for a later client.
    pub(crate) is_remembered: bool,
    /// The address at which each node has responded, preferably a configured one. It may differ from the
    /// address in the membership.
    reached: HashMap<NodeId, String>,
    /// The placement that a leader last reported. It is a hint: any node serves any chunk.
    layout: Option<Layout>,
    groups: KnownGroups,
    allows_relays: bool,
    allows_own_relay: bool,
}

impl NodeAddresses {
    /// Creates the list from the configured addresses, in this order, without duplicates.
    pub(crate) fn new(addresses: Vec<String>) -> NodeAddresses {
        NodeAddresses {
            configured: addresses.into_iter().unique().collect(),
            ..NodeAddresses::default()
        }
    }

    /// Returns the id of the cluster; `None` before its leader has responded.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Whether any node has accepted this client.
    pub(crate) fn has_heard(&self) -> bool {
        self.cluster.is_some() || self.first_heard.is_some()
    }

    /// Ignores the nodes of all other clusters.
    pub(crate) fn pin(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
    }

    /// Adds the knowledge of an earlier client.
    pub(crate) fn recall(&mut self, filesystem: Option<String>, members: Vec<String>) {
        self.filesystem = filesystem;
        self.earlier_members = members;
    }

    /// Whether a refusal comes from the cluster of this client.
    pub(crate) fn is_own(&self, refuser: &Refuser) -> bool {
        let first = self.first_heard.as_ref().map(|(_, filesystem)| filesystem);
        match self
            .filesystem
            .as_ref()
            .or(first.filter(|first| !first.is_empty()))
        {
            Some(own) => *own == refuser.filesystem,
            None => !self.is_too_small(refuser.members),
        }
    }

    /// Whether a cluster with this many `members` lacks most of the known nodes, like a machine that was set
    /// up again.
    pub(crate) fn is_too_small(&self, members: usize) -> bool {
        members * 2 <= self.count()
    }

    /// Returns the addresses in the membership.
    pub(crate) fn member_addresses(&self) -> BTreeSet<String> {
        self.members
            .iter()
            .map(|member| member.addresses.grpc.clone())
            .collect()
    }

    /// Returns all known addresses without duplicates, the configured ones first.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let mut addresses = self.configured.clone();
        let members = if self.members.is_empty() {
            self.earlier_members.clone()
        } else {
            Vec::from_iter(self.members.iter().map(|member| self.address_of(member)))
        };
        for address in members {
            if !address.is_empty() && !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses.truncate(ADDRESSES_MAX);
        addresses
    }

    /// Returns the address at which `member` is known to respond, or else its address in the membership.
    pub(crate) fn address_of(&self, member: &Member) -> String {
        let known = self.reached.get(&member.id);
        known.unwrap_or(&member.addresses.grpc).clone()
    }

    pub(crate) fn member_at(&self, address: &str) -> Option<&Member> {
        let named = self
            .members
            .iter()
            .find(|member| member.addresses.grpc == address);
        named.or_else(|| {
            let mut reached = self.members.iter();
            reached.find(|member| self.reached.get(&member.id).is_some_and(|at| at == address))
        })
    }

    pub(crate) fn count(&self) -> usize {
        match self.members.len() {
            0 => self.configured.len().max(self.earlier_members.len()),
            known => known,
        }
    }

    /// Returns the placement if it is known and chunks differ in their holders.
    pub(crate) fn spread_layout(&self) -> Option<&Layout> {
        self.layout.as_ref().filter(|layout| layout.is_spread())
    }

    /// Whether placement groups name the holders of chunks.
    pub(crate) fn uses_groups(&self) -> bool {
        self.layout.as_ref().and_then(Layout::table).is_some()
    }

    pub(crate) fn groups(&self) -> &KnownGroups {
        &self.groups
    }

    /// Whether the node at `address` holds any chunks. A witness does not.
    pub(crate) fn stores_data(&self, address: &str) -> bool {
        let known = self.layout.as_ref().zip(self.member_at(address));
        known.is_some_and(|(layout, member)| layout.nodes().contains(&member.id))
    }

    /// Returns the addresses of the nodes that should hold `chunk`, its first holder first. Empty if every
    /// node holds it, or if the placement is unknown.
    pub(crate) fn holders_of(&self, chunk: ChunkId) -> Vec<String> {
        let Some(layout) = self
            .layout
            .as_ref()
            .filter(|layout| layout.is_spread() || self.uses_groups())
        else {
            return Vec::new();
        };
        let holders = layout.ranked_holders(chunk).into_iter();
        let members = holders.filter_map(|holder| self.members.iter().find(|member| member.id == holder));
        members.map(|member| self.address_of(member)).collect()
    }

    /// Returns the addresses of the holders to which the leader lets `chunk` go directly, beginning with the
    /// client's `own` node.
    pub(crate) fn relays_for(&self, chunk: ChunkId, own: Option<NodeId>) -> Vec<String> {
        let own = self
            .members
            .iter()
            .find(|member| self.allows_own_relay && Some(member.id) == own);
        if own.is_none() && !self.allows_relays {
            return Vec::new();
        }
        let holders = self.holders_of(chunk);
        let own = own
            .map(|member| self.address_of(member))
            .filter(|own| self.stores_data(own) && (holders.is_empty() || holders.contains(own)));
        let others = if self.allows_relays { holders } else { Vec::new() };
        own.into_iter().chain(others).unique().collect()
    }

    /// Stops using relays, because the next leader may not allow them.
    pub(crate) fn forbid_relays(&mut self) {
        self.allows_relays = false;
        self.allows_own_relay = false;
    }

    /// Adopts the members and the placement that the leader has sent.
    pub(crate) fn learn_view(&mut self, view: &ClusterView) {
        let members = valid_members(&view.members);
        // Forget the last working address of a member that has left or moved.
        let known = &self.members;
        self.reached.retain(|id, at| {
            let has_moved = |member: &Member| {
                known.iter().any(|old| old.id == *id && old.addresses.grpc == *at)
                    && member.addresses.grpc != *at
            };
            members
                .iter()
                .any(|member| member.id == *id && !has_moved(member))
        });
        self.members = members;
        let replicas = u8::try_from(view.replicas).unwrap_or(u8::MAX);
        let nodes = BTreeSet::from_iter(node_ids(&view.voters));
        self.layout = if view.uses_groups {
            self.layout_of_groups(nodes)
        } else {
            Some(Layout::new(nodes, replicas))
        };
        self.allows_relays = view.allows_relays;
        self.allows_own_relay = view.allows_own_relay;
    }

    /// Adopts the changes of placement groups that the leader has sent.
    pub(crate) fn learn_groups(&mut self, update: &GroupUpdate) {
        self.groups.apply(update);
        if let Some(layout) = self.layout.take_if(|layout| layout.table().is_some()) {
            self.layout = self.layout_of_groups(layout.nodes().clone());
        }
    }

    fn layout_of_groups(&self, nodes: BTreeSet<NodeId>) -> Option<Layout> {
        let groups = self.groups.groups();
        let slots = BTreeSet::from_iter(groups.iter().flat_map(|group| &group.slots));
        let table = LayoutTable {
            members: slots
                .into_iter()
                .map(|slot| (*slot, MemberRecord::default()))
                .collect(),
            groups: groups.to_vec(),
            ..LayoutTable::default()
        };
        table.is_valid().then(|| Layout::of_table(Arc::new(table), nodes))
    }

    /// Forgets that a node responded at `address`, because nothing responds there now.
    pub(crate) fn mark_unreachable(&mut self, address: &str) {
        self.reached.retain(|_, at| at != address);
    }

    /// Updates the addresses from the response of the node at `address`. Returns the node and the leader that
    /// it reports.
    ///
    /// # Errors
    /// Why the response is not used.
    pub(crate) fn learn(
        &mut self,
        address: &str,
        answer: DiscoverResponse,
    ) -> Result<(NodeId, Option<Member>), String> {
        if answer.cluster_id.is_empty() {
            return Err(String::from("the node belongs to no cluster yet"));
        }
        let cluster = ClusterId::from_bytes(&answer.cluster_id)
            .ok_or("the node responded with a malformed cluster id")?;
        let node = answer.node.ok_or("the node responded without its identity")?;
        let node = Member::try_from(node).map_err(|error| error.to_string())?;
        let leader = answer
            .leader
            .map(Member::try_from)
            .transpose()
            .map_err(|error| error.to_string())?;
        let members = valid_members(&answer.members);

        self.check_cluster(cluster, answer.filesystem, answer.grant.as_ref())?;
        // The address may have belonged to another node before.
        self.reached.retain(|id, at| at != address || *id == node.id);
        // One address for each node, a configured one if possible, so that the client does not switch between
        // two addresses of a node.
        let better = self.configured.iter().any(|configured| configured == address);
        if better || !self.reached.contains_key(&node.id) {
            self.reached.insert(node.id, address.to_string());
        }
        // Only a leader chooses the cluster. The nodes that a recovery has left behind name their last leader
        // forever.
        if self.cluster.is_none() && leader.as_ref().is_none_or(|leader| leader.id != node.id) {
            for address in members.into_iter().map(|member| member.addresses.grpc) {
                if !self.earlier_members.contains(&address) && self.earlier_members.len() < ADDRESSES_MAX {
                    self.earlier_members.push(address);
                }
            }
            return Ok((node.id, None));
        }
        self.cluster = Some(cluster);
        if !members.is_empty() {
            self.reached
                .retain(|id, _| *id == node.id || members.iter().any(|member| member.id == *id));
            self.members = members;
        }
        Ok((node.id, leader))
    }

    /// Records the filesystem that a node of `cluster` has `reported` or granted, and fails if this client
    /// must not use that cluster.
    fn check_cluster(
        &mut self,
        cluster: ClusterId,
        reported: String,
        grant: Option<&MountGrant>,
    ) -> Result<(), String> {
        if let Some(grant) = grant.filter(|grant| !grant.filesystem.is_empty()) {
            self.filesystem = Some(grant.filesystem.clone());
        }
        match self.cluster {
            Some(ours) if ours != cluster => {
                return Err(format!(
                    "the node belongs to another cluster ({cluster}, not {ours}): after a recovery, `umount -f` and mount again"
                ));
            }
            Some(_) => {}
            None => {
                let (ours, filesystem) = self.first_heard.get_or_insert((cluster, String::new()));
                let is_recovered = !filesystem.is_empty() && *filesystem == reported;
                if *ours == cluster && filesystem.is_empty() {
                    *filesystem = reported;
                } else if *ours != cluster && !is_recovered && grant.is_none() {
                    return Err(format!(
                        "the node belongs to another cluster ({cluster}, not {ours}): after a recovery, stop the old nodes and mount again"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns the first [`ADDRESSES_MAX`] of `members` that are valid.
fn valid_members(members: &[quorumfs_wire::Member]) -> Vec<Member> {
    let valid = members
        .iter()
        .filter_map(|member| Member::try_from(member.clone()).ok());
    valid.take(ADDRESSES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorumfs_proto::Addresses;

    fn member(slot: u16) -> Member {
        Member {
            id: NodeId { slot, incarnation: 7 },
            addresses: Addresses {
                grpc: format!("node{slot}:3030"),
                http: String::new(),
            },
        }
    }

    fn answer(cluster: u8, node: u16, members: &[u16]) -> DiscoverResponse {
        DiscoverResponse {
            cluster_id: vec![cluster; 16].into(),
            abstains: false,
            grant: None,
            filesystem: String::new(),
            node: Some(member(node).into()),
            leader: Some(member(1).into()),
            members: members.iter().map(|slot| member(*slot).into()).collect(),
        }
    }

    #[test]
    fn members_are_learned_and_each_has_one_address() {
        let given = ["alias:3030", "alias:3030", "node2:3030"];
        let mut nodes = NodeAddresses::new(given.map(String::from).to_vec());
        assert_eq!(nodes.addresses(), ["alias:3030", "node2:3030"]);
        assert_eq!(nodes.count(), 2);
        let (node, leader) = nodes.learn("alias:3030", answer(1, 1, &[1, 2, 3])).unwrap();
        assert_eq!((node, leader), (member(1).id, Some(member(1))));
        // The alias is an address of node 1.
        assert_eq!(nodes.addresses(), ["alias:3030", "node2:3030", "node3:3030"]);
        assert_eq!(nodes.count(), 3);
        assert_eq!(nodes.address_of(&member(1)), "alias:3030");
        assert_eq!(nodes.member_at("node1:3030"), Some(&member(1)));
        // An address from the cluster does not replace a configured one.
        nodes.learn("node1:3030", answer(1, 1, &[1, 2, 3])).unwrap();
        assert_eq!(nodes.address_of(&member(1)), "alias:3030");
        // After the alias fails, the address from the cluster is used.
        nodes.mark_unreachable("alias:3030");
        assert_eq!(nodes.address_of(&member(1)), "node1:3030");
        // Node 3 has left the cluster.
        nodes.learn("node2:3030", answer(1, 2, &[1, 2])).unwrap();
        assert!(!nodes.addresses().contains(&String::from("node3:3030")));
    }

    #[test]
    fn own_node_stands_in_if_it_holds_data() {
        let mut nodes = NodeAddresses::new(Vec::new());
        nodes.learn_view(&ClusterView {
            members: Vec::from([1, 2, 3].map(|slot| member(slot).into())),
            voters: Vec::from([1, 2].map(|slot| member(slot).id.into())),
            replicas: 2,
            allows_own_relay: true,
            ..ClusterView::default()
        });
        let chunk = ChunkId {
            session: quorumfs_proto::SessionId(1),
            counter: 1,
        };
        assert_eq!(nodes.relays_for(chunk, Some(member(2).id)), ["node2:3030"]);
        assert!(nodes.relays_for(chunk, Some(member(3).id)).is_empty());
        assert!(nodes.relays_for(chunk, None).is_empty());
        nodes.forbid_relays();
        assert!(nodes.relays_for(chunk, Some(member(2).id)).is_empty());
    }

    #[test]
    fn follower_does_not_choose_the_cluster() {
        let mut nodes = NodeAddresses::new(vec![String::from("node2:3030")]);
        let left_behind = DiscoverResponse {
            grant: Some(Default::default()),
            ..answer(1, 2, &[1, 2])
        };
        nodes.learn("node2:3030", left_behind).unwrap();
        assert_eq!(nodes.addresses(), ["node2:3030", "node1:3030"]);
        let recovered = DiscoverResponse {
            grant: Some(Default::default()),
            ..answer(2, 1, &[1])
        };
        nodes.learn("node1:3030", recovered).unwrap();
        assert_eq!(nodes.cluster(), Some(ClusterId([2; 16])));
    }

    #[test]
    fn alias_of_early_follower_is_kept() {
        let mut nodes = NodeAddresses::new(vec![String::from("alias:1")]);
        nodes.learn("alias:1", answer(1, 2, &[1, 2])).unwrap();
        nodes.learn("node1:3030", answer(1, 1, &[1, 2])).unwrap();
        assert_eq!(nodes.address_of(&member(2)), "alias:1");
    }

    #[test]
    fn leaderless_node_chooses_only_the_filesystem() {
        let of = |filesystem: &str, cluster| DiscoverResponse {
            filesystem: filesystem.into(),
            ..answer(cluster, 1, &[1])
        };
        for (first, foreign, own) in [("own", "other", 2), ("own", "", 2), ("", "", 1)] {
            let mut nodes = NodeAddresses::new(Vec::new());
            let leaderless = DiscoverResponse {
                leader: None,
                ..of(first, 1)
            };
            nodes.learn("a:1", leaderless).unwrap();
            assert!(nodes.learn("b:1", of(foreign, 3)).is_err());
            nodes.learn("c:1", of(first, own)).unwrap();
            assert_eq!(nodes.cluster(), Some(ClusterId([own; 16])));
        }
    }

    #[test]
    fn only_own_filesystem_can_refuse() {
        let refuser = |id: &str, members| Refuser {
            filesystem: id.into(),
            members,
        };
        let mut nodes = NodeAddresses::new(["a:1", "b:1", "c:1"].map(String::from).to_vec());
        assert!(nodes.is_own(&refuser("x", 3)) && !nodes.is_own(&refuser("x", 1)));
        nodes.first_heard = Some((ClusterId([1; 16]), "first".into()));
        assert!(nodes.is_own(&refuser("first", 1)) && !nodes.is_own(&refuser("x", 3)));
        nodes.recall(Some("own".into()), Vec::new());
        assert!(nodes.is_own(&refuser("own", 1)) && !nodes.is_own(&refuser("x", 3)));
    }

    #[test]
    fn an_address_that_was_reassigned_names_the_new_node() {
        let mut nodes = NodeAddresses::new(vec![String::from("a:1")]);
        nodes.learn("a:1", answer(1, 1, &[1, 2])).unwrap();
        nodes.learn("a:1", answer(1, 2, &[1, 2])).unwrap();
        assert_eq!(nodes.address_of(&member(2)), "a:1");
        assert_eq!(nodes.address_of(&member(1)), "node1:3030");
    }

    #[test]
    fn answers_of_another_or_no_cluster_are_refused() {
        let mut nodes = NodeAddresses::new(vec![String::from("a:1")]);
        let unmade = DiscoverResponse {
            cluster_id: Default::default(),
            ..answer(1, 1, &[1])
        };
        assert!(nodes.learn("a:1", unmade).is_err());
        assert_eq!(nodes.cluster(), None);
        nodes.learn("a:1", answer(1, 1, &[1])).unwrap();
        let error = nodes.learn("b:1", answer(2, 2, &[2])).unwrap_err();
        assert!(error.contains("another cluster"), "{error}");
        assert_eq!(nodes.addresses(), ["a:1"]);
        assert_eq!(nodes.cluster(), Some(ClusterId([1; 16])));
    }
}
