//! The metrics of disks, zones and rebalancing. They repeat the figures of `/status` and `/layout`, and compute none themselves.

use serde::Serialize;
use utoipa::ToSchema;

use crate::cluster_health::Survival;
use quorumfs_node_cluster::health::DiskSummary;
use quorumfs_node_cluster::replication::space::ClusterSpace;

/// This node's disks and zone, and its view of the cluster's layout.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HardwareReport {
    /// This node's disks.
    pub disks: Vec<DiskSummary>,
    /// This node's zone.
    pub zone: Option<String>,
    /// This node's weight; 0 for a witness, and without a layout table.
    pub weight_bytes: u64,
    /// Members whose data goes to other members until they return.
    pub members_out: usize,
    /// Members in maintenance.
    pub members_in_maintenance: usize,
    /// The failures that the cluster survives now.
    pub survives: Survival,
    /// The space of the cluster.
    pub cluster_space: ClusterSpace,
    /// The remaining work of the rebalance.
    pub rebalance: RebalanceFigures,
}

/// The remaining work of a rebalance; zero if there is none.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct RebalanceFigures {
    /// Placement groups that are not on their final holders.
    pub groups_to_move: usize,
    /// Estimated bytes that remain to be copied.
    pub bytes_to_move: u64,
    /// Estimated seconds until the end; null if unknown.
    pub seconds_to_go: Option<u64>,
    /// Whether the rebalance cannot continue; `/layout` has the reason.
    pub waiting: bool,
}
