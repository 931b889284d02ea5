//! Snapshot locks and settings, and the actions that mounts may take.

use quorumfs_proto::snapshot::SnapshotAction::{
    self, BeginSchedule, ChangeSettings, Create, Delete, SetSchedule,
};
use quorumfs_proto::snapshot::SnapshotKind::{Automatic, BeforeRestore, Manual};
use quorumfs_proto::snapshot::{MOUNT_SNAPSHOTS_MAX, Schedule, SettingsChange, SnapshotId, SnapshotSettings};
use quorumfs_proto::{FsError, Operation, Timestamp};

use super::support::{Node, name};
use crate::{ApplyResult, ClockReading, LogBody, ScheduleState, level};

const DAY_S: i64 = 86_400;
const DENIED: Result<(), FsError> = Err(FsError::NotPermitted);

fn time(seconds: i64) -> Timestamp {
    Timestamp {
        seconds,
        nanoseconds: 0,
    }
}

fn as_mount(node: &mut Node, action: SnapshotAction) -> Result<(), FsError> {
    node.operate(Operation::Snapshot(action)).map(drop)
}

fn as_admin(node: &mut Node, action: SnapshotAction) -> Result<(), FsError> {
    node.operate(Operation::AdministerSnapshots(action)).map(drop)
}

fn lock(until_s: i64) -> SnapshotAction {
    SnapshotAction::Lock {
        name: name("kept"),
        until: time(until_s),
    }
}

fn allow_mounts(may_delete: bool) -> SnapshotAction {
    ChangeSettings(SettingsChange {
        mounts_may_delete: Some(may_delete),
        ..SettingsChange::default()
    })
}

fn observe(node: &mut Node, date_s: i64, observed_s: i64) {
    let reading = ClockReading { date_s, observed_s };
    let state = ScheduleState::default();
    node.apply_at(time(date_s), LogBody::ObserveTime { reading, state });
}

/// Returns a node on day 1, with the snapshot `kept` locked until day 8.
fn with_lock() -> Node {
    let mut node = Node::at_newest_level(1);
    observe(&mut node, DAY_S, DAY_S);
    as_admin(&mut node, Create(name("kept"), Manual)).unwrap();
    as_admin(&mut node, lock(8 * DAY_S)).unwrap();
    node
}

#[test]
fn a_lock_binds_everybody_and_can_only_be_extended() {
    let mut node = with_lock();
    assert_eq!(as_admin(&mut node, lock(8 * DAY_S - 1)), DENIED);
    for absurd in [i64::MIN, DAY_S, 4000 * DAY_S, i64::MAX] {
        assert_eq!(as_admin(&mut node, lock(absurd)), Err(FsError::Range));
    }
    as_admin(&mut node, lock(8 * DAY_S)).unwrap();
    as_admin(&mut node, lock(9 * DAY_S)).unwrap();

    observe(&mut node, 9 * DAY_S - 1, 9 * DAY_S - 1);
    assert_eq!(as_mount(&mut node, Delete(name("kept"))), DENIED);
    assert_eq!(as_admin(&mut node, Delete(name("kept"))), DENIED);
    let by_leader = node.apply(LogBody::Snapshot(Delete(name("kept")))).result;
    assert_eq!(by_leader, ApplyResult::Outcome(Err(FsError::NotPermitted)));
    node.apply_at(time(9 * DAY_S), LogBody::Audit);
    assert_eq!(
        as_admin(&mut node, Delete(name("kept"))),
        DENIED,
        "the date alone ends nothing"
    );
    observe(&mut node, 9 * DAY_S, 9 * DAY_S);
    as_admin(&mut node, Delete(name("kept"))).unwrap();
    assert!(!node.view().summary.snapshots.has_locks());
}

#[test]
fn a_wrong_date_neither_ends_nor_prolongs_a_lock() {
    let mut node = with_lock();
    node.apply_at(time(400 * DAY_S), LogBody::Audit);
    assert_eq!(as_admin(&mut node, Delete(name("kept"))), DENIED);
    observe(&mut node, 400 * DAY_S, DAY_S);
    assert_eq!(as_admin(&mut node, Delete(name("kept"))), DENIED);
    assert_eq!(as_admin(&mut node, lock(401 * DAY_S)), DENIED);
    as_admin(&mut node, lock(410 * DAY_S)).unwrap();
    node.apply_at(time(DAY_S), LogBody::SetTimeBack);
    observe(&mut node, DAY_S, DAY_S);
    assert_eq!(node.view().locked_until(SnapshotId(1)), Some(time(11 * DAY_S)));
}

#[test]
fn a_mount_of_a_new_cluster_manages_only_manual_snapshots() {
    let mut node = Node::at_newest_level(1);
    as_mount(&mut node, Create(name("kept"), Manual)).unwrap();
    for (text, kind) in [("automatic", Automatic), ("restore", BeforeRestore)] {
        assert_eq!(as_mount(&mut node, Create(name(text), kind)), DENIED);
        as_admin(&mut node, Create(name(text), kind)).unwrap();
        assert_eq!(as_mount(&mut node, Delete(name(text))), DENIED);
    }
    let off = Schedule::default;
    for action in [
        SetSchedule(off()),
        BeginSchedule(off()),
        allow_mounts(true),
        lock(DAY_S),
    ] {
        assert_eq!(as_mount(&mut node, action), DENIED);
    }
    as_mount(&mut node, Delete(name("kept"))).unwrap();
    as_admin(&mut node, Delete(name("automatic"))).unwrap();
}

#[test]
fn time_zone_is_recorded_once() {
    let schedule = |days, zone: Option<&str>| Schedule {
        days,
        time_zone: zone.map(String::from),
        ..Schedule::default()
    };
    let mut node = Node::with_sessions(1);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::SHARES - 1,
    });
    as_admin(&mut node, SetSchedule(schedule(7, None))).unwrap();
    as_admin(&mut node, BeginSchedule(schedule(30, Some("Asia/Tokyo")))).unwrap();
    assert_eq!(node.view().schedule().unwrap(), Some(schedule(7, None)));
    node.apply(LogBody::RaiseFeatureLevel { level: level::SHARES });
    for zone in ["Europe/Berlin", "UTC"] {
        as_admin(&mut node, BeginSchedule(schedule(30, Some(zone)))).unwrap();
        assert_eq!(
            node.view().schedule().unwrap(),
            Some(schedule(7, Some("Europe/Berlin")))
        );
    }
}

#[test]
fn upgraded_mounts_keep_their_rights() {
    let mut node = Node::with_sessions(1);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::RECORDS,
    });
    for text in ["kept", "other"] {
        as_mount(&mut node, Create(name(text), Automatic)).unwrap();
    }
    assert_eq!(as_admin(&mut node, lock(DAY_S)), Err(FsError::NotSupported));
    node.apply(LogBody::RaiseFeatureLevel { level: level::SPACE });
    assert_eq!(node.view().snapshot_settings(), SnapshotSettings::UPGRADED);
    as_mount(&mut node, Delete(name("other"))).unwrap();
    assert_eq!(as_mount(&mut node, lock(DAY_S)), DENIED);
    as_admin(&mut node, allow_mounts(false)).unwrap();
    assert_eq!(as_mount(&mut node, Delete(name("kept"))), DENIED);
}

#[test]
fn the_digest_covers_settings_and_locks() {
    let digest_after = |action| {
        let mut node = with_lock();
        node.apply(LogBody::Snapshot(action));
        node.view().digest(|| ()).unwrap()
    };
    let unchanged = digest_after(allow_mounts(false));
    assert_eq!(digest_after(lock(8 * DAY_S)), unchanged);
    assert_ne!(digest_after(allow_mounts(true)), unchanged);
    assert_ne!(digest_after(lock(9 * DAY_S)), unchanged);
}

#[test]
fn a_mount_cannot_use_up_the_slots_for_snapshots() {
    let mut node = Node::at_newest_level(1);
    for number in 0..MOUNT_SNAPSHOTS_MAX {
        as_mount(&mut node, Create(name(&number.to_string()), Manual)).unwrap();
    }
    assert_eq!(
        as_mount(&mut node, Create(name("more"), Manual)),
        Err(FsError::TooManyLinks)
    );
    as_admin(&mut node, Create(name("more"), Manual)).unwrap();
    as_mount(&mut node, Delete(name("more"))).unwrap();
}
