//! Snapshot retention: which snapshots have expired, which are protected, the order of deletion when space
//! runs low, and the names of automatic snapshots. Does no I/O.
//!
//! A snapshot is taken only after a change, so each one represents the period from its own minute until the
//! next snapshot. It is kept while that period contains the start of a minute, hour or day that the schedule
//! retains. The state before a change is thus kept for the full length of the schedule, however old its
//! snapshot is.
//!
//! The date says where hours and days begin, but ages are observed time
//! ([`quorumfs_metadata::ObservedClock`]).

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use quorumfs_metadata::{ClockReading, RetentionRecord};
use quorumfs_proto::Name;
use quorumfs_proto::snapshot::{Schedule, Snapshot, SnapshotId, SnapshotKind};

const MINUTE_S: i64 = 60;
const HOUR_S: i64 = 3600;
pub(super) const DAY_S: i64 = 86_400;
/// Maximum age and number of the snapshots taken before restores.
const BEFORE_RESTORE_S: i64 = 7 * DAY_S;
const BEFORE_RESTORE_MAX: usize = 1024;
const PROTECTED_AGES: [(i64, Protection); 3] = [
    (10 * MINUTE_S, Protection::TenMinutes),
    (HOUR_S, Protection::Hour),
    (DAY_S, Protection::Day),
];
/// Snapshots are not deleted early to gain less than this.
pub(super) const WORTH_FREEING_BYTES: u64 = 4 << 20;
/// The space that is given up to spare snapshots that would add almost nothing.
const NEGLIGIBLE_BYTES: u64 = 2 << 20;

/// Why a snapshot is never deleted to free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Protection {
    /// A user created it.
    #[display("manual")]
    Manual,
    /// A backup is reading it.
    #[display("a backup is running")]
    Backup,
    /// It is locked.
    #[display("locked")]
    Locked,
    /// It can undo a restore of the last day.
    #[display("undoes a recent restore")]
    BeforeRestore,
    /// It is the newest automatic snapshot that is older than ten minutes.
    #[display("the state of ten minutes ago")]
    TenMinutes,
    /// It is the newest automatic snapshot that is older than an hour.
    #[display("the state of an hour ago")]
    Hour,
    /// It is the newest automatic snapshot that is older than a day or, if there is none, the oldest.
    #[display("the state of a day ago")]
    Day,
}

/// The reason to keep a snapshot, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// The snapshot has expired.
    None,
    Minute,
    Hour,
    Day,
}

/// The measure of ages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ages {
    /// Only time that the cluster has seen pass.
    Observed,
    /// Also outages, and jumps of the date into the future.
    ByDate,
}

impl Ages {
    fn between(self, then: ClockReading, now: ClockReading) -> i64 {
        let observed_s = now.observed_s - then.observed_s;
        match self {
            Ages::Observed => observed_s,
            Ages::ByDate => observed_s.max(now.date_s - then.date_s),
        }
    }
}

/// The snapshots and their schedule at one moment.
pub(super) struct Retention {
    pub(super) schedule: Schedule,
    pub(super) zone: TimeZone,
    pub(super) now: ClockReading,
    pub(super) record: RetentionRecord,
    /// All snapshots, oldest first.
    pub(super) all: Vec<Snapshot>,
    pub(super) locked: BTreeSet<SnapshotId>,
    /// The snapshots of backup jobs, in order of deletion, each with its protection. They are manual, but can
    /// give way.
    pub(super) of_backups: Vec<(SnapshotId, Option<Protection>)>,
}

impl Retention {
    fn local(&self, unix_s: i64) -> ZonedDateTime {
        Timestamp::from_second(unix_s)
            .unwrap_or_default()
            .to_zoned_datetime(self.zone.clone())
    }

    fn midnight_before(&self, unix_s: i64) -> i64 {
        self.local(unix_s)
            .start_of_day()
            .map_or(0, |day| day.timestamp().as_second())
    }

    pub(super) fn of_kind(&self, kind: SnapshotKind) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.all.iter().filter(move |snapshot| snapshot.kind == kind)
    }

    fn taken(&self, snapshot: &Snapshot) -> ClockReading {
        ClockReading {
            date_s: snapshot.time.seconds,
            observed_s: snapshot.time.seconds - self.record.skew_of(snapshot.id),
        }
    }

    /// Returns the name for this minute's automatic snapshot, unless it has one or the schedule is off. The
    /// name includes the UTC offset in the hour that repeats when daylight saving time ends, and a number if
    /// manual snapshots have taken both names.
    pub(super) fn due_name(&self) -> Option<Name> {
        let last = self.of_kind(SnapshotKind::Automatic).next_back();
        if self.schedule.count() == 0
            || last.is_some_and(|last| minute_of(last.time.seconds) == minute_of(self.now.date_s))
        {
            return None;
        }
        let [plain, with_offset] = ["%Y-%m-%dT%H%M", "%Y-%m-%dT%H%M%z"]
            .map(|form| self.local(self.now.date_s).strftime(form).to_string());
        [plain.clone(), with_offset]
            .into_iter()
            .chain((2..=self.all.len() + 1).map(|number| format!("{plain}-{number}")))
            .filter_map(|text| Name::new(text).ok())
            .find(|name| self.all.iter().all(|other| other.name != *name))
    }

    /// Returns the automatic snapshot that has the state at the start of this day, and the date of that
    /// moment.
    pub(super) fn daily(&self) -> Option<(&Snapshot, i64)> {
        let midnight_s = self.midnight_before(self.now.date_s);
        let stalled_since = self.record.state.stalled_since;
        if self.schedule.count() == 0 || stalled_since.is_some_and(|since| since.date_s < midnight_s) {
            return None;
        }
        let mut automatic = self.of_kind(SnapshotKind::Automatic);
        Some((
            automatic.rfind(|snapshot| minute_of(snapshot.time.seconds) <= midnight_s)?,
            midnight_s,
        ))
    }

    /// Returns the expired snapshots that are not locked, oldest first.
    pub(super) fn expired(&self, ages: Ages) -> Vec<SnapshotId> {
        let ranked = self.ranked(ages).into_iter();
        let expired = ranked.filter(|(reason, id)| *reason == Reason::None && !self.locked.contains(id));
        expired.map(|(_, id)| id).collect()
    }

    /// Returns the snapshots that may be deleted to free space, least valuable first.
    pub(super) fn unprotected(&self, ages: Ages) -> Vec<SnapshotId> {
        let protections = self.protections(ages);
        let ranked = self.ranked(ages).into_iter().map(|(_, id)| id);
        let all = ranked.chain(self.of_backups.iter().map(|(id, _)| *id));
        all.filter(|id| !protections.contains_key(id)).collect()
    }

    /// Returns the protected snapshots. One that has expired according to `ages` is not among them.
    pub(super) fn protections(&self, ages: Ages) -> BTreeMap<SnapshotId, Protection> {
        let expired = BTreeSet::from_iter(self.expired(ages));
        let unexpired = |kind| {
            self.of_kind(kind)
                .filter(|snapshot| !expired.contains(&snapshot.id))
        };
        // If ages grew on a full disk, the protection would move on to the snapshots of the damage before
        // anyone has noticed it.
        let reference = self.record.state.short_since.unwrap_or(self.now);
        let mut found = BTreeMap::new();
        for (age_s, protection) in PROTECTED_AGES {
            // After a jump of the date, either measure may be the right one.
            for measure in [Ages::Observed, Ages::ByDate] {
                let is_old = |snapshot: &&Snapshot| measure.between(self.taken(snapshot), reference) >= age_s;
                let newest = unexpired(SnapshotKind::Automatic).rfind(is_old);
                let chosen = newest.or_else(|| unexpired(SnapshotKind::Automatic).next());
                found.extend(chosen.map(|snapshot| (snapshot.id, protection)));
            }
        }
        let recent = unexpired(SnapshotKind::BeforeRestore)
            .filter(|snapshot| Ages::Observed.between(self.taken(snapshot), self.now) < DAY_S);
        found.extend(recent.map(|snapshot| (snapshot.id, Protection::BeforeRestore)));
        found.extend(
            self.of_kind(SnapshotKind::Manual)
                .map(|snapshot| (snapshot.id, Protection::Manual)),
        );
        for (id, protection) in &self.of_backups {
            found.remove(id);
            found.extend(protection.map(|protection| (*id, protection)));
        }
        found.extend(self.locked.iter().map(|id| (*id, Protection::Locked)));
        found
    }

    /// Returns all snapshots but the manual ones, in order of deletion.
    fn ranked(&self, ages: Ages) -> Vec<(Reason, SnapshotId)> {
        let mut ranked = Vec::new();
        let mut automatic = self.of_kind(SnapshotKind::Automatic).peekable();
        while let Some(snapshot) = automatic.next() {
            let next = automatic.peek().map(|next| self.taken(next));
            ranked.push((self.reason(self.taken(snapshot), next, ages), snapshot.id));
        }
        // A flood of restores must not displace the snapshot that undoes them all.
        let mut before_restores = self.of_kind(SnapshotKind::BeforeRestore);
        let first_of_day =
            before_restores.find(|snapshot| ages.between(self.taken(snapshot), self.now) < DAY_S);
        for (newer, snapshot) in self.of_kind(SnapshotKind::BeforeRestore).rev().enumerate() {
            let is_kept = (newer < BEFORE_RESTORE_MAX || Some(snapshot) == first_of_day)
                && ages.between(self.taken(snapshot), self.now) < BEFORE_RESTORE_S;
            ranked.push((if is_kept { Reason::Hour } else { Reason::None }, snapshot.id));
        }
        ranked.sort_unstable();
        ranked
    }

    fn reason(&self, taken: ClockReading, next: Option<ClockReading>, ages: Ages) -> Reason {
        let state = &self.record.state;
        let stalled_since = state.stalled_since.unwrap_or(self.now);
        let schedule = Some(&self.schedule)
            .filter(|schedule| schedule.count() > 0)
            .or(state.last_schedule.as_ref());
        let usual = Schedule::USUAL;
        let Schedule {
            minutes, hours, days, ..
        } = *schedule.unwrap_or(&usual);
        let [minutes_s, hours_s, days_s] = [(minutes, MINUTE_S), (hours, HOUR_S), (days, DAY_S)]
            .map(|(count, length_s)| i64::from(count) * length_s);

        let end = next.unwrap_or(stalled_since);
        // If the date was set back during the period, its beginning is moved back too. Otherwise the period
        // would be empty.
        let first_minute = minute_of(taken.date_s.min(taken.observed_s + end.skew_s()));
        let last_minute = minute_of(next.map_or(end.date_s, |next| next.date_s - MINUTE_S)).max(first_minute);
        let last_hour = last_minute - i64::from(self.local(last_minute).minute()) * MINUTE_S;
        let shows = |date_s: i64, kept_s: i64| {
            // It is unknown when in the period the date has jumped, so take the latest time that is possible.
            let observed_s = (date_s - taken.skew_s().min(end.skew_s())).min(end.observed_s);
            date_s >= first_minute && ages.between(ClockReading { date_s, observed_s }, self.now) < kept_s
        };
        // The last snapshot stays for the full length of the schedule. So do all snapshots of a schedule that
        // an older version turned off, because that version would have kept them forever.
        let stays = (next.is_none() || schedule.is_none())
            && ages.between(stalled_since, self.now) < minutes_s.max(hours_s).max(days_s);
        if shows(self.midnight_before(last_minute), days_s) {
            Reason::Day
        } else if shows(last_hour, hours_s) {
            Reason::Hour
        } else if shows(last_minute, minutes_s) || stays {
            Reason::Minute
        } else {
            Reason::None
        }
    }
}

fn minute_of(unix_s: i64) -> i64 {
    unix_s - unix_s.rem_euclid(MINUTE_S)
}

/// Selects the snapshots to delete in order to free `wanted_bytes`, or as much of that as possible.
/// `candidates` lists the least valuable first. Every selected snapshot is needed for the gain.
pub(super) fn select_useful(
    candidates: &[SnapshotId],
    wanted_bytes: u64,
    freed_by: impl Fn(&BTreeSet<SnapshotId>) -> u64,
) -> BTreeSet<SnapshotId> {
    let mut selected = BTreeSet::from_iter(candidates.iter().copied());
    let possible_bytes = freed_by(&selected);
    if wanted_bytes == 0 || possible_bytes < WORTH_FREEING_BYTES {
        return BTreeSet::new();
    }
    let target_bytes = wanted_bytes
        .max(WORTH_FREEING_BYTES)
        .min(possible_bytes - NEGLIGIBLE_BYTES);
    for id in candidates.iter().rev() {
        selected.remove(id);
        if freed_by(&selected) < target_bytes {
            selected.insert(*id);
        }
    }
    selected
}
