//! The disks in a member's status report, and their encoding.

use quorumfs_api::nodes::DiskSummary;
use quorumfs_node_storage::DiskStatus;
use quorumfs_wire as wire;

/// Decodes the description of a disk.
pub fn decode_disk(disk: wire::MemberDisk) -> DiskSummary {
    DiskSummary {
        path: disk.path,
        home: disk.home,
        state: disk.state,
        problem: disk.problem,
        capacity_bytes: disk.capacity_bytes,
        available_bytes: disk.available_bytes,
        stored_bytes: disk.stored_bytes,
        is_silent: disk.silent,
    }
}

/// Describes a local disk for the other members.
pub fn encode_disk(disk: DiskStatus) -> wire::MemberDisk {
    wire::MemberDisk {
        path: disk.path.display().to_string(),
        home: disk.is_home,
        state: disk.state.name().to_string(),
        problem: disk.problem,
        capacity_bytes: disk.capacity_bytes,
        available_bytes: disk.free_bytes,
        stored_bytes: disk.used_bytes,
        silent: disk.is_silent,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorumfs_node_storage::DiskState;

    #[test]
    fn lost_states_are_recognized() {
        for state in [DiskState::Missing, DiskState::Failed, DiskState::ReadOnly] {
            let state = state.name().to_string();
            assert!(
                DiskSummary {
                    state,
                    ..DiskSummary::default()
                }
                .is_lost()
            );
        }
    }
}
