//! Tests of expiry, protection and selection.

use super::*;

/// 2026-10-01T00:00 in the zone below, which leaves summer time on the 25th.
const BEGIN_S: i64 = 1_790_805_600;
const DAY: i64 = 1440;

impl Retention {
    /// Moves on to a minute of observed time, with the same skew of the date.
    fn at(&mut self, minute: i64) -> &mut Retention {
        let observed_s = BEGIN_S + minute * MINUTE_S + 1;
        self.now = ClockReading {
            date_s: observed_s + self.now.skew_s(),
            observed_s,
        };
        self
    }

    /// Runs the schedule as if the filesystem changed before each of these minutes, which become the IDs of
    /// the snapshots.
    fn run(&mut self, minutes: impl IntoIterator<Item = i64>) {
        for minute in minutes {
            let id = SnapshotId(minute as u32);
            let name = self.at(minute).due_name().unwrap();
            self.record
                .note_snapshot(self.all.iter().map(|older| older.id), id, self.now.skew_s());
            self.all.push(Snapshot {
                id,
                name,
                kind: SnapshotKind::Automatic,
                time: quorumfs_proto::Timestamp::from_unix_ns(self.now.date_s * 1_000_000_000),
                index: 0,
                next_inode: 0,
            });
            assert_eq!(self.due_name(), None);
            let expired = self.expired(Ages::Observed);
            self.all.retain(|snapshot| !expired.contains(&snapshot.id));
        }
    }

    fn kept(&self) -> Vec<i64> {
        let expired = self.expired(Ages::Observed);
        numbers(
            self.all
                .iter()
                .map(|snapshot| snapshot.id)
                .filter(|id| !expired.contains(id)),
        )
    }

    fn protected(&self) -> Vec<i64> {
        numbers(self.protections(Ages::Observed).into_keys())
    }
}

fn numbers(ids: impl IntoIterator<Item = SnapshotId>) -> Vec<i64> {
    ids.into_iter().map(|id| id.0.into()).collect()
}

fn after(minutes: impl IntoIterator<Item = i64>) -> Retention {
    let mut retention = Retention {
        schedule: Schedule::USUAL,
        zone: TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap(),
        now: ClockReading::default(),
        record: RetentionRecord::default(),
        all: Vec::new(),
        locked: BTreeSet::new(),
        of_backups: Vec::new(),
    };
    retention.run(minutes);
    retention
}

#[test]
fn a_busy_cluster_keeps_minutes_hours_and_local_days() {
    let end = 40 * DAY + 750;
    let retention = after((0..end - 90).step_by(30).chain(end - 90..=end));
    let ranked = retention.ranked(Ages::Observed);
    let [minutes, hours, days] = [Reason::Minute, Reason::Hour, Reason::Day].map(|reason| {
        let found = retention
            .all
            .iter()
            .filter(|snapshot| ranked.contains(&(reason, snapshot.id)));
        Vec::from_iter(found.map(|snapshot| snapshot.name.to_string()))
    });
    assert_eq!((minutes.len(), hours.len(), days.len()), (59, 23, 30));
    assert_eq!(
        [&minutes[0], &hours[0], &days[0]],
        ["2026-11-10T1031", "2026-11-09T1200", "2026-10-12T0000"]
    );
    assert!(days.iter().all(|name| name.ends_with("T0000")), "{days:?}");
    assert_eq!(retention.protected(), [39 * DAY + 60, end - 90, end - 10]);
    assert_eq!(retention.daily().unwrap().0.name.to_string(), "2026-11-10T0000");
}

#[test]
fn quiet_state_is_kept_after_change() {
    let change = 100 * DAY + 600;
    let mut retention = after([77].into_iter().chain(change..change + 200));
    assert!(retention.protected().contains(&77));
    assert!(retention.at(change + 29 * DAY).kept().contains(&77));
    assert_eq!(retention.at(change + 31 * DAY).kept(), [change + 199]);
}

#[test]
fn full_disk_spares_protected_snapshot() {
    let flood = 5 * DAY + 600;
    let mut retention = after([DAY, 2 * DAY, flood, flood + 1]);
    retention.record.state.short_since = Some(retention.now);
    retention.record.state.stalled_since = Some(retention.now);
    assert_eq!(retention.at(flood + 20 * DAY).protected(), [2 * DAY]);
    assert!(retention.at(flood + 31 * DAY).kept().is_empty());
}

#[test]
fn snapshots_expire_without_schedule() {
    let mut retention = after([DAY, 2 * DAY]);
    retention.schedule = Schedule::default();
    retention.record.state.stalled_since = Some(retention.at(400 * DAY).now);
    assert_eq!(retention.at(429 * DAY).kept(), [DAY, 2 * DAY]);
    assert!(retention.at(431 * DAY).kept().is_empty());
    retention.record.state.last_schedule = Some(Schedule {
        days: 90,
        ..Schedule::USUAL
    });
    assert_eq!(retention.kept(), [2 * DAY]);
    assert!(retention.at(491 * DAY).kept().is_empty());
}

#[test]
fn a_wrong_date_neither_expires_snapshots_nor_keeps_them() {
    let mut retention = after((1..=7).map(|day| day * DAY));
    retention.now.date_s += 365 * DAY_S;
    retention.run([7 * DAY + 1]);
    assert_eq!(retention.expired(Ages::ByDate).len(), 6);
    retention.now.date_s -= 365 * DAY_S;
    retention.run([7 * DAY + 2]);
    assert_eq!(retention.kept().len(), 9);
    assert_eq!(retention.at(38 * DAY).kept(), [7 * DAY + 2]);
}

#[test]
fn misdated_snapshot_is_kept() {
    let mut retention = after([1]);
    retention.now.date_s += 2 * DAY_S;
    retention.run([500]);
    retention.now.date_s -= 2 * DAY_S;
    retention.run([DAY + 500]);
    assert!(retention.at(20 * DAY).kept().contains(&500));
}

#[test]
fn manual_and_locked_snapshots_never_go() {
    let mut retention = after([1, 2, 3, 4]);
    retention.all[0].kind = SnapshotKind::Manual;
    retention.all[1].kind = SnapshotKind::BeforeRestore;
    retention.locked.insert(SnapshotId(3));
    assert_eq!(retention.protected(), [1, 2, 3]);
    assert_eq!(numbers(retention.at(2 * DAY).unprotected(Ages::ByDate)), [2]);
    assert_eq!(retention.at(8 * DAY).kept(), [1, 3, 4]);
}

#[test]
fn only_snapshots_that_add_to_the_gain_are_selected() {
    // The sets of snapshots that retain so many MiB together. Snapshot 9 is protected.
    let groups: [(&[u32], u64); 4] = [(&[1], 1), (&[2, 3], 50), (&[4], 30), (&[1, 5, 9], 500)];
    let select = |candidates: &[u32], wanted_mib: u64| {
        let candidates = Vec::from_iter(candidates.iter().copied().map(SnapshotId));
        numbers(select_useful(&candidates, wanted_mib << 20, |set| {
            let freed = groups
                .iter()
                .filter(|(ids, _)| ids.iter().all(|id| set.contains(&SnapshotId(*id))));
            freed.map(|(_, mib)| mib << 20).sum()
        }))
    };
    assert_eq!(select(&[1, 2, 3, 4, 5], 20), [2, 3]);
    assert_eq!(select(&[1, 2, 3, 4, 5], 900), [2, 3, 4]);
    assert!(select(&[1, 2, 5], 900).is_empty());
}

#[test]
fn manual_snapshots_cannot_take_all_names_of_a_minute() {
    let mut retention = after([]);
    for at in 0..3 {
        retention.run([1]);
        retention.all[at].kind = SnapshotKind::Manual;
    }
    assert_eq!(retention.due_name().unwrap().to_string(), "2026-10-01T0001-3");
}

#[test]
fn backup_snapshots_give_way_last() {
    let mut retention = after([1, 2, 3, 4, 5, 6]);
    for snapshot in &mut retention.all[1..5] {
        snapshot.kind = SnapshotKind::Manual;
    }
    let [base, locked_base, running, abandoned] = [2, 3, 4, 5].map(SnapshotId);
    retention.of_backups = vec![
        (running, Some(Protection::Backup)),
        (abandoned, None),
        (base, None),
        (locked_base, None),
    ];
    retention.locked.insert(locked_base);
    assert_eq!(numbers(retention.unprotected(Ages::Observed)), [6, 5, 2]);
    assert_eq!(retention.protected(), [1, 3, 4]);
    assert!(retention.at(100 * DAY).kept().contains(&2));
}
