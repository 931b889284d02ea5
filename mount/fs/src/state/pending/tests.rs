//! The transitions of pending writes, without a cluster.

use quorumfs_proto::command::{NewInode, NewKind};

use super::*;

const TENURE: Tenure = Tenure {
    session: SessionId(1),
    evictions: 0,
};

fn write(pending: &mut PendingWrites<()>, offset: u64, privileges: Privileges) {
    pending.write(
        offset,
        "data".into(),
        WriteAttributes {
            mtime: None,
            privileges,
        },
    );
}

fn defer(pending: &mut PendingWrites<()>, waiting: Waiting) {
    let new = NewInode {
        kind: NewKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
    };
    pending.defer(
        TENURE,
        &new.attributes(InodeNumber(2), None, Timestamp::default()),
        waiting,
        false,
    );
}

/// Returns a closed pack, followed by a queued one whose caller waits.
fn two_queued_packs() -> PendingWrites<()> {
    let mut pending = PendingWrites::default();
    for (last, waiting) in [(1, Waiting::Nobody), (2, Waiting::Caller)] {
        write(&mut pending, 0, Privileges::Keep);
        defer(&mut pending, waiting);
        assert!(pending.has_unsealed_deferrals());
        pending.seal();
        assert_eq!(
            [pending.take_entry(), pending.take_entry()],
            [Some((last, 4)), None]
        );
    }
    pending
}

#[test]
fn route_ends_with_last_queued_pack() {
    let mut pending = two_queued_packs();
    let acknowledged = Vec::from_iter(pending.batch(2).iter().map(|pack| pending.is_acknowledged(pack)));
    assert_eq!(acknowledged, [true, false]);
    write(&mut pending, 9, Privileges::Keep);
    pending.settle(1);
    assert!(pending.queued().is_some());
    pending.settle(2);
    assert!(pending.queued().is_none() && !pending.is_clean());
}

#[test]
fn foreign_write_stops_the_queued_version() {
    let mut pending = two_queued_packs();
    for version in [2, 4, 5] {
        pending.committed(version);
    }
    assert_eq!(pending.queued().unwrap().content_version, 2);
}

#[test]
fn data_awaiting_space_leaves_the_queue() {
    let mut pending = two_queued_packs();
    pending.await_space(AwaitingSpace {
        error: FsError::NoSpace,
        content_version: 1,
    });
    assert_eq!(
        (
            pending.queued_up_to(2),
            pending.batch(2).len(),
            pending.may_defer()
        ),
        (0, 1, false)
    );
    pending.settle(1);
    defer(&mut pending, Waiting::Nobody);
    assert_eq!(pending.take_entry(), Some((2, 4)));
}

#[test]
fn failed_command_returns_its_privileges() {
    let mut pending = PendingWrites::default();
    write(&mut pending, 0, Privileges::Drop);
    for has_failed in [true, false] {
        assert_eq!(pending.begin_command().privileges, Privileges::Drop);
        pending.end_command(has_failed);
    }
    assert_eq!(pending.begin_command().privileges, Privileges::Keep);
}
