//! The requests that a restore sends to a cluster beside the file operations on its mount.

use std::collections::HashSet;
use std::path::Path;

use quorumfs_api::snapshots::{CreatedSnapshot, ExclusionsView, NewSnapshot};
use quorumfs_api::status::ClusterSpace;
use quorumfs_api_client::files::ATTACHMENTS;
use quorumfs_api_client::{Node, decode};

/// A cluster, with a mount of its root.
pub struct Cluster<'a> {
    /// A connection with an administrator's rights.
    pub node: &'a Node,
    /// The mount point.
    pub mount: &'a Path,
    /// The name of the mount's virtual directory of snapshots.
    pub snapshots_name: &'a str,
}

impl Cluster<'_> {
    /// Returns the directories that are excluded from snapshots. Bytes that are not UTF-8 are replaced.
    pub(super) fn exclusions(&self) -> anyhow::Result<HashSet<String>> {
        let ExclusionsView { exclusions, .. } = self.node.get("/snapshot-exclusions")?;
        let paths = exclusions
            .iter()
            .map(|found| found.path.trim_matches('/').to_string());
        // An older backup has attachments, and a new cluster has not excluded them yet.
        Ok(paths.chain([ATTACHMENTS.into()]).collect())
    }

    /// Returns `None` if the cluster does not know yet.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        let space: ClusterSpace = decode(&self.node.json("/status").ok()?["cluster_space"]).ok()?;
        (space.capacity_bytes > 0).then_some(space.available_bytes)
    }

    /// Takes a before-restore snapshot, and returns its name.
    pub(super) fn save(&self) -> anyhow::Result<String> {
        let request = NewSnapshot {
            name: None,
            before_restore: true,
        };
        let created: CreatedSnapshot = decode(&self.node.post("/snapshots", &request)?)?;
        Ok(created.snapshot.name)
    }
}
