//! Complete nodes in one process, with real connections: elections, proposals, crashes, restarts, snapshots
//! and membership.

mod catch_up;
mod node;
mod slow;
mod transfer;

use std::assert_matches;

use crate::VoterSets;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::command::{IfExists, NewInode, NewKind, Privileges, Target};
use quorumfs_proto::limits::INLINE_BYTES_MAX;
use quorumfs_proto::{
    ChunkBody, ChunkId, Command, Extent, InodeNumber, Lane, Name, NewChunk, Operation, RequestId, SessionId,
    Sha256, Timestamp,
};

use self::node::{Cluster, TestNode, eventually, steady};
use super::open_session;
use crate::network::{Addressed, to_wire};
use crate::types::{TypeConfig, VoterId};
use crate::{AppliedEffects, ConsensusError, ProposeError};
use quorumfs_metadata::{ApplyResult, LogBody, LogCommand};

fn sessions(node: &TestNode) -> BTreeMap<u64, String> {
    let view = node.metadata().view();
    let sessions = view.sessions().unwrap().into_iter();
    sessions
        .map(|(id, record)| (id.0, record.client.description))
        .collect()
}

/// Returns the sessions that [`Cluster::open_sessions`] has opened up to `end`.
fn opened(end: u64) -> BTreeMap<u64, String> {
    (1..end)
        .map(|number| (number, format!("session {number}")))
        .collect()
}

fn is_installed(effects: &AppliedEffects) -> bool {
    matches!(effects, AppliedEffects::Installed { .. })
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn followers_name_the_leader() {
    let mut cluster = Cluster::start(3, steady).await;
    let leader = cluster.leader().await;
    cluster.open_sessions(1..2).await;
    let consensus = cluster.node(leader).consensus();
    let status = consensus.status();
    assert!(status.writable, "{:?}", status.reason);
    assert_eq!(status.leader.unwrap().id, leader);
    assert_eq!(consensus.voter_sets(), VoterSets::from_iter([consensus.voters()]));
    assert_eq!(consensus.members().len(), 3);

    let follower = cluster.others(leader)[0];
    let elsewhere = cluster.node(follower).consensus();
    eventually("the follower has heard the leader", || {
        elsewhere.leader().is_some()
    })
    .await;
    let refused = elsewhere.propose(open_session(99, "nowhere")).await;
    let named = Some(cluster.node(leader).member());
    assert_eq!(
        refused,
        Err(ProposeError::NotLeader {
            leader: named.clone()
        })
    );
    assert_eq!(
        elsewhere.barrier().await,
        Err(ProposeError::NotLeader { leader: named })
    );
    drop((consensus, elsewhere));
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn three_nodes_agree_and_survive_the_loss_of_any_one() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    cluster.open_sessions(1..51).await;
    let leader = cluster.barrier().await;
    assert_eq!(sessions(cluster.node(leader)), opened(51));

    let term = cluster.node(leader).consensus().term();
    cluster.kill(leader);
    let second = cluster.leader().await;
    assert_ne!(second, leader);
    assert!(cluster.node(second).consensus().term() > term);
    cluster.open_sessions(51..101).await;
    cluster.restart(leader).await;
    eventually("the returned node has caught up", || {
        sessions(cluster.node(leader)) == opened(101)
    })
    .await;

    // All nodes, killed at once, come back with all entries.
    for id in cluster.ids() {
        cluster.kill(id);
    }
    for id in cluster.ids() {
        cluster.restart(id).await;
    }
    let third = cluster.barrier().await;
    assert_eq!(sessions(cluster.node(third)), opened(101));
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn a_node_that_was_away_too_long_gets_a_snapshot() {
    let mut cluster = Cluster::start(3, |options| {
        options.wal.file_bytes = 32 << 10;
        options.snapshot_entries = 100;
        options.keep_log_bytes = 32 << 10;
        options.flush_age_ms = 100;
    })
    .await;
    let leader = cluster.leader().await;
    cluster.open_sessions(1..11).await;
    let others = cluster.others(leader);
    let away = others[0];
    let stays = others[1];
    // Wait for entries in flight, which could otherwise reach the node's log after its last index is read.
    eventually("the node that will be away has all", || {
        sessions(cluster.node(away)) == opened(11)
    })
    .await;
    let last_seen = cluster.node(away).consensus().status().last_log.unwrap();
    cluster.kill(away);
    // openraft purges when something is acknowledged, so writes are needed. Both nodes purge, since either
    // may lead when the third comes back.
    let mut next = 11;
    let purged = |cluster: &Cluster, node| cluster.node(node).consensus().status().purged;
    while purged(&cluster, leader).min(purged(&cluster, stays)) <= Some(last_seen + 1) {
        assert!(next < 40_000, "the log is purged beyond what the absent node has");
        cluster.open_sessions(next..next + 100).await;
        next += 100;
    }
    cluster.restart(away).await;
    // An installed state becomes visible before its effects are announced.
    let mut told = Vec::new();
    eventually("the returned node has caught up by a snapshot", || {
        told.extend(cluster.node_mut(away).take_effects());
        told.iter().any(is_installed) && sessions(cluster.node(away)) == opened(next)
    })
    .await;
    // The installed state survives a restart, and the log continues after it.
    cluster.open_sessions(next..next + 10).await;
    cluster.kill(away);
    cluster.restart(away).await;
    eventually("the node has everything again", || {
        sessions(cluster.node(away)) == opened(next + 10)
    })
    .await;
    let bytes = cluster.node(away).consensus().status().log.bytes;
    assert!(bytes < 600 << 10, "the log is kept short: {bytes} bytes");
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn a_wiped_node_is_replaced_by_its_next_incarnation() {
    let mut cluster = Cluster::start(3, steady).await;
    cluster.open_sessions(1..21).await;
    let leader = cluster.leader().await;
    let gone = cluster.others(leader)[0];
    cluster.kill(gone);
    let fresh = cluster.start_wiped(gone).await;

    // At the old address: messages for the former incarnation are refused.
    let request = openraft::raft::VoteRequest::<TypeConfig>::new(super::vote(99, 1), None);
    let message = to_wire(&Addressed {
        to: VoterId(gone),
        body: request,
    });
    let consensus = cluster.node(fresh).consensus();
    assert!(consensus.is_empty());
    let refused = consensus.vote(message).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
    assert!(consensus.is_empty());
    drop(consensus);

    let leader = cluster.leader().await;
    let consensus = cluster.node(leader).consensus();
    consensus.add_learner(cluster.node(fresh).member()).await.unwrap();
    eventually("the learner has caught up", || {
        sessions(cluster.node(fresh)) == opened(21)
    })
    .await;
    let voters: BTreeSet<_> = cluster.ids().into_iter().filter(|id| *id != gone).collect();
    consensus.change_voters(voters.clone()).await.unwrap();
    assert_eq!(consensus.voter_sets(), VoterSets::from_iter([voters]));
    drop(consensus);
    cluster.open_sessions(21..31).await;
    eventually("the new voter has everything", || {
        sessions(cluster.node(fresh)) == opened(31)
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn next_leader_completes_voter_change() {
    let mut cluster = Cluster::start(3, steady).await;
    cluster.open_sessions(1..2).await;
    let leader = cluster.leader().await;
    let next = cluster.others(leader)[0];
    let remaining = BTreeSet::from([leader, next]);
    let consensus = cluster.node(leader).consensus();
    for id in cluster.ids() {
        cluster.node(id).flush_delay_ms().store(300, Ordering::Relaxed);
    }
    {
        // The caller that would propose the second entry is cancelled before the first entry is committed.
        let change = consensus.change_voters(remaining.clone());
        let is_half = eventually("there are two configurations", || {
            consensus.voter_sets().are_changing()
        });
        tokio::select! {
            biased;
            () = is_half => {}
            changed = change => panic!("it was not stopped half-way: {changed:?}"),
        }
    }
    for id in cluster.ids() {
        cluster.node(id).flush_delay_ms().store(0, Ordering::Relaxed);
    }
    drop(consensus);
    cluster.hand_leadership_to(next).await;
    cluster.open_sessions(2..3).await;
    let consensus = cluster.node(next).consensus();
    assert!(
        consensus.voter_sets().are_changing(),
        "it does not complete itself"
    );
    consensus.finish_change().await.unwrap();
    assert_eq!(consensus.voter_sets(), VoterSets::from_iter([remaining]));
    assert_eq!(
        consensus.members().len(),
        3,
        "the former voter is kept as a learner"
    );
    drop(consensus);
    cluster.shutdown().await;
}

/// Makes the command for a new file with `payload` inside.
pub fn create_inline(session: u64, sequence: u64, name: &str, payload: Bytes) -> (LogCommand, ChunkId) {
    let id = ChunkId {
        session: SessionId(session),
        counter: sequence,
    };
    let length = payload.len() as u32;
    let chunk = NewChunk {
        id,
        length,
        sha256: Sha256::of(&payload),
        body: ChunkBody::Inline(payload),
    };
    let create = Operation::Create {
        parent: Target::Inode(InodeNumber::ROOT),
        name: Name::new(name.as_bytes().to_vec()).unwrap(),
        inode: NewInode {
            kind: NewKind::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
        },
        existing: IfExists::Refuse,
    };
    let extent = Extent {
        file_offset: 0,
        length,
        chunk: id,
        chunk_offset: 0,
    };
    let write = Operation::Write {
        inode: Target::Created(0),
        extents: vec![extent],
        mtime: None,
        privileges: Privileges::Keep,
    };
    let mutation = Mutation {
        request: RequestId {
            session: SessionId(session),
            lane: Lane(0),
            sequence,
        },
        chunk_low_water: 0,
        command: Command {
            chunks: vec![chunk],
            operations: vec![create, write],
        },
    };
    let command = LogCommand {
        stamp: Timestamp::default(),
        body: LogBody::Call(mutation),
    };
    (command, id)
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn outdated_command_is_not_proposed() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    cluster.open_sessions(1..2).await;
    let (command, _) = create_inline(1, 1, "file", Bytes::from_static(b"x"));
    let refused = loop {
        let leader = cluster.leader().await;
        let consensus = cluster.node(leader).consensus();
        match consensus.propose_if(command.clone(), false, || false).await {
            Err(ProposeError::NotLeader { .. } | ProposeError::Unavailable { .. }) => {}
            other => break other,
        }
    };
    assert!(matches!(refused, Err(ProposeError::Overtaken)), "{refused:?}");
    // The lane has no result for the command, so it is executed now.
    let result = cluster.propose(command).await;
    assert!(matches!(result, ApplyResult::Outcome(Ok(_))), "{result:?}");
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn content_inside_commands_reaches_every_content_store_and_outlives_a_kill() {
    let mut cluster = Cluster::start(3, |options| options.flush_age_ms = 600_000).await;
    cluster.open_sessions(1..2).await;
    let payload = Bytes::from(vec![7; INLINE_BYTES_MAX as usize]);
    let mut chunks = Vec::new();
    for sequence in 1..21 {
        let (command, id) = create_inline(1, sequence, &format!("file {sequence}"), payload.clone());
        let result = cluster.propose(command.clone()).await;
        assert!(matches!(result, ApplyResult::Outcome(Ok(_))), "{result:?}");
        // Sent again, the command gets the same response and takes effect only once (P4).
        assert_eq!(cluster.propose(command).await, result);
        chunks.push(id);
    }
    for id in cluster.ids() {
        cluster.kill(id);
    }
    for id in cluster.ids() {
        cluster.restart(id).await;
    }
    cluster.leader().await;
    cluster.barrier().await;
    for node in cluster.ids() {
        eventually("every node holds every chunk", || {
            chunks.iter().all(|id| {
                let held = cluster.node(node).content().read_whole(*id);
                held.is_ok_and(|chunk| *chunk.payload() == payload)
            })
        })
        .await;
    }
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn the_overlay_does_not_outgrow_the_free_space() {
    let mut cluster = Cluster::start(1, |options| options.flush_age_ms = 600_000).await;
    let leader = cluster.leader().await;
    for session in 1..600 {
        // Maintenance keeps replacing this with the real figure.
        cluster.node(leader).consensus().0.flusher.set_free_bytes(4 << 20);
        cluster.open_sessions(session..session + 1).await;
        assert!(cluster.node(leader).metadata().overlay_page_bytes() < 2 << 20);
    }
    cluster.shutdown().await;
}

/// Maximum time to wait for a log to be purged.
const PURGED_WITHIN: Duration = Duration::from_secs(60);

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn a_snapshot_leaves_the_content_that_the_log_alone_had() {
    let mut cluster = Cluster::start(3, |options| {
        options.wal.file_bytes = 32 << 10;
        options.snapshot_entries = 100;
        options.keep_log_bytes = 32 << 10;
        options.flush_age_ms = 600_000;
    })
    .await;
    cluster.open_sessions(1..2).await;
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    let holder = others[0];
    let next_leader = others[1];
    cluster.kill(next_leader);
    let payload = Bytes::from(vec![7; 3000]);
    let (command, chunk) = create_inline(1, 1, "file", payload.clone());
    let result = cluster.propose(command).await;
    assert!(matches!(result, ApplyResult::Outcome(Ok(_))), "{result:?}");
    let acknowledged = cluster.node(leader).consensus().status().last_log.unwrap();
    // The node has acknowledged the entry. A power failure loses all unflushed data, so only the log remains.
    cluster.kill(holder);
    std::fs::remove_dir_all(cluster.node(holder).content_directory()).unwrap();
    cluster.restart(next_leader).await;
    cluster.open_sessions(2..3).await;
    // A leader that did not write the entry itself does not report to the holder that it is committed.
    cluster.hand_leadership_to(next_leader).await;
    let mut next = 3;
    let purged = |cluster: &Cluster, node| cluster.node(node).consensus().status().purged;
    let begun = Instant::now();
    while purged(&cluster, leader).min(purged(&cluster, next_leader)) <= Some(acknowledged + 1) {
        // A log is purged only after its entries are flushed, which a busy disk or CPU delays.
        assert!(
            begun.elapsed() < PURGED_WITHIN,
            "the log is purged beyond what the absent node has"
        );
        cluster.open_sessions(next..next + 100).await;
        next += 100;
    }
    cluster.restart(holder).await;
    let mut told = Vec::new();
    eventually("the returned node has caught up by a snapshot", || {
        told.extend(cluster.node_mut(holder).take_effects());
        told.iter().any(is_installed) && sessions(cluster.node(holder)) == opened(next)
    })
    .await;
    let applied = |effects: &AppliedEffects| matches!(effects, AppliedEffects::Entries { named, .. } if named.contains(&chunk));
    assert!(!told.iter().any(applied), "the entry itself was not applied");
    let held = cluster.node(holder).content().read_whole(chunk).unwrap();
    assert_eq!(*held.payload(), payload);
    assert!(cluster.node(holder).content().holds(chunk), "on disk");
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn the_log_keeps_inline_data_until_the_chunk_store_opens() {
    let mut cluster = Cluster::start(1, |options| {
        options.wal.file_bytes = 32 << 10;
        options.snapshot_entries = 20;
        options.keep_log_bytes = 0;
    })
    .await;
    cluster.open_sessions(1..2).await;
    let node = cluster.leader().await;
    cluster.node_mut(node).opens_late = true;
    let status = |cluster: &Cluster| cluster.node(node).consensus().status();
    let payload = Bytes::from(vec![7; 20_000]);
    let mut chunks = Vec::new();
    let mut first_index = None;
    for sequences in [1..40, 40..80] {
        cluster.kill(node);
        cluster.restart(node).await;
        for sequence in sequences {
            let (command, id) = create_inline(1, sequence, &format!("file {sequence}"), payload.clone());
            let result = cluster.propose(command).await;
            assert!(matches!(result, ApplyResult::Outcome(Ok(_))), "{result:?}");
            chunks.push(id);
            first_index = first_index.or(status(&cluster).last_log);
        }
        // The next start replays none of these entries.
        let metadata = cluster.node(node).metadata();
        eventually("the metadata is flushed", || {
            metadata.durable_position() == metadata.position()
        })
        .await;
        assert!(status(&cluster).purged < first_index);
        let kept_bytes = cluster.node(node).consensus().kept_by_log_bytes();
        assert!(kept_bytes >= (chunks.len() * payload.len()) as u64);
    }
    // The log decides, whatever a client has put under the same ID.
    let false_chunk = quorumfs_proto::Chunk::new(chunks[0], Bytes::from_static(b"false")).unwrap();
    cluster.node(node).content().append(&false_chunk).unwrap();

    cluster.node(node).attach_content();
    assert_eq!(cluster.node(node).consensus().kept_by_log_bytes(), 0);
    let content = cluster.node(node).content();
    for id in chunks {
        assert!(content.holds(id));
        assert_eq!(*content.read_whole(id).unwrap().payload(), payload);
    }
    eventually("the log is purged", || status(&cluster).purged > first_index).await;
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn readers_share_barrier_rounds() {
    let mut cluster = Cluster::start(3, steady).await;
    let leader = cluster.leader().await;
    let consensus = cluster.node(leader).consensus();
    for number in 1..20 {
        cluster.open_sessions(number..number + 1).await;
        let readers = (0..50).map(|_| {
            let consensus = consensus.clone();
            tokio::spawn(async move { consensus.barrier().await })
        });
        for reader in futures::future::join_all(readers).await {
            reader.unwrap().unwrap();
        }
        assert_eq!(sessions(cluster.node(leader)), opened(number + 1));
    }
    let rounds = consensus.0.barrier.rounds();
    assert!(rounds < 19 * 50 / 2, "{rounds} rounds for 950 readers");
    drop(consensus);
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn readers_share_a_replaceable_stream() {
    let mut cluster = Cluster::start(3, steady).await;
    let leader = cluster.leader().await;
    cluster.barrier().await;
    let consensus = cluster.node(leader).consensus();
    let voter = cluster.others(leader)[0];
    let dead = cluster.others(leader)[1];
    cluster.kill(dead);
    let before = cluster.node(voter).append_streams();
    for _ in 0..200 {
        consensus.barrier().await.unwrap();
    }
    // Each heartbeat also opens a stream.
    let streams = cluster.node(voter).append_streams() - before;
    assert!(streams < 50, "{streams} streams for 200 readers");
    cluster.kill(voter);
    cluster.restart(voter).await;
    cluster.barrier().await;
    drop(consensus);
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn a_leader_without_a_quorum_says_so_and_serves_no_reads() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    let leader = cluster.leader().await;
    cluster.open_sessions(1..2).await;
    // The responses to this barrier must not count for the next one.
    cluster.barrier().await;
    for id in cluster.others(leader) {
        cluster.kill(id);
    }
    let consensus = cluster.node(leader).consensus();
    let read = tokio::time::timeout(Duration::from_secs(20), consensus.barrier()).await;
    assert!(matches!(read, Ok(Err(_))), "{read:?}");
    eventually("it says that no quorum answers", || !consensus.status().writable).await;
    eventually("it does not take itself for the leader", || {
        !consensus.is_leader() && consensus.leader().is_none()
    })
    .await;
    drop(consensus);
    let back = cluster.others(leader)[0];
    cluster.restart(back).await;
    cluster.open_sessions(2..3).await;
    cluster.barrier().await;
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn leadership_moves_to_chosen_node() {
    // With these settings, only a transfer changes the leader.
    let mut cluster = Cluster::start(3, steady).await;
    let leader = cluster.leader().await;
    cluster.open_sessions(1..5).await;
    let to = cluster.others(leader)[0];
    cluster.hand_leadership_to(to).await;
    cluster.open_sessions(5..9).await;
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn a_leader_whose_disk_is_slow_hands_leadership_on() {
    // Every flush counts as slow, so the first leader transfers leadership immediately.
    let mut cluster = Cluster::start(3, |options| options.slow_flush_ms = 0).await;
    eventually("leadership was handed on", || {
        let mut terms = cluster.running().map(|node| node.consensus().term());
        terms.any(|term| term > 1)
    })
    .await;
    cluster.open_sessions(1..5).await;
    cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn lost_log_needs_new_incarnation() {
    let mut cluster = Cluster::start(1, |options| options.flush_age_ms = 50).await;
    cluster.open_sessions(1..5).await;
    let only = cluster.ids()[0];
    eventually("the metadata is on disk", || {
        cluster.node(only).consensus().status().durable > 0
    })
    .await;
    cluster.kill(only);
    std::fs::remove_dir_all(cluster.node(only).log_directory()).unwrap();
    let started = cluster.try_restart(only).await;
    assert_matches!(started, Err(ConsensusError::LogLost { .. }));
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn oversized_command_waits_its_turn() {
    let cluster = Cluster::start(3, |options| options.admission_bytes_max = 64 << 10).await;
    let proposals = (0..64).map(|number| cluster.propose(open_session(1000 + number, "d".repeat(30 << 10))));
    for decided in futures::future::join_all(proposals).await {
        assert_eq!(decided, ApplyResult::Done);
    }
    // The command exceeds the admission limit, so it is admitted alone.
    let large = cluster.propose(open_session(5000, "d".repeat(200 << 10))).await;
    assert_eq!(large, ApplyResult::Done);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inline_data_replaces_a_false_put() {
    let cluster = Cluster::start(1, steady).await;
    let (command, id) = create_inline(1, 1, "file", "logged".into());
    let content = cluster.node(cluster.leader().await).content();
    content
        .put(quorumfs_proto::Chunk::new(id, "forged".into()).unwrap())
        .await
        .unwrap();
    cluster.propose(open_session(1, "one")).await;
    cluster.propose(command).await;
    assert_eq!(*content.read_whole(id).unwrap().payload(), "logged");
    cluster.shutdown().await;
}
