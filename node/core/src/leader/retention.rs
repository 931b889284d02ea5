//! Snapshot retention: which snapshots the schedule keeps, the order of deletion when space runs low, and the names of automatic
//! snapshots. Does no I/O.
//!
//! A snapshot is taken only after a change, so each one represents the period from its own minute until the next snapshot. It is kept
//! while that period contains the start of a minute, hour or day that the schedule retains. The state before a change is thus kept
//! for the full length of the schedule, however old its snapshot is.

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use quorumfs_proto::Name;
use quorumfs_proto::snapshot::{Schedule, Snapshot, SnapshotKind};

const MINUTE_S: i64 = 60;
const HOUR_S: i64 = 3600;
const DAY_S: i64 = 86_400;
/// Maximum age and number of the snapshots taken before restores.
const BEFORE_RESTORE_S: i64 = 7 * DAY_S;
const BEFORE_RESTORE_MAX: usize = 1024;

/// The reason to keep a snapshot, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    /// The snapshot has expired.
    None,
    Minute,
    Hour,
    Day,
    /// The snapshot is needed to undo whatever is filling the disks, or to undo a restore from the last day.
    LastResort,
}

/// A schedule at one moment.
pub(super) struct Retention {
    pub(super) schedule: Schedule,
    pub(super) zone: TimeZone,
    pub(super) now_s: i64,
}

impl Retention {
    fn local(&self, unix_s: i64) -> ZonedDateTime {
        Timestamp::from_second(unix_s)
            .unwrap_or_default()
            .to_zoned_datetime(self.zone.clone())
    }

    /// Returns two candidate names for this minute's automatic snapshot. The second includes the UTC offset, for the hour that
    /// repeats when daylight saving time ends.
    pub(super) fn names(&self) -> [Name; 2] {
        let name = |form: &str| Name::new(self.local(self.now_s).strftime(form).to_string());
        ["%Y-%m-%dT%H%M", "%Y-%m-%dT%H%M%z"].map(|form| name(form).expect("digits and signs are a name"))
    }

    /// Whether this minute has no automatic snapshot yet.
    pub(super) fn is_due(&self, all: &[Snapshot]) -> bool {
        let last = all
            .iter()
            .rfind(|snapshot| snapshot.kind == SnapshotKind::Automatic);
        self.schedule.count() > 0
            && last.is_none_or(|last| minute_of(last.time.seconds) < minute_of(self.now_s))
    }

    /// Returns the snapshots that may be deleted automatically, in order of deletion. `all` must be sorted oldest first.
    pub(super) fn ranked<'a>(&self, all: &'a [Snapshot]) -> Vec<(Reason, &'a Snapshot)> {
        let of_kind = |kind| all.iter().filter(move |snapshot| snapshot.kind == kind);
        let automatic: Vec<&Snapshot> = of_kind(SnapshotKind::Automatic).collect();
        let reason = |(at, snapshot): (usize, &&'a Snapshot)| {
            (self.reason(snapshot, automatic.get(at + 1).copied()), *snapshot)
        };
        let mut ranked: Vec<_> = automatic.iter().enumerate().map(reason).collect();
        // The last resort is the newest daily snapshot older than a day or, in a younger cluster, the oldest unexpired one.
        let is_old_daily = |(reason, snapshot): &(Reason, &Snapshot)| {
            *reason == Reason::Day && snapshot.time.seconds <= self.now_s - DAY_S
        };
        let oldest = ranked.iter().position(|(reason, _)| *reason != Reason::None);
        if let Some(at) = ranked.iter().rposition(is_old_daily).or(oldest) {
            ranked[at].0 = Reason::LastResort;
        }
        for (newer, snapshot) in of_kind(SnapshotKind::BeforeRestore).rev().enumerate() {
            let reason = match self.now_s - snapshot.time.seconds {
                _ if newer >= BEFORE_RESTORE_MAX => Reason::None,
                ..DAY_S => Reason::LastResort,
                DAY_S..BEFORE_RESTORE_S => Reason::Hour,
                _ => Reason::None,
            };
            ranked.push((reason, snapshot));
        }
        ranked.sort_by_key(|(reason, snapshot)| (*reason, snapshot.id));
        ranked
    }

    fn reason(&self, snapshot: &Snapshot, next: Option<&Snapshot>) -> Reason {
        let first_minute = minute_of(snapshot.time.seconds);
        let last_minute = minute_of(next.map_or(self.now_s, |next| next.time.seconds - MINUTE_S));
        let local = self.local(last_minute);
        let last_hour = last_minute - i64::from(local.minute()) * MINUTE_S;
        let last_day = local.start_of_day().map_or(0, |day| day.timestamp().as_second());
        let schedule = &self.schedule;
        let is_off = schedule.count() == 0;
        let shows = |moment: i64, count: u16, length_s: i64| {
            moment >= first_minute && (is_off || moment > self.now_s - i64::from(count) * length_s)
        };
        if shows(last_day, schedule.days, DAY_S) {
            Reason::Day
        } else if shows(last_hour, schedule.hours, HOUR_S) {
            Reason::Hour
        } else if shows(last_minute, schedule.minutes, MINUTE_S) || next.is_none() {
            Reason::Minute
        } else {
            Reason::None
        }
    }
}

fn minute_of(unix_s: i64) -> i64 {
    unix_s - unix_s.rem_euclid(MINUTE_S)
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::snapshot::SnapshotId;

    use super::*;

    /// 2026-10-01T00:00 in the zone below, which leaves summer time on the 25th.
    const BEGIN_S: i64 = 1_790_805_600;

    fn at(minute: i64) -> Retention {
        Retention {
            schedule: Schedule::USUAL,
            zone: TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap(),
            now_s: BEGIN_S + minute * MINUTE_S + 1,
        }
    }

    /// Returns the snapshots that remain if the filesystem changes before each of these minutes.
    fn after(minutes: impl IntoIterator<Item = i64>) -> Vec<Snapshot> {
        let mut all: Vec<Snapshot> = Vec::new();
        for minute in minutes {
            let retention = at(minute);
            assert!(retention.is_due(&all));
            let is_free = |name: &Name| all.iter().all(|other| other.name != *name);
            all.push(Snapshot {
                id: SnapshotId(minute as u32),
                name: retention.names().into_iter().find(is_free).unwrap(),
                kind: SnapshotKind::Automatic,
                time: quorumfs_proto::Timestamp::from_unix_ns(retention.now_s * 1_000_000_000),
                index: 0,
                next_inode: 0,
            });
            assert!(!retention.is_due(&all));
            let expired = named(&retention, &all, Reason::None);
            all.retain(|snapshot| !expired.contains(&snapshot.name.to_string()));
        }
        all
    }

    fn named(retention: &Retention, all: &[Snapshot], wanted: Reason) -> Vec<String> {
        let ranked = retention
            .ranked(all)
            .into_iter()
            .filter(|(reason, _)| *reason == wanted);
        ranked.map(|(_, snapshot)| snapshot.name.to_string()).collect()
    }

    #[test]
    fn a_busy_cluster_keeps_minutes_hours_and_local_days() {
        let end = 40 * 1440 + 750;
        let all = after((0..end - 90).step_by(30).chain(end - 90..=end));
        let [minutes, hours, days, last] = [Reason::Minute, Reason::Hour, Reason::Day, Reason::LastResort]
            .map(|reason| named(&at(end), &all, reason));
        assert_eq!((minutes.len(), hours.len(), days.len()), (59, 23, 29));
        assert_eq!(
            [&minutes[0], &hours[0], &days[0]],
            ["2026-11-10T1031", "2026-11-09T1200", "2026-10-12T0000"]
        );
        assert!(days.iter().all(|name| name.ends_with("T0000")), "{days:?}");
        assert_eq!(last, ["2026-11-09T0000"]);
    }

    #[test]
    fn the_state_of_quiet_months_stays_for_a_month_after_it_has_changed() {
        let change = 100 * 1440 + 600;
        let all = after([77].into_iter().chain(change..change + 200));
        assert_eq!(
            named(&at(change + 200), &all, Reason::LastResort),
            ["2026-10-01T0117"]
        );
        let has_expired =
            |retention: Retention| named(&retention, &all, Reason::None).contains(&all[0].name.to_string());
        assert!(!has_expired(at(change + 29 * 1440)));
        assert!(has_expired(at(change + 31 * 1440)));
        let schedule = Schedule::default();
        assert!(
            !has_expired(Retention {
                schedule,
                ..at(change + 31 * 1440)
            }),
            "the schedule is off"
        );
    }

    #[test]
    fn those_made_by_hand_never_go() {
        let mut all = after([1, 2, 3]);
        all[0].kind = SnapshotKind::Manual;
        all[1].kind = SnapshotKind::BeforeRestore;
        let reasons = |minute| {
            Vec::from_iter(
                at(minute)
                    .ranked(&all)
                    .into_iter()
                    .map(|(reason, snapshot)| (reason, snapshot.id.0)),
            )
        };
        assert_eq!(reasons(4), [(Reason::LastResort, 2), (Reason::LastResort, 3)]);
        assert_eq!(reasons(2 * 1440), [(Reason::Hour, 2), (Reason::LastResort, 3)]);
        assert_eq!(reasons(8 * 1440), [(Reason::None, 2), (Reason::LastResort, 3)]);
    }
}
