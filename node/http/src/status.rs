//! Builds the response to `GET /status` from local state only, so that it works without a quorum.

use quorumfs_api::status::{StatusChunks, StatusContent, StatusLog, StatusNode, StatusReport, StatusSpace};
use quorumfs_node_status::metrics::report::reported_role;
use quorumfs_proto::Member;

use super::public_buckets::public_buckets;
use quorumfs_consensus::Role;
use quorumfs_node_shared::node::{Node, OPEN_WARNING};

/// Returns the status, except for the fields that the gateway adds.
pub fn status(node: &Node, s3_endpoint: Option<String>) -> StatusReport {
    let health = node.health();
    let nothing = StatusReport {
        cluster_id: node.membership().map(|known| known.cluster.to_string()),
        version: env!("CARGO_PKG_VERSION").into(),
        node: about(node.own()),
        s3_endpoint,

        writable: health.is_writable(),
        reason: health.why_unavailable().or_else(|| node.warning()),
        health: Some(health),
        space_advice: node.space_advice(),
        open: node.is_open_until_token().then(|| OPEN_WARNING.into()),
        tasks: node.tasks().report(),
        ..StatusReport::default()
    };
    let Some(parts) = node.parts() else {
        return nothing;
    };
    let consensus = parts.context.consensus.status();
    let space = parts.space.own().once_open();
    let recovery = parts.recovery.status();
    let content = parts.context.content.flush_counts();
    StatusReport {
        cluster_id: Some(parts.context.consensus.cluster().to_string()),
        feature_level: Some(parts.context.feature_level()),
        role: reported_role(consensus.role),
        is_leader: consensus.role == Role::Leader,
        leader: parts.context.consensus.leader().as_ref().map(about),
        members: parts.context.consensus.members().iter().map(about).collect(),
        outdated_settings: parts.relocations.outdated_settings(),
        term: Some(consensus.term),
        applied_index: consensus.applied,
        committed_index: consensus.committed,
        snapshot_index: consensus.snapshot,
        purged_index: consensus.purged,
        chunks: Some(StatusChunks {
            held: recovery.held_chunks,
            bytes: recovery.held_bytes,
            missing: recovery.missing_chunks,
            referenced: recovery.referenced_chunks,
        }),
        wal: Some(StatusLog {
            bytes: consensus.log.bytes,
            flushes: consensus.log.flushes,
            entries_flushed: consensus.log.entries_flushed,
        }),
        content: Some(StatusContent {
            flushes: content.flushes,
            puts: content.puts,
        }),
        space: Some(StatusSpace {
            capacity_bytes: space.capacity_bytes,
            available_bytes: space.available_bytes,
            has_space: space.has_space(),
        }),
        cluster_space: Some(parts.space.figures()),
        snapshots: Some(parts.snapshots.in_use()),
        backups: Some(parts.backup_jobs()),
        sessions: Some(parts.context.view().living_count()),
        clock: Some(parts.health.clock().report()),
        frees_directories: parts.context.view().is_removing_tree().ok(),
        public_buckets: Some(Vec::from_iter(
            public_buckets(&parts.context.view())
                .into_iter()
                .map(|(_, bucket)| bucket),
        )),
        ..nothing
    }
}

fn about(member: &Member) -> StatusNode {
    StatusNode {
        slot: member.id.slot,
        incarnation: format!("{:016x}", member.id.incarnation),
        grpc_address: member.addresses.grpc.clone(),
        http_address: member.addresses.http.clone(),
    }
}
