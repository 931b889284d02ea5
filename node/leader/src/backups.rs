//! Changes backup jobs on the leader. Each change may be repeated, also on the next leader.

use quorumfs_leases::shown::ShownInodes;
use quorumfs_metadata::backups::JobChange;
use quorumfs_metadata::{LogBody, TokenId};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Name, SessionId};

use crate::calls::LeaderCalls;
use crate::mounts::{Decision, commit};

/// Commits `change`. The caller has initialized the lease table for this term.
#[quorumfs_macros::compiled_once]
pub async fn change_job(leader: &LeaderCalls, id: TokenId, mut change: JobChange) -> Decision {
    // The directory of a new job, and the snapshot of a run, must include what mounts have deferred.
    if matches!(change, JobChange::Add(_) | JobChange::Begin { .. })
        && let Ok(label) = Name::new("backup")
    {
        leader.commit_for_snapshot(&label).await?;
    }
    // An unfinished disaster recovery keeps the snapshots from before it, so the run gives up its own
    // instead.
    if let JobChange::Finish { is_stored, .. } = &mut change
        && !leader.context.placement.quorum().awaited().is_empty()
    {
        let view = leader.context.view();
        let base = view.backup_job(id).and_then(|job| job.base);
        *is_stored &= view.snapshots().all(|snapshot| Some(snapshot.id) != base);
    }
    let had_mount_token = leader.context.view().mount_token(id).is_some();
    let begins = matches!(change, JobChange::Begin { .. });
    let decision = commit(leader, LogBody::ChangeBackupJob { id, change }).await?;
    if begins {
        // A run recognizes a destination inside this filesystem by finding its snapshot there.
        let list = ShownInodes::These(vec![SnapshotId::LIST.leased_as()]);
        let index = leader.context.metadata.position().index;
        leader.leases.settle(SessionId(0), &list, index).await;
    }
    if had_mount_token {
        // The terms of a write lease name the enclosing boundary, which may be gone now.
        leader.leases.recall_all_writes();
    }
    // A run has not read anything yet, but its snapshot already needs protection.
    if let Some(run) = leader.context.view().backup_job(id).and_then(|job| job.run) {
        leader.snapshots.note_read_of(run.snapshot.leased_as());
    }
    Ok(decision)
}
