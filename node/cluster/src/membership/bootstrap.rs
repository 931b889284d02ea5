//! Cluster bootstrap and discovery.
//!
//! A node whose data directory belongs to no cluster polls the configured members until one of these cases
//! applies:
//!
//! - All members respond and are empty. Those that should vote (`first_layout`) become the initial members of
//!   a new cluster, and the others join it. The cluster ID is a digest of the initial members' IDs, so each
//!   computes the same ID independently.
//! - A member's cluster lists this exact incarnation as an initial member. The node adopts that cluster.
//! - A member's cluster does not list this incarnation. The disk may have been wiped and its vote lost, so
//!   the node must not vote as its former self. It asks the leader to add it as a new incarnation
//!   (`changes`), and reports the reason if it is refused.
//! - A leader invites the node.
//!
//! A node never bootstraps a cluster if it was started with `--join`, or if its directory or a disk belonged
//! to another incarnation.
//!
//! Nodes that see different sets of empty members cannot create two working clusters, because each node
//! durably binds its directory to one cluster before announcing it, and never serves another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_api::health::OTHER_CLUSTER;
use quorumfs_proto::{ClusterId, Member};
use quorumfs_runtime::tls::REVOKED;
use quorumfs_runtime::{Step, StepResult};
use quorumfs_wire as wire;
use sha2::Digest as _;
use tracing::{error, info, warn};

use super::first_layout::{OwnProfile, first_voters};
use super::identity::{DataDirectory, IdentityError, Membership};
use super::relocation::Relocations;
use crate::config::{Config, Profile};
use crate::logging::RecentMessages;
use crate::replication::{Context, rpc};
use quorumfs_consensus::transport::{Purpose, Transport};
use quorumfs_metadata::level;

/// Interval at which a node that has no cluster yet polls the members.
const ASK_INTERVAL: Duration = Duration::from_millis(300);
/// Interval at which the members are polled to check that they still belong to the same cluster.
const STRANGER_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of `STRANGER_INTERVAL` intervals between two rounds while all members have responded as
/// expected and nothing changes.
const CALM_INTERVALS_MAX: u32 = 12;
/// Timeout of a join request, for which the leader must commit a log entry.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for a member to respond.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why this node is waiting, shown in `/status`.
pub type WaitReason = Arc<Mutex<Option<String>>>;

/// A leader's notification that it has added this node.
pub type Invitation = Arc<Mutex<Option<Membership>>>;

/// Polls the members until this node's cluster is known, and stores the result durably.
#[quorumfs_macros::compiled_once]
pub async fn find_membership(
    config: &Config,
    directory: &DataDirectory,
    own: &Member,
    transport: &Transport,
    waiting_for: &WaitReason,
    invitation: &Invitation,
    profile: &OwnProfile,
) -> Result<Membership, IdentityError> {
    if let Some(membership) = directory.membership() {
        return Ok(membership);
    }
    info!(members = ?config.members, "data directory is new; looking for the other members");
    let mut recent = RecentMessages::default();
    let (membership, begins_table) = loop {
        let answers = ask_all(&config.members, own, None, &config.profile, transport).await;
        if let Some(membership) = invitation.lock().take() {
            break (membership, false);
        }
        let mut reason = match decide(&answers, own, config, directory.is_fresh()) {
            Ok(Decision::Bind {
                membership,
                begins_table,
            }) => break (membership, begins_table),
            Ok(Decision::Join { cluster, at, reason }) => {
                match join(config, own, cluster, at, transport).await {
                    Ok(membership) => break (membership, false),
                    Err(refusal) => format!("{reason}; its request to join failed: {refusal}"),
                }
            }
            Err(reason) => reason,
        };
        if let Some(disk) = directory.marked_disk() {
            let disk = disk.display();
            reason = format!(
                "{reason} (the disk {disk} belongs to a cluster; to create a new one, remove it from the settings and restart)"
            );
        }
        if recent.is_new(&reason) {
            warn!("not serving yet: {reason}");
        }
        *waiting_for.lock() = Some(reason);
        tokio::time::sleep(ASK_INTERVAL).await;
    };
    profile.record(directory.path(), begins_table)?;
    directory.bind(membership.clone())?;
    info!(cluster = %membership.cluster, "this node belongs to a cluster");
    *waiting_for.lock() = None;
    Ok(membership)
}

/// Polls the members to detect address changes, and reports if this node was removed or the configured
/// members belong to another cluster. In those cases the node cannot talk to its peers, and the administrator
/// needs to know why. The node keeps running, because it cannot be sure which side is misconfigured.
pub fn watch_members(
    context: &Arc<Context>,
    config: &Config,
    own: &Member,
    waiting_for: &WaitReason,
) -> Arc<Relocations> {
    let relocations = Relocations::new(context, own, config);
    context
        .tasks
        .worker(
            "members",
            &MemberPoll {
                relocations: relocations.clone(),
                waiting_for: waiting_for.clone(),
            },
        )
        .now_and_every(STRANGER_INTERVAL)
        .start_with_state(poll_members);
    relocations
}

/// The results of the last round of [`poll_members`].
#[derive(Default)]
struct LastRound {
    members: Vec<Member>,
    leaders: Vec<String>,
    outdated: Option<String>,
    /// The number of rounds that may be skipped while nothing changes.
    calm_intervals: u32,
}

/// What [`poll_members`] works on.
#[derive(Clone)]
struct MemberPoll {
    relocations: Arc<Relocations>,
    waiting_for: WaitReason,
}

async fn poll_members(poll: MemberPoll, last: &mut LastRound) -> StepResult {
    let MemberPoll {
        relocations,
        waiting_for,
    } = poll;
    let Relocations {
        context, own, config, ..
    } = &*relocations;
    let cluster = context.consensus.cluster();
    let members = context.consensus.members();
    if last.calm_intervals > 0 && relocations.is_settled() && members == last.members {
        last.calm_intervals -= 1;
        return Ok(Step::Idle);
    }
    let mut addresses = relocations.addresses_to_ask();
    addresses.extend(config.members.iter().chain(&last.leaders).cloned());
    let answers = ask_all(
        &Vec::from_iter(addresses),
        own,
        Some(cluster),
        &config.profile,
        &context.transport,
    )
    .await;
    let heard = || answers.iter().flatten();
    let same = heard().filter(|answer| answer.cluster == Some(cluster));
    let found: Vec<Member> = same.map(|answer| answer.node.clone()).collect();
    let twin = relocations.settle(found).await;
    // Only the leader can confirm a removal, and it may have joined after this node left.
    let leaders = Vec::from_iter(heard().filter_map(|answer| answer.leader.clone()));
    // Its peers then soon revoke its key, and tell it nothing else. One that lags may say the same to a
    // member.
    let is_revoked = context.consensus.why_not_participating().is_some()
        && answers
            .iter()
            .any(|answer| answer.as_ref().is_err_and(|reason| reason.contains(REVOKED)));
    let is_confirmed = is_revoked || heard().any(|answer| answer.confirms_removal);
    let removed = (is_confirmed || (relocations.is_removed() && !relocations.is_settled())).then(|| {
        let advice = relocations.advice_after_removal();
        format!("this node was removed from its cluster {cluster}: {advice}")
    });
    let strange = stranger(&answers, own, cluster).or(twin);
    relocations.set_removed(strange.is_none() && removed.is_some());
    let strange = strange.or(removed);
    let previous = std::mem::replace(&mut *waiting_for.lock(), strange.clone());
    if let Some(reason) = strange.filter(|reason| previous.as_ref() != Some(reason)) {
        error!("{reason}");
    }
    // The initial members that do not vote join a moment after the bootstrap, so the settings that name them
    // are right.
    let is_joining = |answer: &Reply| {
        let is_member = members.iter().any(|member| member.id == answer.node.id);
        answer.cluster.is_none() && !is_member
    };
    let is_forming = heard().any(is_joining);
    let outdated = if is_forming {
        None
    } else {
        relocations.outdated_settings()
    };
    if outdated != last.outdated
        && let Some(reason) = &outdated
    {
        warn!("the settings of this node are outdated: {reason}");
    }
    let knows_us = |answer: &Reply| answer.cluster == Some(cluster) && answer.knows_us != Some(false);
    let is_calm =
        waiting_for.lock().is_none() && answers.iter().all(|answer| answer.as_ref().is_ok_and(knows_us));
    let calm_intervals = if is_calm { CALM_INTERVALS_MAX - 1 } else { 0 };
    *last = LastRound {
        members,
        leaders,
        outdated,
        calm_intervals,
    };
    Ok(Step::Idle)
}

/// Returns a warning if more of the responding peers belong to other clusters than to this node's.
fn stranger(answers: &[Result<Reply, String>], own: &Member, cluster: ClusterId) -> Option<String> {
    let others = || answers.iter().flatten().filter(|answer| answer.node.id != own.id);
    let same = others().filter(|answer| answer.cluster == Some(cluster)).count();
    let strange: Vec<&Reply> = others()
        .filter(|answer| answer.cluster.is_some_and(|other| other != cluster))
        .collect();
    if strange.len() <= same {
        return None;
    }
    let first = strange.first()?;
    let other = first.cluster?;
    Some(format!(
        "this node's data directory belongs to cluster {cluster}, but {} {OTHER_CLUSTER} {other}. If one of the two was made \
         by `quorumfs-node recover`, keep every data directory, which may have the only replica of some data: leave the \
         recovered node running, stop the others, and run `quorumfs-node recover --rejoin` on them. Otherwise, keep this \
         directory too, and give this node the one that it had in that cluster, or a new one",
        first.node.addresses.grpc
    ))
}

/// A member's response to `Hello`.
#[derive(Clone, Debug)]
struct Reply {
    node: Member,
    cluster: Option<ClusterId>,
    empty: bool,
    initial_members: Vec<Member>,
    /// Whether the peer considers this node a member of its cluster; `None` if it cannot tell.
    knows_us: Option<bool>,
    /// Whether the peer leads this node's cluster, and is certain that this node is not a member.
    confirms_removal: bool,
    /// The address of the leader of this node's cluster, if the peer knows it.
    leader: Option<String>,
    profile: Profile,
}

async fn ask_all(
    addresses: &[String],
    own: &Member,
    cluster: Option<ClusterId>,
    profile: &Profile,
    transport: &Transport,
) -> Vec<Result<Reply, String>> {
    let asked = addresses.iter().map(|address| async move {
        if *address == own.addresses.grpc {
            return Ok(Reply {
                node: own.clone(),
                cluster: None,
                empty: true,
                initial_members: Vec::new(),
                profile: profile.clone(),
                knows_us: None,
                confirms_removal: false,
                leader: None,
            });
        }

        let request = wire::HelloRequest {
            from: Some(own.clone().into()),
            cluster_id: cluster.map(|id| id.0.to_vec().into()).unwrap_or_default(),
        };
        let (node, answer) = rpc::hello(transport, address, request, REPLY_TIMEOUT)
            .await
            .map_err(|reason| format!("{address}: {reason}"))?;
        Ok(Reply {
            node,
            cluster: ClusterId::from_bytes(&answer.cluster_id),
            empty: answer.empty,
            initial_members: answer.members.into_iter().flat_map(Member::try_from).collect(),
            knows_us: answer.asker_is_member,
            confirms_removal: answer.asker_was_removed,
            leader: answer.leader,
            profile: answer.profile.unwrap_or_default().into(),
        })
    });
    futures::future::join_all(asked).await
}

/// Asks the leader of `cluster` to add this node. Tries the addresses in `at` and follows redirects.
async fn join(
    config: &Config,
    own: &Member,
    cluster: ClusterId,
    at: Vec<String>,
    transport: &Transport,
) -> Result<Membership, String> {
    let ask = |address: String| async move {
        let request = wire::JoinRequest {
            node: Some(own.clone().into()),
            cluster_id: bytes::Bytes::copy_from_slice(&cluster.0),
            feature_level: level::NEWEST,
            replace: config.replace,
        };
        let peer = transport.peer_at(&address, Purpose::Control);
        let answer = rpc::call(peer, JOIN_TIMEOUT, async |mut peer| peer.join(request).await).await?;
        Ok(answer.not_leader.then_some(answer.leader))
    };
    rpc::ask_leader(at.into(), BTreeSet::new(), "no leader is known", ask).await?;
    // Leave the list empty, so that this node is never mistaken for an initial member.
    Ok(Membership {
        cluster,
        initial_members: Vec::new(),
    })
}

enum Decision {
    Bind {
        membership: Membership,
        begins_table: bool,
    },
    /// `cluster` exists without this node, and has members at the addresses in `at`.
    Join {
        cluster: ClusterId,
        at: Vec<String>,
        reason: String,
    },
}

/// Decides how this node gets a cluster, or returns the reason to wait.
fn decide(
    answers: &[Result<Reply, String>],
    own: &Member,
    config: &Config,
    directory_is_fresh: bool,
) -> Result<Decision, String> {
    let heard: Vec<&Reply> = answers.iter().flatten().collect();
    for answer in &heard {
        if let Some(cluster) = answer.cluster
            && answer.initial_members.iter().any(|member| member.id == own.id)
        {
            return Ok(Decision::Bind {
                membership: Membership {
                    cluster,
                    initial_members: answer.initial_members.clone(),
                },
                begins_table: answer.profile.begins_table,
            });
        }
    }
    if let Some((cluster, answer)) = heard.iter().find_map(|answer| Some((answer.cluster?, answer))) {
        let of_it = heard.iter().filter(|answer| answer.cluster == Some(cluster));
        let initial = &answer.initial_members;
        let may_have_voted = initial.is_empty() || initial.iter().any(|member| member.id.slot == own.id.slot);
        let reason = if config.bootstraps && directory_is_fresh && may_have_voted {
            format!(
                "this node's data directory is empty although its cluster {cluster} exists (node {} belongs to it); it may \
                 have lost its Raft state, so it must rejoin before it votes",
                answer.node.addresses.grpc
            )
        } else {
            format!("this node does not belong to cluster {cluster} yet")
        };
        return Ok(Decision::Join {
            cluster,
            at: of_it.map(|answer| answer.node.addresses.grpc.clone()).collect(),
            reason,
        });
    }
    let silent = answers.iter().find_map(|answer| answer.as_ref().err());
    if !config.bootstraps || !directory_is_fresh {
        return Err(match silent {
            Some(silent) => {
                format!("this node must join a running cluster, but none of its nodes is reachable; {silent}")
            }
            None => "this node must join a running cluster, but no reachable node belongs to one".to_string(),
        });
    }
    if let Some(silent) = silent {
        return Err(format!(
            "the cluster is bootstrapped once all members are reachable; {silent}"
        ));
    }
    for (at, answer) in heard.iter().enumerate() {
        if usize::from(answer.node.id.slot) != at + 1 {
            return Err(format!(
                "{} says it is slot {}, but is number {} in --members; give all nodes the same list",
                config.members[at],
                answer.node.id.slot,
                at + 1
            ));
        }
        if !answer.empty {
            return Err(format!(
                "{} is not empty, though it belongs to no cluster",
                config.members[at]
            ));
        }
    }
    let voters = first_voters(&Vec::from_iter(heard.iter().map(|answer| &answer.profile)))?;
    if !voters.contains(&own.id.slot) {
        return Err("this node joins once the voters have bootstrapped the cluster".to_string());
    }
    let mut initial_members: Vec<Member> = heard.iter().map(|answer| answer.node.clone()).collect();
    initial_members.retain(|member| voters.contains(&member.id.slot));
    let mut digest = sha2::Sha256::new();
    for member in &initial_members {
        digest.update(member.id.slot.to_be_bytes());
        digest.update(member.id.incarnation.to_be_bytes());
    }
    let mut cluster = [0; 16];
    cluster.copy_from_slice(&digest.finalize()[..16]);
    Ok(Decision::Bind {
        membership: Membership {
            cluster: ClusterId(cluster),
            initial_members,
        },
        begins_table: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorumfs_proto::{Addresses, NodeId};

    fn member(slot: u16, incarnation: u64) -> Member {
        let addresses = Addresses {
            grpc: format!("127.0.0.1:{}", 3029 + slot),
            http: "127.0.0.1:1".into(),
        };
        Member {
            id: NodeId { slot, incarnation },
            addresses,
        }
    }

    fn empty(slot: u16) -> Result<Reply, String> {
        Ok(Reply {
            node: member(slot, 10 + u64::from(slot)),
            cluster: None,
            empty: true,
            initial_members: vec![],
            knows_us: None,
            confirms_removal: false,
            leader: None,
            profile: Profile::default(),
        })
    }

    fn config() -> Config {
        use clap::Parser as _;
        let members = "127.0.0.1:3030,127.0.0.1:3031,127.0.0.1:3032";
        let args = [
            "n",
            "--slot",
            "1",
            "--members",
            members,
            "--http",
            "127.0.0.1:1",
            "--data",
            "/d",
        ];
        crate::config::Settings::try_parse_from(args)
            .unwrap()
            .resolve()
            .unwrap()
    }

    #[test]
    fn bootstrap_needs_all_nodes_empty() {
        let own = member(1, 11);
        let Ok(Decision::Bind { membership: made, .. }) =
            decide(&[empty(1), empty(2), empty(3)], &own, &config(), true)
        else {
            panic!("waits")
        };
        assert_eq!(made.initial_members.len(), 3);
        // Every member computes the same cluster.
        let Ok(Decision::Bind { membership: same, .. }) =
            decide(&[empty(1), empty(2), empty(3)], &member(3, 13), &config(), true)
        else {
            panic!("waits")
        };
        assert_eq!(made, same);
        let silent = Err("127.0.0.1:3032: does not respond".to_string());
        assert!(
            matches!(decide(&[empty(1), empty(2), silent], &own, &config(), true), Err(r) if r.contains("3032"))
        );
        assert!(
            matches!(decide(&[empty(1), empty(3), empty(2)], &own, &config(), true), Err(r) if r.contains("slot"))
        );
    }

    #[test]
    fn foreign_directory_differs_from_foreign_peer() {
        let of = |slot, cluster| {
            let cluster = Some(ClusterId([cluster; 16]));
            let node = member(slot, 10 + u64::from(slot));
            Ok(Reply {
                node,
                cluster,
                empty: false,
                initial_members: vec![],
                knows_us: None,
                confirms_removal: false,
                leader: None,
                profile: Profile::default(),
            })
        };
        let own = member(3, 13);
        let strange = stranger(&[of(1, 7), of(2, 7), empty(3)], &own, ClusterId([8; 16]));
        assert!(strange.is_some_and(|reason| reason.contains("belongs to cluster")));
        assert_eq!(
            stranger(&[of(1, 8), of(2, 7), empty(3)], &own, ClusterId([8; 16])),
            None
        );
        assert_eq!(
            stranger(&[of(1, 8), of(2, 8), empty(3)], &own, ClusterId([8; 16])),
            None
        );
    }

    #[test]
    fn wiped_node_must_rejoin() {
        let initial_members = vec![member(1, 11), member(2, 12), member(3, 13)];
        let made = Ok(Reply {
            node: member(2, 12),
            cluster: Some(ClusterId([1; 16])),
            empty: false,
            initial_members,
            knows_us: None,
            confirms_removal: false,
            leader: None,
            profile: Profile::default(),
        });
        let answers = [empty(1), made, empty(3)];
        assert!(matches!(
            decide(&answers, &member(1, 11), &config(), true),
            Ok(Decision::Bind { .. })
        ));
        let wiped = decide(&answers, &member(1, 99), &config(), true);
        assert!(matches!(wiped, Ok(Decision::Join { reason, at, .. })
            if reason.contains("must rejoin before it votes") && at == ["127.0.0.1:3031"]));
        // A node with data from an earlier incarnation does not bootstrap a cluster, even if all others
        // would.
        let all_empty = [empty(1), empty(2), empty(3)];
        assert!(decide(&all_empty, &member(1, 11), &config(), false).is_err());
    }
}
