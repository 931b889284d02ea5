//! The node as the API layer sees it: its identity and, once it knows its cluster, its components.
//!
//! This module depends neither on the API layer nor on the code that builds the components.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use crate::sightings::Sightings;
use parking_lot::Mutex;
use quorumfs_api::backups::BackupJobView;
use quorumfs_api::health::ClusterHealth;
use quorumfs_api::membership::check_spelling;
use quorumfs_api::metrics::{ClusterIndicators, MetricsReport};
use quorumfs_api::time::rfc3339;
use quorumfs_proto::{Member, Name};
use tokio::sync::Notify;

use quorumfs_consensus::Consensus;
use quorumfs_metadata::backups::Job;
use quorumfs_metadata::{Lineage, View};
use quorumfs_node_cluster::config::Config;
use quorumfs_node_cluster::health::{HealthMonitor, Outage};
use quorumfs_node_cluster::integrity::audit::Auditor;
use quorumfs_node_cluster::integrity::repair::Repair;
use quorumfs_node_cluster::integrity::sweep::Sweeper;
use quorumfs_node_cluster::membership::bootstrap::{Invitation, WaitReason};
use quorumfs_node_cluster::membership::changes::MembershipChanges;
use quorumfs_node_cluster::membership::first_layout::OwnProfile;
use quorumfs_node_cluster::membership::identity::{DataDirectory, Membership};
use quorumfs_node_cluster::membership::relocation::Relocations;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::lost::LostChunks;
use quorumfs_node_cluster::replication::recovery::Recovery;
use quorumfs_node_cluster::replication::space::SpaceMonitor;
use quorumfs_node_leader::calls::LeaderCalls;
use quorumfs_node_leader::leadership::Leadership;
use quorumfs_node_leader::leases::Leases;
use quorumfs_node_leader::metrics::Metrics;
use quorumfs_node_leader::omissions::OmissionWorker;
use quorumfs_node_leader::read::ReadPath;
use quorumfs_node_leader::rebalance::Rebalancer;
use quorumfs_node_leader::sessions::SessionTracker;
use quorumfs_node_leader::snapshots::SnapshotKeeper;
use quorumfs_node_leader::space_advice::space_advice;
use quorumfs_node_leader::write::WritePath;
use quorumfs_node_status::cluster_health::{Assessment, BackupRestore, Facts, Hardware, Obstacle, assess};
use quorumfs_node_status::history::History;
use quorumfs_node_status::metrics::report;
use quorumfs_node_status::notifier::{Notifier, Observation};
use quorumfs_node_storage::DiskManager;
use quorumfs_runtime::Tasks;
use quorumfs_runtime::tls::ending;
use quorumfs_runtime::wall_clock::unix_ms;
use quorumfs_wire as wire;

/// The warning for a cluster that [requires no tokens yet](Node::is_open_until_token).
pub const OPEN_WARNING: &str = "HTTP requests need no token, because this cluster predates tokens: anyone who can reach the port can read \
 and modify every file; run `quorumfs token create` to require tokens";

const ROTATION_NOTICE: &str =
    "the CA is being replaced; `quorumfs tls rotate` shows the progress and continues";

/// The state of a node that its gRPC and HTTP services share.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Node {
    own: Member,
    /// What the node's settings say about its place in the cluster.
    pub profile: OwnProfile,
    directory: DataDirectory,
    /// The reason for which the node waits.
    pub waiting_for: WaitReason,
    /// The problem with the node's state, while the node waits to be rebuilt.
    trouble: Mutex<Option<String>>,
    /// The cell that receives a leader's invitation to join its cluster.
    pub invitation: Invitation,
    metrics: Arc<Metrics>,
    /// The node's history of the last hour.
    pub history: History,
    notifier: Notifier,
    tasks: Arc<Tasks>,
    /// The signal at which all streams of clients check their tokens and their views of the cluster.
    pub stream_checks: Notify,
    sightings: Arc<Sightings>,
    parts: OnceLock<Components>,
    /// Set instead of the components if the metadata is lost but the log is intact. The node then only votes.
    log_only: OnceLock<Consensus>,
    /// The history of the metadata when it was opened.
    first_lineage: OnceLock<Lineage>,
}

/// A type-erased reference to the node, for the gRPC services. Without `dyn`, the compiler would check every
/// component for `Send` and `Sync` in each service method, which doubles the time to type-check the services'
/// crate.
pub type NodeHandle = Arc<dyn Deref<Target = Node> + Send + Sync>;

/// The components of a node that knows its cluster.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Components {
    /// The log, the stores and the other members.
    pub context: Arc<Context>,
    /// Adds and removes disks.
    pub disk_manager: Arc<DiskManager>,
    /// The write path.
    pub write_path: Arc<WritePath>,
    /// Takes scheduled snapshots and frees deleted ones.
    pub snapshots: Arc<SnapshotKeeper>,
    /// Completes exclusions and purges.
    pub omissions: Arc<OmissionWorker>,
    /// The read path.
    pub read_path: Arc<ReadPath>,
    /// Fetches missing chunks.
    pub recovery: Arc<Recovery>,
    /// Verifies held chunks and replaces corrupt replicas.
    pub repair: Arc<Repair>,
    /// Compares the metadata of all nodes.
    pub auditor: Arc<Auditor>,
    /// Frees dead chunks.
    pub sweeper: Arc<Sweeper>,
    /// Tracks which nodes have space.
    pub space: Arc<SpaceMonitor>,
    /// Tracks which sessions may serve data from their caches.
    pub leases: Arc<Leases>,
    /// Executes commands and queries under the lease protocol.
    pub calls: Arc<LeaderCalls>,
    /// Adds and removes members.
    pub membership_changes: Arc<MembershipChanges>,
    /// Maintains the layout table.
    pub rebalancer: Arc<Rebalancer>,
    /// Decides which node should lead.
    pub leadership: Arc<Leadership>,
    /// Finds members with new addresses.
    pub relocations: Arc<Relocations>,
    /// Tracks which clients are alive.
    pub sessions: Arc<SessionTracker>,
    /// Tracks the members' reachability, status reports and clocks.
    pub health: Arc<HealthMonitor>,
}

impl Components {
    /// Returns the chunks that this node or any other member has found to be lost.
    pub fn lost_chunks(&self) -> LostChunks {
        LostChunks::combine(
            self.context.consensus.id(),
            self.recovery.lost(),
            &self.health.members(),
            &self.context.placement.snapshot(),
        )
    }

    /// Returns the backup jobs according to this node's own metadata, sorted by name.
    pub fn backup_jobs(&self) -> Vec<BackupJobView> {
        let view = self.context.view();
        let mut jobs = Vec::from_iter(
            view.backup_jobs()
                .map(|(_, job)| self.describe_backup_job(&view, job)),
        );
        jobs.sort_by(|one, other| one.name.cmp(&other.name));
        jobs
    }

    fn unfinished_restores(&self) -> Vec<BackupRestore> {
        let view = self.context.view();
        let restores = view.restores().unwrap_or_default().into_iter();
        Vec::from_iter(restores.filter_map(|restore| {
            let attempt = restore.attempt?;
            let names = Vec::from_iter(restore.path.iter().map(Name::to_string));
            Some(BackupRestore {
                path: format!("/{}", names.join("/")),
                generation: attempt.generation,
                may_be_running: view.mount_token(attempt.token).is_some(),
            })
        }))
    }

    /// Describes a job of `view`.
    pub fn describe_backup_job(&self, view: &View, job: &Job) -> BackupJobView {
        let name_of = |id| {
            Some(
                view.snapshots()
                    .find(|snapshot| snapshot.id == id)?
                    .name
                    .to_string(),
            )
        };
        let names = job.settings.directory.iter();
        BackupJobView {
            name: job.settings.name.clone(),
            directory: Vec::from_iter(names.map(Name::to_string)).join("/"),
            interval_s: job.settings.interval_s,
            created: rfc3339(job.created),
            base: job.base.and_then(name_of),
            pending: job.run.and_then(|run| name_of(run.snapshot)),
            running_since: job.run.map(|run| rfc3339(run.began)),
            last_success: job.last_success.map(rfc3339),
            last_success_unix_s: job.last_success.map(|time| time.seconds),
            last_verification: job.last_verification.map(rfc3339),
            last_error: job.last_error.as_ref().map(|(_, text)| text.clone()),
            last_error_time: job.last_error.as_ref().map(|(time, _)| rfc3339(*time)),
            overdue: job.is_overdue(self.snapshots.observed_s()),
        }
    }

    /// Returns the number of entries in all recovery directories, according to this node's own metadata. A
    /// query through a session would need a quorum, and could wait for the write leases of a silent mount.
    fn recovered_incidents(&self) -> u64 {
        let directories = self.context.view().recovery_directories();
        directories.iter().map(|(_, incidents)| incidents).sum()
    }

    /// Returns the paths of the first few recovery directories that have incidents.
    fn recovery_paths(&self) -> Vec<String> {
        const PATHS_MAX: usize = 5;
        let view = self.context.view();
        let directories = view.recovery_directories().into_iter().take(PATHS_MAX);
        // Unreadable metadata is reported elsewhere, by `Node::trouble`.
        let paths = directories.filter_map(|(directory, _)| view.directory_path(directory, &[]).ok()?);
        paths
            .map(|path| path.iter().map(|name| format!("/{name}")).collect())
            .collect()
    }
}

impl Node {
    /// Creates a node that does not know its cluster yet.
    pub fn new(own: Member, config: &Config, directory: DataDirectory, tasks: Arc<Tasks>) -> Node {
        Node {
            own,
            profile: OwnProfile::new(&config.profile, &directory),
            notifier: Notifier::of(config),
            history: History::open(directory.path()),
            directory,
            waiting_for: WaitReason::default(),
            trouble: Mutex::default(),
            invitation: Invitation::default(),
            metrics: Arc::default(),
            tasks,
            stream_checks: Notify::new(),
            sightings: Arc::default(),
            parts: OnceLock::new(),
            log_only: OnceLock::new(),
            first_lineage: OnceLock::new(),
        }
    }

    /// Describes the settings that differ from the cluster or hinder it, and their remedies; empty if none.
    pub fn outdated_settings(&self, parts: &Components) -> String {
        let table = parts.context.placement.enabled_table();
        let slot = self.own.id.slot;
        let record = table.as_ref().and_then(|table| table.members.get(&slot));
        let ignored = record.and_then(|record| self.profile.get().difference_from(slot, record));
        let tls = parts.context.transport.certificates();
        let stuck = tls.and_then(|tls| crate::identities::own_files::why_irreplaceable(&tls));
        let spelling = table.and_then(|table| {
            // Earlier releases accepted both spellings. The node with the higher slot reports them.
            let earlier = table.members.range(..self.own.id.slot);
            let earlier = Vec::from_iter(earlier.filter_map(|(_, record)| record.zone.as_deref()));
            check_spelling(table.members.get(&self.own.id.slot)?.zone.as_deref()?, &earlier).err()
        });
        let all = [parts.relocations.outdated_settings(), ignored, stuck, spelling];
        Vec::from_iter(all.into_iter().flatten()).join("; ")
    }

    /// Returns why the files of the certificate for browsers are unusable, if they are.
    pub fn http_certificate_error(&self) -> Option<String> {
        let mut tasks = self.tasks.report().into_iter();
        tasks.find(|task| task.name == "http-certificate")?.retry_reason
    }

    /// Installs the components, which lets the services handle requests. Only the first call has an effect.
    pub fn begin(&self, parts: Components) -> &Components {
        self.parts.get_or_init(|| parts)
    }

    /// Enters log-only mode, in which the node votes but serves nothing else.
    pub fn begin_with_log_only(&self, consensus: Consensus) {
        let _ = self.log_only.set(consensus);
    }

    /// Records the history of the metadata that the node has opened.
    pub fn note_lineage(&self, lineage: Lineage) {
        let _ = self.first_lineage.set(lineage);
    }

    /// Returns the newest history of this node's metadata that could be read.
    pub fn lineage(&self) -> Lineage {
        let current = self.parts().and_then(|parts| parts.context.view().lineage().ok());
        current
            .or_else(|| self.first_lineage.get().cloned())
            .unwrap_or_default()
    }

    /// Returns the consensus in which the node takes part, with or without its state.
    pub fn consensus(&self) -> Option<&Consensus> {
        self.parts()
            .map(|parts| &parts.context.consensus)
            .or(self.log_only.get())
    }

    /// Returns cluster health from the latest known state, without contacting other nodes.
    pub fn health(&self) -> ClusterHealth {
        self.assess().health
    }

    fn assess(&self) -> Assessment {
        let obstacle = self.obstacle();
        let Some(parts) = self.parts() else {
            return assess(Facts {
                obstacle,
                ..Facts::default()
            });
        };
        let health = parts.health.report();
        let membership_conflict = self.waiting_for.lock().clone();
        let has_data = parts.recovery.referenced_bytes() > 0;
        let open = self.is_open_until_token().then(|| OPEN_WARNING.to_string());
        let stage = parts.context.view().identities().stage();
        assess(Facts {
            obstacle,
            members: parts.health.members(),
            voters: parts.context.consensus.voter_sets(),
            hardware: Some(Hardware {
                quorum: parts.context.placement.quorum(),
                spread: parts.space.spread(),
                space: parts.space.figures(),
            }),
            lost_chunks: parts.lost_chunks().ids.len() as u64,
            recovery_paths: parts.recovery_paths(),
            recovered_incidents: parts.recovered_incidents(),
            rebalance: has_data.then(|| parts.rebalancer.progress()).flatten(),
            has_data,
            backups: parts.backup_jobs(),
            restores: parts.unfinished_restores(),
            full_quotas: parts.context.view().full_quotas(),
            membership_conflict,
            partitions: health.partitions,
            clock_problems: health.clock_problems,
            space_advice: self.space_advice(),
            notices: open
                .into_iter()
                .chain(self.snapshot_recommendation())
                .chain(stage.map(|_| ROTATION_NOTICE.to_string()))
                .chain(parts.rebalancer.notices())
                .chain(self.notifier().notices())
                .chain(self.webhook_recommendation())
                .chain(parts.snapshots.why_paused())
                .chain(parts.snapshots.why_over_cap())
                .chain(parts.omissions.purge_obstacle())
                .collect(),
        })
    }

    /// Returns the notifier, after telling it of the webhook in this node's metadata.
    pub fn notifier(&self) -> &Notifier {
        if let Some(parts) = self.parts()
            && let Ok(url) = parts.context.view().webhook()
        {
            let has_leader = parts.context.consensus.why_not_participating().is_none();
            self.notifier.adopt(url, has_leader);
        }
        &self.notifier
    }

    /// Recommends a webhook for the cluster while a node's failure could go unreported.
    fn webhook_recommendation(&self) -> Option<String> {
        let parts = self.parts()?;
        if parts.context.others().is_empty() {
            return None;
        }
        self.notifier.lack_of_senders(&parts.health)
    }

    /// Returns the input of the notifier.
    pub fn observation(&self) -> Observation {
        Observation {
            cluster: self.membership().map(|known| known.cluster),
            assessment: self.assess(),
            monitor: self.parts().map(|parts| parts.health.clone()),
        }
    }

    /// Whether the node is starting, was removed or has left, and so knows nothing about the cluster.
    pub fn is_outside(&self) -> bool {
        matches!(
            self.obstacle(),
            Some(Obstacle::Starting(_) | Obstacle::Removed(_) | Obstacle::Diverged(_))
        )
    }

    /// Recommends protecting snapshots from mounts.
    fn snapshot_recommendation(&self) -> Option<String> {
        let view = self.parts()?.context.view();
        view.snapshot_settings().mounts_may_delete.then(|| {
            "root on any mount can delete automatic snapshots; to protect them from ransomware, run \
             `quorumfs snapshot settings --mounts-may-delete no`"
                .to_string()
        })
    }

    /// Returns how much space snapshots hold and how to free it, if space is low.
    pub fn space_advice(&self) -> Option<String> {
        let parts = self.parts().filter(|parts| parts.snapshots.is_short_of_space())?;
        Some(space_advice(&parts.snapshots, &parts.context.metadata))
    }

    fn obstacle(&self) -> Option<Obstacle> {
        if let Some(trouble) = self.trouble() {
            return Some(Obstacle::Corrupt(trouble));
        }
        let Some(parts) = self.parts() else {
            return Some(Obstacle::Starting(self.not_ready()));
        };
        if parts.context.consensus.has_diverged() {
            return Some(Obstacle::Diverged(self.own.id.slot));
        }
        if parts.relocations.is_removed() {
            return Some(Obstacle::Removed(
                parts.relocations.advice_after_removal().to_string(),
            ));
        }
        match parts.health.why_no_leader() {
            Some(Outage::NoLeader(reason)) => return Some(Obstacle::NoLeader(reason)),
            Some(Outage::CommitsStuck(reason)) => return Some(Obstacle::CommitsStuck(reason)),
            None => {}
        }
        if let Some(reason) = parts.space.why_full() {
            return Some(Obstacle::Full(reason.to_string()));
        }
        // A follower with a full disk does not prevent writes.
        if !parts.context.consensus.is_leader() {
            return None;
        }
        parts.context.consensus.why_no_space().map(Obstacle::Full)
    }

    /// Returns a warning for each certificate of this node or its mounts that needs renewal, with the facts
    /// behind it.
    pub fn expiring_certificates(&self) -> Vec<(String, wire::EndingCertificate)> {
        let own = self
            .parts()
            .and_then(|parts| parts.context.transport.certificates());
        let node = format!("node {}", self.own.id.slot);
        let own = own.and_then(|own| expiry_warning(&node, node.clone(), own.ends_unix_s()));
        let mounts = self.metrics.mounts.rows().into_iter().filter_map(|mount| {
            expiry_warning(
                &format!("the {}", mount.description),
                format!("the mount on {}", mount.location),
                mount.certificate_expires_unix_s?,
            )
        });
        own.into_iter().chain(mounts).collect()
    }

    /// Whether the cluster predates tokens and no token has been created since.
    pub fn is_open_until_token(&self) -> bool {
        let view = self.parts().map(|parts| parts.context.view());
        matches!(view, Some(view) if matches!(view.is_open_until_token(), Ok(true)))
    }

    /// Returns a warning for the administrator of a node that is running.
    pub fn warning(&self) -> Option<String> {
        self.trouble().or_else(|| self.waiting_for.lock().clone())
    }

    /// Returns why the node's state is unreliable, if it is.
    pub fn trouble(&self) -> Option<String> {
        self.trouble.lock().clone()
    }

    /// Records that the node's state is unreliable from now on.
    pub fn set_trouble(&self, trouble: String) {
        *self.trouble.lock() = Some(trouble);
    }

    /// Returns the node's data directory.
    pub fn directory(&self) -> &DataDirectory {
        &self.directory
    }

    /// Returns this node as a member.
    pub fn own(&self) -> &Member {
        &self.own
    }

    /// Returns the uses of credentials that this node has yet to record.
    pub fn sightings(&self) -> &Arc<Sightings> {
        &self.sightings
    }

    /// Returns the node's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Reads all the node's counters; `None` while it is starting.
    pub fn reading(&self) -> Option<MetricsReport> {
        let parts = self.parts()?;
        let recovery = parts.recovery.status();
        let (corrupt_replicas, repaired_replicas) = parts.repair.bad_and_repaired();
        let offset_us = parts.health.clock().report().offset_us;
        let locked_files = parts.context.view().locked_files();
        let (leases, recalls) = parts.leases.counts();
        let ClusterHealth {
            state,
            may_fail,
            problems,
            ..
        } = self.health();
        let indicators = ClusterIndicators {
            state,
            problems,
            may_fail,
            peers_unreachable: parts
                .health
                .members()
                .iter()
                .filter(|member| member.is_unreachable())
                .count(),
            missing_chunks: recovery.missing_chunks,
            missing_bytes: recovery.missing_bytes,
            recovery_seconds_to_go: recovery.seconds_to_go,
            lost_chunks: recovery.lost_chunks,
            recovered_incidents: parts.recovered_incidents(),
            full_quotas: parts.context.view().full_quotas(),
            backups: parts.backup_jobs(),
            corrupt_replicas,
            repaired_replicas,
            clock_offset_s: offset_us.map(|offset_us| offset_us as f64 / 1e6),
            sessions: parts.context.view().living_count(),
            locked_files: locked_files.unwrap_or_default(),
            leases,
            recalls,
        };

        Some(report::gather(
            &self.metrics,
            &parts.context,
            &parts.space,
            self.tasks.report(),
            indicators,
        ))
    }

    /// Returns the node's background tasks.
    pub fn tasks(&self) -> &Arc<Tasks> {
        &self.tasks
    }

    /// Returns the cluster to which this node's directory belongs.
    pub fn membership(&self) -> Option<Membership> {
        self.directory.membership()
    }

    /// Returns the components, once the node knows its cluster and has opened its state.
    pub fn parts(&self) -> Option<&Components> {
        self.parts.get()
    }

    /// Returns the components, or why there are none yet.
    pub fn ready(&self) -> Result<&Components, String> {
        self.parts().ok_or_else(|| self.not_ready())
    }

    /// Returns why the node is not ready yet.
    pub fn not_ready(&self) -> String {
        self.warning()
            .unwrap_or_else(|| "the node is starting".to_string())
    }
}

/// Returns the warning about a certificate that needs renewal. `holder` names its holder in a way that
/// outlasts restarts and upgrades, unlike `shown_holder`.
fn expiry_warning(
    shown_holder: &str,
    holder: String,
    ends_unix_s: i64,
) -> Option<(String, wire::EndingCertificate)> {
    let warning = format!("the certificate of {shown_holder} {}", ending(ends_unix_s)?);
    let seconds_left = ends_unix_s.saturating_sub((unix_ms() / 1000) as i64);
    Some((warning, wire::EndingCertificate { holder, seconds_left }))
}
