//! A member's status report, decoded once for all components that decide on it. Does no I/O.
//!
//! Invariant: no decision depends on the text in a report, which is only passed on to administrators.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_node_storage::{DiskState, DiskStatus};
use quorumfs_planner::reports::NodeSpace;
use quorumfs_proto::layout::MemberRecord;
use quorumfs_proto::{Member, NodeId};
use quorumfs_wire as wire;

/// A node counts as healing once it has lacked chunks for this long. Chunks in transit are missing only
/// briefly.
const HEALING_AFTER: Duration = Duration::from_secs(5);

/// A member, and the result of the latest request for its status.
#[derive(Clone, Debug, Default)]
pub struct MemberState {
    /// Its slot and incarnation.
    pub id: NodeId,
    /// The `host:port` of its HTTP service.
    pub http_address: String,
    /// The name or IP address of its machine; `None` for a loopback address, which tells nothing.
    pub host: Option<String>,
    /// Whether it is a voter.
    pub voter: bool,
    /// Whether this node considers it the leader.
    pub leader: bool,
    /// Whether a new incarnation responds in its slot, and is about to replace it.
    pub replaced: bool,
    /// Its report, if it has responded.
    pub report: Option<Arc<MemberReport>>,
    /// Why the request has failed. A member that has not been asked yet has neither this nor a report.
    pub failure: Option<String>,
}

impl MemberState {
    /// Whether the member is unreachable and no new incarnation responds in its slot.
    pub fn is_unreachable(&self) -> bool {
        !self.replaced && self.failure.is_some()
    }

    /// Whether the member is reachable, and is the leader or follows it.
    pub fn participates(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.participates())
    }

    /// Whether the member participates, and is not in the first seconds of catching up after an outage.
    pub fn is_settled(&self) -> bool {
        let since = self.report.as_ref().and_then(|report| report.catches_up_since);
        self.participates() && since.is_none_or(|since| since.elapsed() > HEALING_AFTER)
    }
}

/// Returns the host in the gRPC address of `member`, by which its certificate and `quorumfs stolen` name it.
pub fn host_of(member: &Member) -> String {
    quorumfs_proto::address::host_of(&member.addresses.grpc).to_string()
}

/// What a member has said about itself, and what follows from comparing that with its earlier reports.
#[derive(Clone, Debug, Default)]
pub struct MemberReport {
    /// The response, for its counts and messages.
    pub said: wire::NodeStatusResponse,
    /// Its free space.
    pub space: NodeSpace,
    /// The file data that its disks could hold if they were empty.
    pub usable_bytes: u64,
    /// Its disks, without their numbers of chunks.
    pub disks: Vec<DiskStatus>,
    /// Why it does not follow the leader.
    pub not_participating: Option<String>,
    /// The record with which it would enter the layout table, once its size is known.
    pub first_record: Option<MemberRecord>,
    /// Whether it has bootstrapped the cluster with a layout table.
    pub begins_table: bool,
    /// Start of the current run of reports with missing chunks.
    pub lacks_since: Option<Instant>,
    /// Whether it is behind the log and has applied nothing since the previous report. It then does not know
    /// which chunks it lacks.
    pub is_stalled: bool,
    /// The number of entries that it should have applied by now, and has not.
    pub entries_behind: u64,
    /// When it returned from an outage or restart, or lost a disk. Cleared once it has caught up.
    pub catches_up_since: Option<Instant>,
    /// Whether large packets do not pass between it and the current leader.
    pub is_bulk_blocked: bool,
}

impl MemberReport {
    /// Whether the node is the leader or follows it.
    pub fn participates(&self) -> bool {
        self.not_participating.is_none()
    }

    /// Whether the node lacks chunks for which it has no space.
    pub fn is_too_full_to_heal(&self) -> bool {
        !self.space.has_content_space && self.said.chunks_missing > 0
    }

    /// Whether the node lacks chunks that are not in transit, or has just returned and might lack some.
    pub fn is_healing(&self) -> bool {
        self.catches_up_since.is_some()
            || self
                .lacks_since
                .is_some_and(|since| since.elapsed() >= HEALING_AFTER)
    }

    /// Returns the number of its disks that are opening, are missing, have failed or are read-only.
    pub fn unwritable_disks(&self) -> usize {
        self.disks
            .iter()
            .filter(|disk| disk.state.is_unwritable())
            .count()
    }

    /// Returns its leader priority.
    pub fn leader_priority(&self) -> Option<u32> {
        self.said.candidacy.map(|own| own.priority)
    }
}

/// Decodes the description of a disk. A state that only a newer release knows counts as active.
pub fn decode_disk(disk: &wire::MemberDisk) -> DiskStatus {
    let named = DiskState::named(&disk.state).unwrap_or_default();
    DiskStatus {
        path: disk.path.clone().into(),
        is_home: disk.home,
        state: if disk.is_opening {
            DiskState::Opening
        } else {
            named
        },
        problem: disk.problem.clone(),
        capacity_bytes: disk.capacity_bytes,
        free_bytes: disk.available_bytes,
        chunks: 0,
        used_bytes: disk.stored_bytes,
        is_silent: disk.silent,
        errors: disk.errors,
        is_failing: disk.is_failing,
    }
}

/// Describes a local disk for the other members.
pub fn encode_disk(disk: DiskStatus) -> wire::MemberDisk {
    let is_opening = disk.state == DiskState::Opening;
    let named = if is_opening {
        DiskState::Missing
    } else {
        disk.state
    };
    wire::MemberDisk {
        path: disk.path.display().to_string(),
        home: disk.is_home,
        state: named.name().to_string(),
        is_opening,
        problem: disk.problem,
        capacity_bytes: disk.capacity_bytes,
        available_bytes: disk.free_bytes,
        stored_bytes: disk.used_bytes,
        silent: disk.is_silent,
        errors: disk.errors,
        is_failing: disk.is_failing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_states_are_recognized() {
        for state in [DiskState::Missing, DiskState::Failed, DiskState::ReadOnly] {
            let sent = encode_disk(DiskStatus {
                state,
                ..DiskStatus::default()
            });
            assert!(decode_disk(&sent).state.is_unwritable());
        }
    }

    #[test]
    fn the_previous_release_takes_an_opening_disk_for_missing() {
        let mut sent = encode_disk(DiskStatus {
            state: DiskState::Opening,
            ..DiskStatus::default()
        });
        assert_eq!(decode_disk(&sent).state, DiskState::Opening);
        sent.is_opening = false;
        assert_eq!(decode_disk(&sent).state, DiskState::Missing);
    }
}
