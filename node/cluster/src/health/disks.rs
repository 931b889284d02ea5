//! The disks in a member's status report, and their encoding.

use quorumfs_node_storage::DiskStatus;
use quorumfs_wire as wire;
use serde::Serialize;

use quorumfs_node_storage::DiskState;

/// One disk of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct DiskSummary {
    /// The disk's directory on the member's machine.
    pub path: String,
    /// Whether this is the data directory, which also has the log and the metadata.
    pub home: bool,
    /// One of `active`, `read-only`, `draining`, `drained`, `missing` and `failed`.
    pub state: String,
    /// The cause and the remedy, if the disk is lost, is read-only, does not respond or cannot be drained.
    pub problem: Option<String>,
    /// Size of the filesystem, in bytes; 0 if the disk is not in use.
    pub capacity_bytes: u64,
    /// Bytes available for file data.
    pub available_bytes: u64,
    /// Bytes of the replicas on the disk.
    pub stored_bytes: u64,
    /// Whether the disk does not respond.
    #[serde(skip)]
    pub is_silent: bool,
}

impl DiskSummary {
    /// Whether the member has lost the disk's space, and unless it is read-only, its chunks.
    pub fn is_lost(&self) -> bool {
        [DiskState::Missing, DiskState::Failed, DiskState::ReadOnly]
            .map(DiskState::name)
            .contains(&self.state.as_str())
    }
}

impl From<wire::MemberDisk> for DiskSummary {
    fn from(disk: wire::MemberDisk) -> DiskSummary {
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
