//! Tracks members whose addresses differ from the ones recorded in the cluster.
//!
//! Each node periodically sends `Hello` (see `bootstrap`) to the configured addresses, the recorded
//! addresses, and any new addresses that peers have claimed. A member found at a new address is contacted
//! there from then on, so a cluster can elect a leader even if every address has changed. The leader then
//! records the new addresses, for mounts and the remaining nodes.
//!
//! A claimed address is used only after the member has responded there. A member that still responds at its
//! recorded address has not moved: a second node with its identity must have been started from a duplicate of
//! its data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::config::{Config, MEMBERS_MAX};
use crate::replication::Context;
use parking_lot::Mutex;
use quorumfs_proto::{Addresses, Member, NodeId};
use tracing::{info, warn};

use quorumfs_consensus::transport::MemberAddress;

/// Maximum number of unverified addresses: one per member, with a margin for wrong ones.
const CLAIMS_MAX: usize = MEMBERS_MAX;

/// The current addresses of the members.
pub struct Relocations {
    pub(super) context: Arc<Context>,
    /// This node with its configured addresses.
    pub(super) own: Member,
    pub(super) config: Config,
    /// New addresses that members have claimed and that are not verified yet.
    claims: Mutex<BTreeSet<String>>,
    /// Members that were found at an address other than the recorded one.
    moved: Mutex<BTreeMap<NodeId, Addresses>>,
    /// Whether a leader has confirmed that this node is no longer a member.
    is_removed: AtomicBool,
}

impl Relocations {
    pub(super) fn new(context: &Arc<Context>, own: &Member, config: &Config) -> Arc<Relocations> {
        Arc::new(Relocations {
            context: context.clone(),
            own: own.clone(),
            config: config.clone(),
            claims: Mutex::default(),
            moved: Mutex::default(),
            is_removed: AtomicBool::new(false),
        })
    }

    /// Whether this node was removed. Only its peers can tell, because a removed node may never receive the
    /// log entry of its removal.
    pub fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    /// Returns what to do with a removed node. It cannot know whether the members can read their replicas of
    /// its chunks.
    pub fn advice_after_removal(&self) -> &'static str {
        if self.context.content.may_have_replicas() {
            "stop this node, but keep its data directory and disks until the members have completed a scrub pass and report no lost \
             data. If they report some, run `quorumfs-node recover --rejoin` here and start this node, which may have the only replicas. \
             With TLS, first run `quorumfs tls revoke --undo` with its certificate on a member"
        } else {
            "stop this node; it has no replicas, so its data directory is no longer needed"
        }
    }

    pub(super) fn set_removed(&self, is_removed: bool) {
        self.is_removed.store(is_removed, Ordering::Relaxed);
    }

    /// Queues a member's claimed address for verification, if it differs from the recorded one.
    pub fn claim(&self, claimed: &Member) {
        let members = self.context.consensus.members();
        let is_new = members
            .iter()
            .any(|known| known.id == claimed.id && known.addresses != claimed.addresses);
        let mut claims = self.claims.lock();
        if is_new && claims.len() < CLAIMS_MAX {
            claims.insert(claimed.addresses.grpc.clone());
        }
    }

    /// Describes how this node's settings differ from the cluster's membership, and how to fix them. The
    /// difference is harmless as long as one configured address is correct.
    pub fn outdated_settings(&self) -> Option<String> {
        let configured = &self.config.members;
        let voters = self.context.consensus.voters();
        let mut recorded = self.context.consensus.members();
        let has_voter = |slot| voters.iter().any(|voter| voter.slot == slot);
        recorded.retain(|member| voters.contains(&member.id) || !has_voter(member.id.slot));
        if !self.config.bootstraps || !recorded.iter().any(|member| member.id == self.own.id) {
            return None;
        }
        let advice = outdated(configured, &recorded);
        // A learner that joined later is no reason to edit the settings of every node.
        recorded
            .retain(|member| has_voter(member.id.slot) || usize::from(member.id.slot) <= configured.len());
        outdated(configured, &recorded).and(advice)
    }

    /// Whether this node leads or follows, and no member is known or claims to be at a new address.
    pub(super) fn is_settled(&self) -> bool {
        self.context.consensus.why_not_participating().is_none()
            && self.claims.lock().is_empty()
            && self.moved.lock().is_empty()
    }

    /// Returns the recorded addresses of the members, and takes the addresses queued by
    /// [`Relocations::claim`] since the last call.
    pub fn addresses_to_ask(&self) -> BTreeSet<String> {
        let mut addresses = std::mem::take(&mut *self.claims.lock());
        let members = self.context.consensus.members();
        addresses.extend(members.into_iter().map(|member| member.addresses.grpc));
        addresses
    }

    /// Updates the addresses from the members that were `found`, and commits any changes if this node leads.
    /// Returns a warning if two nodes have the same identity.
    #[quorumfs_macros::compiled_once]
    pub async fn settle(&self, mut found: Vec<Member>) -> Option<String> {
        found.push(self.own.clone());
        let recorded = self.context.consensus.members();
        let moved = {
            let mut moved = self.moved.lock();
            note(&mut moved, &recorded, &found);
            moved.clone()
        };
        self.direct_requests(&moved);
        if !moved.is_empty() && self.context.consensus.is_leader() {
            self.record(&moved).await;
            self.direct_requests(&moved);
        }
        twin(&recorded, &found)
    }

    fn direct_requests(&self, moved: &BTreeMap<NodeId, Addresses>) {
        let members = self.context.consensus.members().into_iter();
        let places = members.map(|member| {
            let recorded = member.addresses.grpc;
            let found = moved.get(&member.id).map_or(&recorded, |now| &now.grpc).clone();
            (member.id, MemberAddress { recorded, found })
        });
        self.context.transport.set_places(places.collect());
    }

    async fn record(&self, moved: &BTreeMap<NodeId, Addresses>) {
        let members = moved.iter().map(|(id, addresses)| Member {
            id: *id,
            addresses: addresses.clone(),
        });
        match self.context.consensus.set_addresses(members.collect()).await {
            Ok(()) => {
                for (node, Addresses { grpc, http }) in moved {
                    info!(%node, grpc, http, "the cluster has recorded a node's new addresses");
                }
            }
            // The next round retries the change.
            Err(error) => warn!(%error, "cannot record the new addresses of nodes yet"),
        }
    }
}

/// Brings `moved` up to date with what is `recorded` and which members were `found`.
fn note(moved: &mut BTreeMap<NodeId, Addresses>, recorded: &[Member], found: &[Member]) {
    moved.extend(found.iter().map(|member| (member.id, member.addresses.clone())));
    // A member that did not respond keeps its last known address.
    moved.retain(|id, now| {
        recorded
            .iter()
            .any(|member| member.id == *id && member.addresses != *now && !found.contains(member))
    });
}

/// Returns a warning if a member responds both at its recorded address and at another one.
fn twin(recorded: &[Member], found: &[Member]) -> Option<String> {
    let (here, there) = recorded
        .iter()
        .filter(|member| found.contains(member))
        .find_map(|member| {
            let other = found
                .iter()
                .find(|other| other.id == member.id && other.addresses != member.addresses)?;
            Some((member, other))
        })?;
    Some(format!(
        "node {} responds at {} and at {}: one of them was started with a copy of the other's data directory; stop it, and \
         start it with a new one",
        here.id.slot, here.addresses.grpc, there.addresses.grpc
    ))
}

/// Compares the configured members with those recorded in the cluster.
fn outdated(configured: &[String], recorded: &[Member]) -> Option<String> {
    let is: BTreeMap<u16, &str> = recorded
        .iter()
        .map(|member| (member.id.slot, member.addresses.grpc.as_str()))
        .collect();
    if is.is_empty() || is.values().eq(configured) {
        return None;
    }
    let remedy = match is.keys().copied().eq(1..=is.len() as u16) {
        true if is.len() < configured.len() => {
            "start the others, or if they are permanently lost, update the setting"
        }
        true => "update the setting",
        // The slots have gaps, which `--members` cannot express because it numbers nodes by position.
        false => "replace it with --join and some of these addresses, and set --grpc to this node's address",
    };
    Some(format!(
        "--members names {}, but the cluster has {}: {remedy}",
        configured.join(","),
        Vec::from_iter(is.into_values()).join(",")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_differ_from_the_cluster_are_told() {
        let recorded = |slots: &[(u16, &str)]| -> Vec<Member> {
            let member = |(slot, grpc): &(u16, &str)| Member {
                id: NodeId {
                    slot: *slot,
                    incarnation: 7,
                },
                addresses: Addresses {
                    grpc: (*grpc).to_string(),
                    http: String::new(),
                },
            };
            slots.iter().map(member).collect()
        };
        let configured = ["a:1", "b:1", "c:1"].map(String::from);
        assert_eq!(
            outdated(&configured, &recorded(&[(3, "c:1"), (1, "a:1"), (2, "b:1")])),
            None
        );
        assert_eq!(outdated(&configured, &[]), None);
        let moved = outdated(&configured, &recorded(&[(1, "a:1"), (2, "b:2"), (3, "c:1")])).unwrap();
        assert!(
            moved.ends_with("but the cluster has a:1,b:2,c:1: update the setting"),
            "{moved}"
        );
        let replaced = outdated(&configured, &recorded(&[(3, "c:1"), (4, "d:1"), (5, "e:1")])).unwrap();
        assert!(
            replaced.contains("c:1,d:1,e:1: replace it with --join"),
            "{replaced}"
        );
    }

    fn member(slot: u16, port: u16) -> Member {
        Member {
            id: NodeId { slot, incarnation: 7 },
            addresses: Addresses {
                grpc: format!("localhost:{port}"),
                http: String::from("localhost:1"),
            },
        }
    }

    #[test]
    fn new_address_is_pending_until_recorded() {
        let mut moved = BTreeMap::new();
        let recorded = [member(1, 1), member(2, 2)];
        let strange = member(3, 3);
        note(&mut moved, &recorded, &[member(1, 1), member(2, 9), strange]);
        assert_eq!(moved.keys().map(|id| id.slot).collect::<Vec<_>>(), [2]);
        note(&mut moved, &recorded, &[]);
        assert_eq!(moved.len(), 1, "it stays known while it does not respond");
        note(&mut moved, &[member(1, 1), member(2, 9)], &[]);
        assert!(moved.is_empty());
    }

    #[test]
    fn a_copy_of_a_node_does_not_take_its_place() {
        let mut moved = BTreeMap::new();
        let recorded = [member(1, 1), member(2, 2)];
        for found in [[member(2, 9), member(2, 2)], [member(2, 2), member(2, 9)]] {
            note(&mut moved, &recorded, &found);
            assert!(moved.is_empty());
            assert!(twin(&recorded, &found).is_some_and(|problem| problem.contains("localhost:9")));
        }
        assert_eq!(twin(&recorded, &[member(1, 7), member(2, 2)]), None);
    }
}
