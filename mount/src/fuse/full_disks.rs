//! Explains ENOSPC in the mount's log, because an errno cannot say that snapshots hold the space. The failed
//! call never waits for this.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_client::ClusterExt as _;
use quorumfs_fs::Filesystem;
use quorumfs_proto::Query;

/// Minimum time between two explanations.
const INTERVAL: Duration = Duration::from_mins(1);
/// The leader counts the space of snapshots in the background, and needs a moment to include the last writes.
const COUNTING_TIME: Duration = Duration::from_secs(2);

/// Logs that the disks are full, unless that was done recently. A process serves one mount.
pub(super) fn explain(filesystem: &Arc<Filesystem>) {
    static EXPLAINED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let mut explained_at = EXPLAINED_AT.lock();
    if explained_at.is_some_and(|at| at.elapsed() < INTERVAL) {
        return;
    }
    *explained_at = Some(Instant::now());
    let filesystem = Arc::downgrade(filesystem);
    quorumfs_runtime::spawn(async move {
        tokio::time::sleep(COUNTING_TIME).await;
        if let Some(filesystem) = filesystem.upgrade() {
            let advice = filesystem.cluster().ask(Query::space_advice()).await;
            let advice = advice.as_deref().unwrap_or("see `quorumfs status`");
            tracing::warn!("a call failed with ENOSPC: {advice}");
        }
    });
}
