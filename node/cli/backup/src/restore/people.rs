//! Refuses a restore whose files would belong to other people in the cluster than in the backup.

use anyhow::ensure;
use quorumfs_local::output::printable;

use super::cluster::Cluster;
use super::plan::Plan;

/// Whether the backup is that of another filesystem. The cluster's own never gives an ID to a second person,
/// so a different name there only means a rename.
pub(super) fn is_foreign(cluster: &Cluster, plan: &Plan) -> bool {
    let filesystem = &plan.source.generation.filesystem;
    filesystem.is_none() || *filesystem != cluster.present.filesystem
}

/// Fails if an ID or a name of the backup's users and groups means somebody else in the cluster.
pub(super) fn require_same_people(cluster: &Cluster, plan: &Plan) -> anyhow::Result<()> {
    let saved = plan
        .source
        .settings
        .as_ref()
        .and_then(|saved| saved.people.as_ref());
    let (Some(saved), Some(present)) = (saved, &cluster.present.settings.people) else {
        return Ok(());
    };
    if plan.options.without_users || !is_foreign(cluster, plan) {
        return Ok(());
    }
    let conflicts = saved.conflicts_with(present);
    ensure!(
        conflicts.is_empty(),
        "the files would belong to the wrong people, so nothing was restored: {}. Restore into a cluster without \
         users. If the cluster's users may have these files, add --without-users",
        printable(&conflicts.join("; "))
    );
    Ok(())
}
