//! Backup jobs, and the snapshots that they own.

use quorumfs_proto::snapshot::{SnapshotAction, SnapshotKind};
use quorumfs_proto::{FsError, Sha256};

use super::support::{Node, name};
use crate::backups::{JobChange, JobSettings};
use crate::{ApplyResult, LogBody, TokenId, level};

const ID: TokenId = TokenId(7);

fn change(node: &mut Node, change: JobChange) -> Result<(), FsError> {
    match node.apply(LogBody::ChangeBackupJob { id: ID, change }).result {
        ApplyResult::Outcome(result) => result.map(drop),
        _ => Ok(()),
    }
}

fn add() -> JobChange {
    JobChange::Add(JobSettings {
        name: "vault".into(),
        secret: Sha256::of(b"secret"),
        directory: Vec::new(),
        interval_s: 10,
        may_mount: true,
    })
}

fn begin(run: u64) -> JobChange {
    let contact_key = Sha256::of(&run.to_be_bytes());
    JobChange::Begin { run, contact_key }
}

fn finish(run: u64, is_stored: bool, error: Option<&str>) -> JobChange {
    let error = error.map(String::from);
    JobChange::Finish {
        run,
        is_stored,
        error,
    }
}

fn snapshots(node: &Node) -> String {
    let names = Vec::from_iter(node.view().snapshots().map(|snapshot| snapshot.name.to_string()));
    names.join(" ").replace("backup-vault-", "")
}

#[test]
fn job_owns_at_most_two_snapshots() {
    let mut node = Node::at_newest_level(1);
    for (step, expected) in [
        (add(), ""),
        (begin(1), "1"),
        (finish(1, true, None), "1"),
        (begin(2), "1 2"),
        (begin(3), "1 3"),
        (finish(3, false, Some("full")), "1"),
        (begin(4), "1 4"),
        (finish(4, true, Some("skipped")), "4"),
        (begin(5), "4 5"),
        (JobChange::Remove, ""),
    ] {
        // A response may be lost.
        for _ in 0..2 {
            assert_eq!(change(&mut node, step.clone()), Ok(()), "{step:?}");
            assert_eq!(snapshots(&node), expected, "{step:?}");
        }
    }
}

#[test]
fn job_spares_foreign_and_locked_snapshots() {
    let mut node = Node::at_newest_level(1);
    node.apply(LogBody::Snapshot(SnapshotAction::Create(
        name("backup-vault-2"),
        SnapshotKind::Manual,
    )));
    change(&mut node, add()).unwrap();
    change(&mut node, begin(1)).unwrap();
    let until = node.view().last_stamp().plus(std::time::Duration::from_hours(24));
    node.apply(LogBody::Snapshot(SnapshotAction::Lock {
        name: name("backup-vault-2.2"),
        until,
    }));
    change(&mut node, begin(2)).unwrap();
    assert_eq!(change(&mut node, finish(1, true, None)), Err(FsError::Stale));
    change(&mut node, JobChange::Remove).unwrap();
    assert_eq!(snapshots(&node), "2 2.2");
}

#[test]
fn only_complete_run_ends_alarm() {
    let mut node = Node::at_newest_level(1);
    change(&mut node, add()).unwrap();
    let later = node.view().last_stamp().plus(std::time::Duration::from_secs(21));
    let is_overdue = |node: &Node, now_s| node.view().backup_job(ID).unwrap().is_overdue(now_s);
    assert!(!is_overdue(&node, later.seconds - 1));
    node.apply_at(later, LogBody::Audit);
    for (run, error) in [(1, Some("skipped")), (2, None)] {
        change(&mut node, begin(run)).unwrap();
        change(&mut node, finish(run, true, error)).unwrap();
        assert_eq!(is_overdue(&node, later.seconds), error.is_some());
    }
}

#[test]
fn jobs_need_their_level() {
    let mut node = Node::new();
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::BACKUP_JOBS - 1,
    });
    assert!(change(&mut node, add()).is_err());
    assert_eq!(node.view().backup_jobs().count(), 0);
}
