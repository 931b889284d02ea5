//! The problems that the health assessment can find, and the code, identity and wording of each.
//!
//! Invariants:
//! - A code never changes, and neither does a topic, which nodes of different releases compare.
//! - Each text names the node or disk concerned, and what to do next. Nothing depends on its wording.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use itertools::Itertools as _;
use quorumfs_api::backups::BackupJobView;
use quorumfs_api::health::Problem;
use quorumfs_node_cluster::replication::report::MemberReport;
use quorumfs_node_cluster::replication::rpc::without_errno;
use quorumfs_node_storage::{DiskState, DiskStatus};
use quorumfs_proto::layout::Slot;
use quorumfs_text::{option, printable};
use quorumfs_wire as wire;
use serde::{Deserialize, Serialize};

/// A certificate that expires within this many seconds is a severe problem.
const SEVERE_EXPIRY_S: i64 = 24 * 3600;

/// A problem with its identity. Notifiers store it and send it to each other, so its JSON is a released
/// format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alert {
    /// The identity, which is the same on every node and outlasts changes of the numbers.
    pub(crate) topic: String,
    /// Empty if an older release has raised it.
    pub(crate) code: String,
    pub(crate) node: Option<Slot>,
    pub(crate) disk: Option<String>,
    pub(crate) text: String,
    pub(crate) is_severe: bool,
    /// The nodes without whose reports nobody can tell that the problem has ended.
    pub(crate) sources: Vec<Slot>,
}

impl Alert {
    pub(crate) fn problem(&self) -> Problem {
        Problem {
            code: self.code.clone(),
            node: self.node,
            disk: self.disk.clone(),
            text: self.text.clone(),
            is_severe: self.is_severe,
        }
    }
}

/// A restore from a backup that is unfinished.
#[derive(Clone, Debug)]
pub struct BackupRestore {
    /// The path of the copy, with a leading slash.
    pub path: String,
    /// The name of the generation.
    pub generation: String,
    /// Whether an attempt is running, or was killed only minutes ago.
    pub may_be_running: bool,
}

/// Where lost chunks may still be.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hope {
    AbsentDisk,
    EarlierMember,
    RemovedNode,
}

/// What a shortage of space means for new data, each with the bytes that can still be written.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shortage {
    WitnessStandsIn(u64),
    TooFewReplicas(u64),
    WitnessFull,
}

/// A condition that needs an administrator's attention. A `&str` is the account of the component that has
/// found it.
#[derive(Clone, Debug)]
pub(super) enum Finding<'a> {
    Starting(&'a str),
    Removed(&'a str),
    StateCorrupt(&'a str),
    NoLeader(&'a str),
    NoMajority,
    CommitsStuck(&'a str),
    ClusterFull(&'a str),
    HistoryDiverged(Slot),
    RecoveryUnfinished {
        awaited: BTreeSet<Slot>,
    },
    DataLost {
        chunks: u64,
        hope: Hope,
    },
    ReplicasMissing {
        groups: usize,
        waiting_for: Option<&'a str>,
    },
    ReplicasCorrupt(Slot, u64),
    MembershipConflict(&'a str),
    Partition(&'a str),
    OneVoter,
    NodeUnreachable(Slot, &'a str),
    NodeInactive(Slot, &'a str),
    NodeHealing(Slot, &'a MemberReport),
    NodeRebuilding(Slot),
    NodeFull(Slot, &'a MemberReport),
    CertificateExpiring(Slot, &'a str, &'a wire::EndingCertificate),
    HttpCertificateUnusable(Slot, &'a str),
    DiskOpening(Slot, &'a DiskStatus),
    DiskLost(Slot, &'a DiskStatus),
    DiskSilent(Slot, &'a DiskStatus),
    DrainStuck(Slot, &'a DiskStatus),
    DiskErrors(Slot, &'a DiskStatus),
    SpaceShortage(Shortage),
    SpaceLow {
        free_bytes: u64,
        capacity_bytes: u64,
        advice: Option<&'a str>,
        members: Vec<Slot>,
    },
    RecoveredFiles {
        paths: &'a [String],
        incidents: u64,
    },
    BackupOverdue(&'a BackupJobView),
    BackupCorrupt(&'a BackupJobView),
    RestoreUnfinished(&'a BackupRestore),
}

impl Finding<'_> {
    pub fn alert(&self) -> Alert {
        let (code, topic, node) = self.identity();
        let disk = match self {
            Finding::DiskOpening(_, disk)
            | Finding::DiskLost(_, disk)
            | Finding::DiskSilent(_, disk)
            | Finding::DrainStuck(_, disk)
            | Finding::DiskErrors(_, disk) => Some(disk.path.display().to_string()),
            _ => None,
        };
        let topic = match (self, node, &disk) {
            (Finding::CertificateExpiring(_, _, end), ..) => {
                format!("the certificate of {}", end.holder)
            }
            (Finding::BackupOverdue(job) | Finding::BackupCorrupt(job), ..) => {
                format!("{topic} {}", job.name)
            }
            (Finding::RestoreUnfinished(restore), ..) => format!("{topic} {}", restore.path),
            (_, Some(slot), Some(disk)) => format!("node {slot} {topic} {disk}"),
            (_, Some(slot), None) => format!("node {slot} {topic}"),
            (_, None, _) => topic.to_string(),
        };
        Alert {
            topic,
            code: code.to_string(),
            node,
            disk,
            text: without_errno(&self.text()),
            is_severe: self.is_severe(),
            sources: match self {
                Finding::SpaceLow { members, .. } => members.clone(),
                _ => Vec::from_iter(node),
            },
        }
    }

    /// Returns the code, the topic and the node. Findings with one topic are stages of one incident.
    fn identity(&self) -> (&'static str, &'static str, Option<Slot>) {
        match *self {
            Finding::Starting(_) => ("starting", "unavailable", None),
            Finding::Removed(_) => ("removed", "removed", None),
            Finding::StateCorrupt(_) => ("state_corrupt", "unavailable", None),
            Finding::NoLeader(_) => ("no_leader", "unavailable", None),
            Finding::NoMajority => ("no_majority", "unavailable", None),
            Finding::CommitsStuck(_) => ("commits_stuck", "unavailable", None),
            Finding::ClusterFull(_) => ("cluster_full", "full", None),
            Finding::HistoryDiverged(slot) => ("history_diverged", "diverged", Some(slot)),
            Finding::RecoveryUnfinished { .. } => ("recovery_unfinished", "disaster recovery", None),
            Finding::DataLost { .. } => ("data_lost", "lost data", None),
            Finding::ReplicasMissing { .. } => ("replicas_missing", "missing replicas", None),
            Finding::ReplicasCorrupt(slot, _) => ("replicas_corrupt", "healing", Some(slot)),
            Finding::MembershipConflict(_) => ("membership_conflict", "membership", None),
            Finding::Partition(_) => ("partition", "partition", None),
            Finding::OneVoter => ("one_voter", "one voter", None),
            Finding::NodeUnreachable(slot, _) => ("node_unreachable", "absent", Some(slot)),
            Finding::NodeInactive(slot, _) => ("node_inactive", "absent", Some(slot)),
            Finding::NodeHealing(slot, _) => ("node_healing", "healing", Some(slot)),
            Finding::NodeRebuilding(slot) => ("node_rebuilding", "healing", Some(slot)),
            Finding::NodeFull(slot, _) => ("node_full", "full", Some(slot)),
            Finding::CertificateExpiring(slot, ..) => ("certificate_expiring", "certificates", Some(slot)),
            Finding::HttpCertificateUnusable(slot, _) => {
                ("http_certificate_unusable", "http-cert", Some(slot))
            }
            Finding::DiskOpening(slot, _) => ("disk_opening", "opening", Some(slot)),
            Finding::DiskLost(slot, _) => ("disk_lost", "disk", Some(slot)),
            Finding::DiskSilent(slot, _) => ("disk_silent", "disk", Some(slot)),
            Finding::DrainStuck(slot, _) => ("drain_stuck", "disk", Some(slot)),
            Finding::DiskErrors(slot, _) => ("disk_errors", "errors on", Some(slot)),
            Finding::SpaceShortage(_) => ("space_shortage", "shortage", None),
            Finding::SpaceLow { .. } => ("space_low", "low space", None),
            Finding::RecoveredFiles { .. } => ("recovered_files", "recovered files", None),
            Finding::BackupOverdue(_) => ("backup_overdue", "backup", None),
            Finding::BackupCorrupt(_) => ("backup_corrupt", "corrupt backup", None),
            Finding::RestoreUnfinished(_) => ("restore_unfinished", "restore", None),
        }
    }

    fn is_severe(&self) -> bool {
        match self {
            Finding::DiskLost(..) | Finding::DataLost { .. } | Finding::HistoryDiverged(_) => true,
            Finding::CertificateExpiring(_, _, end) => end.seconds_left < SEVERE_EXPIRY_S,
            Finding::SpaceLow { advice, .. } => advice.is_some(),
            _ => false,
        }
    }

    pub fn text(&self) -> String {
        match self {
            Finding::Starting(text)
            | Finding::Removed(text)
            | Finding::StateCorrupt(text)
            | Finding::NoLeader(text)
            | Finding::CommitsStuck(text)
            | Finding::ClusterFull(text)
            | Finding::MembershipConflict(text)
            | Finding::CertificateExpiring(_, text, _) => text.to_string(),
            Finding::NoMajority => "there is no majority: start the unreachable nodes or repair the network; if a majority is \
                 permanently lost, see `quorumfs-node recover --help`"
                .to_string(),
            Finding::HistoryDiverged(slot) => format!(
                "node {slot} has committed changes that the cluster lacks, as after another node was restored from an image, and has \
                 left the cluster to keep them. To go on with its changes, back up the running cluster, stop all nodes, run \
                 `quorumfs-node recover --accept-loss` on node {slot}, start it, and run `quorumfs-node recover --rejoin \
                 --discard-history` on the others before you start them. To give its changes up, stop node {slot}, run \
                 `quorumfs-node recover --rejoin --discard-history` there, and start it. If several nodes have left, recover from the \
                 one for which `quorumfs-node recover` shows the newest entry"
            ),
            Finding::RecoveryUnfinished { awaited } => format!(
                "the disaster recovery is unfinished, so no replica or snapshot is deleted: let the earlier members rejoin, or give \
                 them up with `quorumfs members remove --accept-loss {}`",
                awaited.iter().join(" ")
            ),
            Finding::DataLost { chunks: count, hope } => {
                let remedy = match hope {
                    Hope::AbsentDisk => "bring back the missing or failed disks, or restore the files from a backup",
                    Hope::EarlierMember => "let the earlier members rejoin, or restore the files from a backup",
                    Hope::RemovedNode => {
                        "restore the files from a backup; if a removed node still has its data, first run `quorumfs-node recover \
                         --rejoin` there and start it"
                    }
                };
                format!("no node has an intact replica of {}: {remedy}", counted(*count, "chunk"))
            }
            Finding::ReplicasMissing { groups, waiting_for } => {
                let percent = (100 * groups).div_ceil(quorumfs_proto::layout::GROUP_COUNT);
                let outlook = match waiting_for {
                    Some(obstacle) => format!("the rebuild cannot continue, because {obstacle}"),
                    None => "`quorumfs layout` shows the progress of the rebuild".to_string(),
                };
                format!("{percent} % of the data has too few replicas; {outlook}")
            }
            Finding::ReplicasCorrupt(slot, count) => format!(
                "node {slot} has {} that it is replacing; if this lasts, run `quorumfs disk list` there and check its disks",
                counted(*count, "corrupt or unreadable replica")
            ),
            Finding::Partition(text) => format!("{text}; run `quorumfs doctor` on both"),
            Finding::OneVoter => {
                "only one node is a voter: three are needed to tolerate a failure; add nodes with `quorumfs invite`".to_string()
            }
            Finding::NodeUnreachable(slot, why) => {
                format!("node {slot} is unreachable: {why}; start it, or run `quorumfs doctor` there")
            }
            Finding::NodeInactive(slot, why) => {
                format!("node {slot} is not participating: {why}; `journalctl -u quorumfs-node` there shows more")
            }
            Finding::NodeHealing(slot, report) => healing(*slot, &report.said),
            Finding::NodeRebuilding(slot) => {
                format!("node {slot} is being rebuilt, and becomes a voter once it has fetched its data")
            }
            Finding::NodeFull(slot, report) => full(*slot, report),
            Finding::HttpCertificateUnusable(slot, why) => {
                format!("node {slot} needs a valid http-cert and its http-key, readable by the node's user: {why}")
            }
            Finding::DiskOpening(slot, disk) => format!(
                "the disk {} of node {slot} is opening; until then, its data is read from other nodes, or reads wait",
                disk.path.display()
            ),
            Finding::DiskLost(slot, disk) | Finding::DiskSilent(slot, disk) | Finding::DrainStuck(slot, disk) => {
                let verb = if disk.state == DiskState::Failed { "has" } else { "is" };
                let cause = disk.problem.as_ref().map_or(String::new(), |problem| format!(": {problem}"));
                let remedy = if disk.is_silent { "; check it with `dmesg` and `smartctl`" } else { "" };
                let path = disk.path.display();
                let state = disk.state.name();
                format!("the disk {path} of node {slot} {verb} {state}{cause}{remedy}")
            }
            Finding::DiskErrors(slot, disk) => {
                let replacement = if disk.is_home {
                    "replace the disk with the data directory"
                } else {
                    "replace it after `quorumfs disk drain`"
                };
                format!(
                    "the disk {} of node {slot} keeps producing errors, with {} so far: check it and its cable with `smartctl` and \
                     `dmesg`, and {replacement} if it is failing. This problem ends after clean scrub passes",
                    disk.path.display(),
                    counted(disk.errors, "corrupt or unreadable replica")
                )
            }
            Finding::SpaceShortage(Shortage::WitnessStandsIn(bytes)) => format!(
                "a witness stores new data in place of an unreachable node; writes fail after {} more",
                ByteSize(*bytes)
            ),
            Finding::SpaceShortage(Shortage::TooFewReplicas(bytes)) => format!(
                "too few data nodes have space for all replicas of new data, and writes fail after {} more: \
                 add a disk with `quorumfs disk add`, or delete files",
                ByteSize(*bytes)
            ),
            Finding::SpaceShortage(Shortage::WitnessFull) => {
                "a full witness cannot store new data in place of a node that fails: free space on its disk".to_string()
            }
            Finding::SpaceLow { free_bytes, capacity_bytes, advice, .. } => format!(
                "space is low, with {} of {} free for fully replicated data: {}",
                ByteSize(*free_bytes),
                ByteSize(*capacity_bytes),
                advice.unwrap_or("add a disk or a node, or delete files")
            ),
            Finding::BackupOverdue(job) => overdue(job),
            Finding::BackupCorrupt(BackupJobView { name, .. }) => format!(
                "the backup {name} has corrupt generations, which `quorumfs backup list {name}` on its machine shows; check or \
                 replace the disk, then delete them with `quorumfs backup prune`, or keep them with `quorumfs backup verify \
                 {name} --acknowledge`"
            ),
            Finding::RestoreUnfinished(BackupRestore { path, generation, .. }) => format!(
                "the restore of {} from the generation {} is unfinished: unless it is still running, repeat its command, or give \
                 it up with `quorumfs backup restore --abandon {}`",
                printable(path),
                printable(generation),
                option("--to", path)
            ),
            Finding::RecoveredFiles { incidents, paths } => format!(
                "recovered files need attention: the cluster has files from {} in which a mount could not commit its changes, in \
                 {}; move back what you want to keep, then remove the directory as root",
                counted(*incidents, "incident"),
                paths.join(" and ")
            ),
        }
    }
}

fn overdue(job: &BackupJobView) -> String {
    let minute = |time: &str| format!("{} UTC", time.get(..16).unwrap_or(time).replace('T', " "));
    let success = match &job.last_success {
        Some(time) => format!("it last succeeded at {}", minute(time)),
        None => "it has never succeeded".to_string(),
    };
    let cause = match (&job.running_since, &job.last_error) {
        (Some(time), _) if job.running_since > job.last_error_time => {
            format!("the run of {} has not finished", minute(time))
        }
        (_, Some(error)) => format!("the backup machine reports \"{error}\""),
        _ => "the backup machine is silent".to_string(),
    };
    let name = &job.name;
    format!(
        "the backup {name} is overdue: {success}, and {cause}; try `quorumfs backup run {name}` on that machine"
    )
}

fn healing(slot: Slot, report: &wire::NodeStatusResponse) -> String {
    if report.chunks_missing == 0 {
        return format!("node {slot} is checking which chunks it lacks");
    }
    let left = report
        .recovery_seconds_to_go
        .map_or(String::new(), |seconds| format!(", {seconds} s to go"));
    format!(
        "node {slot} is healing: {} with {} to fetch{left}",
        counted(report.chunks_missing, "chunk"),
        ByteSize(report.bytes_missing)
    )
}

fn full(slot: Slot, report: &MemberReport) -> String {
    let mut text = if report.disks.len() <= 1 {
        format!("the disk of node {slot} is full")
    } else if report.space.has_content_space {
        format!("the disk with the log and the metadata of node {slot} is full")
    } else {
        format!("the disks of node {slot} are full")
    };
    if report.is_too_full_to_heal() {
        let missing = ByteSize(report.said.bytes_missing);
        text += &format!(", so {missing} of its data stay on other nodes until it has more space");
    }
    text + "; free space there, or run `quorumfs disk add`"
}

pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
