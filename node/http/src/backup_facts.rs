//! Reads the facts that a backup saves and that no filesystem query returns.

use quorumfs_metadata::View;
use quorumfs_node_gateway::files::BackupFacts;
use quorumfs_proto::InodeNumber;

use super::public_buckets::public_buckets;
use quorumfs_node_shared::filesystem_id::filesystem_id;
use quorumfs_node_shared::node::Node;

/// Returns the facts for a backup of the directory `top`, once this node has applied all that is committed.
#[quorumfs_macros::compiled_once]
pub async fn backup_facts(node: &Node, top: InodeNumber) -> Option<BackupFacts> {
    let context = &node.parts()?.context;
    context.catch_up().await.ok()?;
    let view = context.view();
    quorumfs_runtime::blocking(move || read(&view, top)).await.ok()?
}

fn read(view: &View, top: InodeNumber) -> Option<BackupFacts> {
    let restores = view.restores().ok()?.into_iter();
    let quotas = view.quotas_below(top, Vec::new()).ok()?.into_iter();
    let quotas = quotas.filter(|(_, quota)| view.has_quota(quota.directory));
    let served = public_buckets(view)
        .into_iter()
        .filter(|(_, bucket)| bucket.served);
    Some(BackupFacts {
        filesystem_id: filesystem_id(view),
        quotas: quotas.map(|(path, quota)| (path, quota.limits)).collect(),
        public_buckets: served.map(|(path, _)| path).collect(),
        people: crate::people::saved(view).ok()?,
        restores: restores
            .map(|restore| (restore.path, restore.snapshots))
            .collect(),
    })
}
