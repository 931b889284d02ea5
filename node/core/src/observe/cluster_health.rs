//! Assesses cluster health: a state, a one-sentence summary, and the reasons.
//!
//! [`judge`] is the only function that determines the state. `/status`, `/health/status`, `/readyz`, the metrics, the history, the
//! dashboard and `quorumfs status` all show its result, so they cannot disagree.
//!
//! This module does no I/O: the caller collects the [`Facts`].

use bytesize::ByteSize;
use quorumfs_proto::NodeId;
use quorumfs_proto::durability::RECOVERY_DIRECTORY;
use serde::Serialize;
use utoipa::ToSchema;

use super::health::{NodeSummary, NodeView};
use quorumfs_consensus::VoterSets;

/// The state of the cluster, as seen by one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ClusterState {
    /// No action is needed.
    Well,
    /// Reads and writes work, but a problem needs attention, such as reduced redundancy.
    Attention,
    /// Nothing can be written through this node.
    Stopped,
}

/// Cluster health, as seen by one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Judgement)]
pub struct ClusterHealth {
    /// The overall state.
    pub state: ClusterState,
    /// A summary that begins with "Healthy", "Degraded" or "Unavailable".
    pub sentence: String,
    /// Why the cluster is not healthy, most serious reason first.
    pub reasons: Vec<String>,
    /// Informational messages that do not affect the state.
    pub notices: Vec<String>,
    /// Number of additional nodes that the cluster can lose, regardless of which ones fail.
    pub may_fail: usize,
    /// Whether this node was removed, in which case its view of the cluster is out of date.
    pub removed: bool,
}

/// Why nothing can be written through a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The node has not found its cluster, or is opening its state.
    Starting(String),
    /// The node is no longer a member.
    Removed,
    /// The node's own state is unreliable.
    Damaged(String),
    /// The node knows of no leader that has a majority.
    Undecided(String),
    /// The leader's disk is full, or the disks of too many nodes are.
    Full(String),
}

/// The inputs of the health assessment.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The condition that prevents writes through this node, if any.
    pub obstacle: Option<Obstacle>,
    /// The members, with their latest status reports.
    pub members: Vec<NodeView>,
    /// The voters.
    pub voters: VoterSets,
    /// Chunks of which no node has an intact replica.
    pub lost_chunks: u64,
    /// Entries of the recovery directory: one for each incident in which a mount stored files there.
    pub recovered_incidents: u64,
    /// Other problems that an administrator must fix, such as a partition.
    pub warnings: Vec<String>,
    /// The clock problems of all nodes.
    pub clock_problems: Vec<String>,
    /// Other informational messages.
    pub notices: Vec<String>,
}

impl ClusterHealth {
    /// Whether writes can be acknowledged.
    pub fn is_writable(&self) -> bool {
        self.state != ClusterState::Stopped
    }

    /// Returns the reasons on one line if the cluster is unavailable.
    pub fn why_stopped(&self) -> Option<String> {
        (!self.is_writable()).then(|| self.reasons.join("; "))
    }
}

/// Derives cluster health from `facts`.
pub fn judge(mut facts: Facts) -> ClusterHealth {
    let removed = facts.obstacle == Some(Obstacle::Removed);
    if removed {
        facts = Facts {
            obstacle: facts.obstacle,
            ..Facts::default()
        };
    }
    facts.members.retain(|member| !member.replaced);
    let may_fail = match facts.obstacle {
        None | Some(Obstacle::Full(_)) => facts
            .voters
            .spare(|id| facts.member(id).is_some_and(NodeView::takes_part)),
        Some(_) => 0,
    };
    let reasons = facts.reasons();
    ClusterHealth {
        state: match (&facts.obstacle, reasons.is_empty()) {
            (Some(_), _) => ClusterState::Stopped,
            (None, false) => ClusterState::Attention,
            (None, true) => ClusterState::Well,
        },
        sentence: facts.sentence(may_fail),
        reasons,
        notices: facts.into_notices(),
        may_fail,
        removed,
    }
}

impl Facts {
    fn member(&self, id: &NodeId) -> Option<&NodeView> {
        self.members.iter().find(|member| member.id == *id)
    }

    fn sentence(&self, may_fail: usize) -> String {
        let answering = self.members.iter().filter(|member| member.says.is_some()).count();
        let nodes = format!("{answering} of {} nodes answer", self.members.len());
        let answers = |id: &NodeId| self.member(id).is_some_and(|member| member.says.is_some());
        match (&self.obstacle, may_fail) {
            (None, 0) => format!("{nodes}; none may fail now."),
            (None, 1) => format!("{nodes}; one more may fail."),
            (None, _) => format!("{nodes}; {may_fail} more may fail."),
            (Some(Obstacle::Starting(_)), _) => "This node does not serve yet.".to_string(),
            (Some(Obstacle::Removed), _) => "This node was removed from its cluster.".to_string(),
            (Some(Obstacle::Damaged(_)), _) => {
                "This node stands aside until its state is rebuilt.".to_string()
            }
            (Some(Obstacle::Undecided(_)), _) if self.voters.is_quorum(answers) => {
                "This node finds no leader with a majority. Programs wait, unless the others have one."
                    .to_string()
            }
            (Some(Obstacle::Undecided(_)), _) => {
                format!("{nodes}: too few. Programs wait until a majority is back.")
            }
            (Some(Obstacle::Full(_)), _) => {
                format!("{nodes}, but the disks are full. Files can only be read and deleted.")
            }
        }
    }

    fn reasons(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        reasons.extend(self.obstacle.as_ref().map(|obstacle| match obstacle {
            Obstacle::Removed => "stop this node; its data directory is no longer needed".to_string(),
            Obstacle::Starting(why)
            | Obstacle::Damaged(why)
            | Obstacle::Undecided(why)
            | Obstacle::Full(why) => why.clone(),
        }));
        if self.lost_chunks > 0 {
            reasons.push(format!(
                "no node has an intact replica of {}: restore the files from a backup",
                chunks(self.lost_chunks)
            ));
        }
        reasons.extend(self.warnings.iter().cloned());
        if self.voters.iter().count() == 1 && self.members.len() > 1 {
            reasons.push("only one node is a voter: three are needed to tolerate a failure".to_string());
        }
        // Without a leader no node participates, and the first reason already says so.
        let has_leader = !matches!(self.obstacle, Some(Obstacle::Undecided(_)));
        for NodeView {
            slot,
            voter,
            says,
            problem,
            ..
        } in &self.members
        {
            reasons.extend(
                problem
                    .iter()
                    .map(|problem| format!("node {slot} is unreachable: {problem}")),
            );
            let Some(says) = says else { continue };
            if let Some(why) = says.aside.as_ref().filter(|_| *voter && has_leader) {
                reasons.push(format!("node {slot} is not participating: {why}"));
            }
            if says.is_healing() || (!voter && says.chunks_missing > 0) {
                reasons.push(format!("node {slot} {}", healing(says)));
            }
            if !voter && self.voters.iter().any(|earlier| earlier.slot == *slot) {
                reasons.push(format!(
                    "node {slot} is being rebuilt, and becomes a voter once it has fetched its data"
                ));
            }
            reasons.extend(says.ending_certificates.iter().cloned());
            if !says.has_room {
                reasons.push(format!("the disk of node {slot} is full"));
            }
        }
        reasons
    }

    fn into_notices(self) -> Vec<String> {
        // Recovered files must not degrade the state: the cluster works, and a rolling upgrade waits until it is healthy.
        let mut notices = Vec::from_iter(recovered_files(self.recovered_incidents));
        notices.extend(self.notices);
        for NodeView { slot, says, .. } in &self.members {
            let Some(says) = says else { continue };
            if self.voters.iter().all(|voter| voter.slot != *slot) {
                notices.push(format!(
                    "node {slot} is new; it becomes a voter once it has fetched its data, provided that the number of voters stays odd"
                ));
            }
            notices.extend(says.slow_links.iter().cloned());
            notices.extend(
                says.outdated_settings
                    .iter()
                    .map(|outdated| format!("node {slot}: {outdated}")),
            );
        }
        // One notice is enough: only file timestamps depend on clocks, and all nodes tend to have the same problem.
        match &self.clock_problems[..] {
            [] => {}
            [only] => notices.push(only.clone()),
            [first, more @ ..] => notices.push(format!("{first} (and {} more)", more.len())),
        }
        notices
    }
}

fn recovered_files(incidents: u64) -> Option<String> {
    let noun = if incidents == 1 { "incident" } else { "incidents" };
    (incidents > 0).then(|| {
        format!(
            "recovered files need attention: /{RECOVERY_DIRECTORY} in the root of the cluster has files from {incidents} {noun} \
             in which a mount could not commit its deferred changes; as root, move back what you want to keep, then remove the directory"
        )
    })
}

fn healing(says: &NodeSummary) -> String {
    if says.chunks_missing == 0 {
        return "is checking which chunks it lacks".to_string();
    }
    let left = says
        .recovery_seconds_to_go
        .map_or(String::new(), |seconds| format!(", {seconds} s to go"));
    format!(
        "is healing: {} with {} to fetch{left}",
        chunks(says.chunks_missing),
        ByteSize(says.bytes_missing).display().iec()
    )
}

fn chunks(count: u64) -> String {
    format!("{count} {}", if count == 1 { "chunk" } else { "chunks" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::numbered::node;

    /// Creates one voter per letter: `p` participates, `a` responds but does not participate, and `s` is silent.
    fn facts(letters: &str) -> Facts {
        let member = |(slot, letter)| NodeView {
            id: node(slot),
            slot,
            http_address: String::new(),
            voter: true,
            leader: slot == 1,
            replaced: false,
            says: (letter != 's').then(|| NodeSummary {
                has_room: true,
                aside: (letter == 'a').then(|| "damaged".to_string()),
                ..NodeSummary::default()
            }),
            problem: (letter == 's').then(|| "refused".to_string()),
        };
        let members: Vec<NodeView> = (1..).zip(letters.chars()).map(member).collect();
        Facts {
            voters: [members.iter().map(|member| member.id).collect()]
                .into_iter()
                .collect(),
            members,
            ..Facts::default()
        }
    }

    #[test]
    fn only_nodes_that_take_part_may_fail() {
        for (letters, state, sentence) in [
            (
                "ppp",
                ClusterState::Well,
                "3 of 3 nodes answer; one more may fail.",
            ),
            (
                "psp",
                ClusterState::Attention,
                "2 of 3 nodes answer; none may fail now.",
            ),
            (
                "pap",
                ClusterState::Attention,
                "3 of 3 nodes answer; none may fail now.",
            ),
            (
                "ppppp",
                ClusterState::Well,
                "5 of 5 nodes answer; 2 more may fail.",
            ),
        ] {
            let judged = judge(facts(letters));
            assert_eq!((judged.state, judged.sentence.as_str()), (state, sentence));
        }
    }

    #[test]
    fn a_node_that_is_rebuilt_counts_once_and_not_yet() {
        let mut facts = facts("ppsp");
        facts.voters = self::facts("pps").voters;
        facts.members[2].replaced = true;
        (facts.members[3].slot, facts.members[3].voter) = (3, false);
        let judged = judge(facts);
        assert_eq!(judged.sentence, "3 of 3 nodes answer; none may fail now.");
        assert!(
            matches!(&judged.reasons[..], [one] if one.contains("rebuilt")),
            "{judged:?}"
        );
    }

    #[test]
    fn an_obstacle_stops_whoever_answers() {
        let undecided = || Obstacle::Undecided("no quorum".to_string());
        for (letters, obstacle, words) in [
            (
                "ppsss",
                undecided(),
                "2 of 5 nodes answer: too few. Programs wait",
            ),
            ("aaa", undecided(), "This node finds no leader"),
            ("ppppp", Obstacle::Removed, "This node was removed"),
        ] {
            let judged = judge(Facts {
                obstacle: Some(obstacle),
                ..facts(letters)
            });
            assert_eq!((judged.state, judged.may_fail), (ClusterState::Stopped, 0));
            assert!(judged.sentence.starts_with(words), "{judged:?}");
        }
    }

    #[test]
    fn what_is_on_its_way_to_a_node_is_no_reason() {
        for (seconds, state) in [(0, ClusterState::Well), (6, ClusterState::Attention)] {
            let mut facts = facts("ppp");
            let says = facts.members[1].says.as_mut().unwrap();
            says.chunks_missing = 3;
            says.lacks_since = Some(std::time::Instant::now() - std::time::Duration::from_secs(seconds));
            assert_eq!(judge(facts).state, state);
        }
    }

    #[test]
    fn recovered_files_are_reported_and_leave_the_cluster_well() {
        assert!(judge(facts("ppp")).notices.is_empty());
        let judged = judge(Facts {
            recovered_incidents: 2,
            ..facts("ppp")
        });
        assert_eq!(judged.state, ClusterState::Well);
        assert!(
            matches!(&judged.notices[..], [one] if one.contains("/quorumfs-recovered") && one.contains("2 incidents")),
            "{judged:?}"
        );
    }

    #[test]
    fn five_wrong_clocks_are_one_notice() {
        let clock_problems = vec!["unsynchronized".to_string(); 5];
        let judged = judge(Facts {
            clock_problems,
            ..facts("ppppp")
        });
        assert_eq!(judged.state, ClusterState::Well);
        assert_eq!(judged.notices, ["unsynchronized (and 4 more)"]);
    }
}
