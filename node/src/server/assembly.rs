//! Creates a node's components, each after those that it uses. A `start` function also starts the component's
//! background work.

use std::sync::Arc;
use std::time::Duration;

use quorumfs_consensus::AppliedEffects;
use quorumfs_node_cluster::clock::ClockMonitor;
use quorumfs_node_cluster::config::Config;
use quorumfs_node_cluster::health::HealthMonitor;
use quorumfs_node_cluster::integrity::audit::Auditor;
use quorumfs_node_cluster::integrity::repair::Repair;
use quorumfs_node_cluster::integrity::shrink;
use quorumfs_node_cluster::integrity::sweep::Sweeper;
use quorumfs_node_cluster::membership::bootstrap::watch_members;
use quorumfs_node_cluster::membership::changes::MembershipChanges;
use quorumfs_node_cluster::membership::features;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::recovery::Recovery;
use quorumfs_node_cluster::replication::space::SpaceMonitor;
use quorumfs_node_leader::calls::LeaderCalls;
use quorumfs_node_leader::compaction::Compactor;
use quorumfs_node_leader::eviction;
use quorumfs_node_leader::journal;
use quorumfs_node_leader::leadership::Leadership;
use quorumfs_node_leader::leases::Leases;
use quorumfs_node_leader::omissions::OmissionWorker;
use quorumfs_node_leader::read::ReadPath;
use quorumfs_node_leader::rebalance::Rebalancer;
use quorumfs_node_leader::rewrite::Rewriter;
use quorumfs_node_leader::sessions::SessionTracker;
use quorumfs_node_leader::snapshots::SnapshotKeeper;
use quorumfs_node_leader::write::WritePath;
use quorumfs_node_storage::disk_reads::DiskReads;
use quorumfs_node_storage::{DiskManager, Mover};
use tokio::sync::{Mutex, mpsc};
use tracing::{debug, warn};

use quorumfs_node_shared::node::{Components, Node};

/// What exists once the stores are open and Raft runs.
pub(super) struct OpenState {
    pub context: Arc<Context>,
    pub disk_manager: Arc<DiskManager>,
    /// Raft reports to the leases from its first entry on.
    pub leases: Arc<Leases>,
    pub applied: mpsc::Receiver<AppliedEffects>,
}

pub(super) fn assemble(config: &Config, node: &Arc<Node>, state: OpenState) -> Components {
    let context = &state.context;
    let leases = state.leases;
    let tasks = node.tasks();

    // This node's replicas.
    let recovery = Recovery::start(context, config.recovery_bytes_per_s);
    let space = SpaceMonitor::start(context, &recovery);
    let repair = Repair::start(context, &recovery, config);
    let sweeper = Sweeper::start(context, &repair, Duration::from_secs(config.sweep_interval_s));
    start_mover(context, repair.clone());
    shrink::start(context);
    let dispatch = EffectDispatch {
        applied: Arc::new(Mutex::new(state.applied)),
        recovery: recovery.clone(),
        sweeper: sweeper.clone(),
    };
    tasks.supervise("applied-effects", dispatch, dispatch_effects);

    // The members.
    let clock = ClockMonitor::new(config.ntp.clone(), Duration::from_millis(config.ntp_interval_ms));
    clock.start(tasks);
    let probe_interval = Duration::from_millis(config.probe_interval_ms);
    let health = HealthMonitor::new(context, probe_interval, &clock, &space);
    let membership_changes = MembershipChanges::start(context, &health, &space);
    features::start(context, &space);

    // The clients' requests, and the leader's maintenance.
    let sessions = SessionTracker::start(context, &space);
    let write_path = WritePath::new(context, &recovery, &space, &leases, node.metrics());
    let read_path = Arc::new(ReadPath {
        context: context.clone(),
        begins_schedule: config.usual_schedule,
        query_reads: DiskReads::default(),
        recovery: recovery.clone(),
        repair: repair.clone(),
        space: space.clone(),
    });
    let rewriter = Rewriter::new(&write_path, &read_path, &sessions);
    let snapshots = SnapshotKeeper::start(
        context,
        &write_path,
        &space,
        &sweeper,
        &clock,
        config.usual_schedule,
    );
    let compactor = Arc::new(Compactor {
        rewriter: rewriter.clone(),
        read_path: read_path.clone(),
        write_path: write_path.clone(),
        health: health.clone(),
        metrics: node.metrics().clone(),
    });
    compactor.start();
    journal::start(context, &write_path, &space);
    let calls = Arc::new(LeaderCalls {
        context: context.clone(),
        sessions: sessions.clone(),
        leases: leases.clone(),
        names: Default::default(),

        rewriter,
        write_path: write_path.clone(),
        read_path: read_path.clone(),
        snapshots: snapshots.clone(),
    });
    eviction::start(&calls);
    quorumfs_node_shared::identities::keeper::start(&calls);
    node.sightings().start(context);

    Components {
        auditor: start_auditor(context, config, node.clone()),
        relocations: watch_members(context, config, node.own(), &node.waiting_for),
        leadership: Leadership::start(
            context,
            config.profile.leader_priority,
            &health,
            &membership_changes,
        ),
        rebalancer: Rebalancer::start(context, &health, &space, &membership_changes),
        omissions: OmissionWorker::start(context, compactor, &snapshots),
        calls,
        context: state.context,
        disk_manager: state.disk_manager,
        write_path,
        snapshots,
        read_path,
        recovery,
        repair,
        sweeper,
        space,
        leases,
        membership_changes,
        sessions,
        health,
    }
}

fn start_mover(context: &Context, repair: Arc<Repair>) {
    let mover = Mover {
        disks: context.content.clone(),
        report_corrupt: Box::new(move |id, reason| {
            let repair = repair.clone();
            Box::pin(async move { repair.report_corrupt(id, reason).await })
        }),
    };
    mover.start(&context.tasks);
}

fn start_auditor(context: &Arc<Context>, config: &Config, node: Arc<Node>) -> Arc<Auditor> {
    let interval = Duration::from_secs(config.audit_interval_s);
    Auditor::start(context, interval, move |index| {
        if let Err(failed) = node.directory().note_contradicted(index) {
            warn!(%failed, "cannot record that the metadata differs from the majority's");
        }
    })
}

/// The source of the effects of applied entries, and their receivers.
#[derive(Clone)]
struct EffectDispatch {
    applied: Arc<Mutex<mpsc::Receiver<AppliedEffects>>>,
    recovery: Arc<Recovery>,
    sweeper: Arc<Sweeper>,
}

/// Tells recovery and the sweeper which chunks the applied entries have referenced or released.
async fn dispatch_effects(dispatch: EffectDispatch) {
    let EffectDispatch {
        applied,
        recovery,
        sweeper,
    } = dispatch;
    let mut applied = applied.lock().await;
    while let Some(effects) = applied.recv().await {
        if let AppliedEffects::Entries { index, named, dead } = &effects {
            for chunk in named {
                debug!(target: "chunks", %chunk, index, "a file refers to it");
            }
            for chunk in dead {
                debug!(target: "chunks", %chunk, index, "no file refers to it any more");
            }
            sweeper.dead(dead);
        }
        recovery.on_applied(&effects);
    }
    // The node is stopping. Returning would be reported as a task failure.
    std::future::pending().await
}
