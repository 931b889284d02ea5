//! The routes that manage snapshots.
//!
//! `/snapshots` and `/snapshot-schedule`: lists, creates and deletes snapshots, and sets their retention
//! schedule.
//!
//! `/snapshot-settings`: daily locks, the cap on space, and the rights of mounts.
//! These are not part of the schedule, because a client replaces the entire schedule and would reset them.
//!
//! `/snapshots/{name}/lock`: locks a snapshot. The state machine enforces locks; this module guards against
//! mistyped dates.

use axum::Json;
use axum::http::{StatusCode, Uri};
use jiff::tz::TimeZone;
use quorumfs_api::snapshots::{
    CreatedSnapshot, DetailedSnapshot, NewSnapshot, NewSnapshotLock, NewSnapshotSettings, ScheduleView,
    SnapshotSettingsView, SnapshotsView,
};
use quorumfs_proto::snapshot::{
    LOCK_DAYS_MAX, Schedule, SettingsChange, SnapshotAction, SnapshotKind, SnapshotSettings,
};
use quorumfs_proto::{FsError, Query, Timestamp};

use super::catalog::{named_in, no_snapshot, snapshot_name};
use crate::files::access::Caller;
use crate::files::authorship::{ActNote, Noted};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body, json_body_or_none};

/// Serves `ListSnapshots`.
pub(crate) async fn list(caller: Caller) -> Result<Json<SnapshotsView>, ApiError> {
    let access = caller.access().await?;
    let all = access.query(Query::snapshots()).await?;
    let details = access.query(Query::snapshot_details()).await?;
    let detailed = |snapshot| DetailedSnapshot::new(snapshot, &details);
    Ok(Json(SnapshotsView {
        snapshots: all.snapshots.iter().map(detailed).collect(),
        settings: details.settings.into(),
        schedule: ScheduleView {
            minutes: all.schedule.minutes,
            hours: all.schedule.hours,
            days: all.schedule.days,
            time_zone: all.schedule.time_zone,
        },
    }))
}

/// Serves `CreateSnapshot`.
pub(crate) async fn create(
    caller: Caller,
    body: ReceivedBody,
) -> Result<Noted<(StatusCode, Json<CreatedSnapshot>)>, ApiError> {
    let NewSnapshot { name, before_restore } = json_body_or_none(body, r#"{"name": "before-upgrade"}"#)?;
    let access = caller.access().await?;
    let (made, unfinished) = match name {
        Some(_) if before_restore => {
            return Err(
                ErrorCode::InvalidParameter.because("a before-restore snapshot cannot be given a name")
            );
        }
        None if before_restore => {
            access
                .create_dated("-before-restore", SnapshotKind::BeforeRestore)
                .await?
        }
        Some(name) if name.trim() != name => {
            return Err(
                ErrorCode::InvalidName.because("the name of a snapshot cannot begin or end with a space")
            );
        }
        Some(name) => {
            access
                .create_snapshot(snapshot_name(name.as_bytes())?, SnapshotKind::Manual)
                .await?
        }
        None => access.create_dated("", SnapshotKind::Manual).await?,
    };
    let created = CreatedSnapshot {
        snapshot: (&made).into(),
        unfinished_tokens: unfinished.into_iter().map(|mount| mount.token).collect(),
    };
    let note = ActNote::named(&made.name);
    Ok(Noted(note, (StatusCode::CREATED, Json(created))))
}

/// Serves `GetSnapshot`.
pub(crate) async fn show(caller: Caller, uri: Uri) -> Result<Json<DetailedSnapshot>, ApiError> {
    let access = caller.access().await?;
    Ok(Json(access.detailed_snapshot(&named_in(&uri)?).await?))
}

/// Serves `DeleteSnapshot`.
pub(crate) async fn delete(caller: Caller, uri: Uri) -> Result<StatusCode, ApiError> {
    let name = named_in(&uri)?;
    let access = caller.access().await?;
    let action = SnapshotAction::Delete(name.clone());
    match access.change_snapshots(action).await? {
        Err(FsError::NotFound) => Err(no_snapshot(&name)),
        Err(FsError::NotPermitted) => Err(access.locked_error(&name).await),
        deleted => Ok(deleted.map(|_| StatusCode::NO_CONTENT)?),
    }
}

/// Serves `SetSnapshotSchedule`.
pub(crate) async fn set_schedule(caller: Caller, body: ReceivedBody) -> Result<StatusCode, ApiError> {
    let new: ScheduleView = json_body(body, r#"{"minutes": 60, "hours": 24, "days": 30}"#)?;
    if let Some(unknown) = new.time_zone.as_ref().filter(|name| TimeZone::get(name).is_err()) {
        return Err(ErrorCode::InvalidSchedule
            .because(format!("unknown time zone '{unknown}'"))
            .hint("use a name from the IANA database, such as Europe/Berlin"));
    }
    let action = SnapshotAction::SetSchedule(Schedule {
        minutes: new.minutes,
        hours: new.hours,
        days: new.days,
        time_zone: new.time_zone,
    });
    let access = caller.access().await?;
    match access.change_snapshots(action).await? {
        Err(FsError::Range) => {
            let message = format!(
                "the sum of minutes, hours and days must be at most {}",
                Schedule::COUNT_MAX
            );
            Err(ErrorCode::InvalidSchedule.because(message))
        }
        set => Ok(set.map(|_| StatusCode::NO_CONTENT)?),
    }
}

/// Serves `GetSnapshotSettings`.
pub(crate) async fn settings(caller: Caller) -> Result<Json<SnapshotSettingsView>, ApiError> {
    let access = caller.access().await?;
    Ok(Json(
        access.query(Query::snapshot_details()).await?.settings.into(),
    ))
}

/// Serves `ChangeSnapshotSettings`.
pub(crate) async fn set_settings(caller: Caller, body: ReceivedBody) -> Result<StatusCode, ApiError> {
    let new: NewSnapshotSettings = json_body(body, r#"{"lock_days": 7, "cap_percent": 20}"#)?;
    let access = caller.access().await?;
    let action = SnapshotAction::ChangeSettings(SettingsChange {
        lock_days: new.lock_days,
        cap_percent: new.cap_percent,
        mounts_may_delete: new.mounts_may_delete,
    });
    match access.change_snapshots(action).await? {
        Err(FsError::Range) => Err(ErrorCode::InvalidSettings
            .because("a setting is out of range")
            .hint(format!(
                "daily snapshots can be locked for 0 to {} days, and a cap is 1 to 100 percent",
                SnapshotSettings::LOCK_DAYS_MAX
            ))),
        set => Ok(set.map(|_| StatusCode::NO_CONTENT)?),
    }
}

const DAY_S: i64 = 86_400;
/// A longer lock must be confirmed.
const UNCONFIRMED_DAYS_MAX: i64 = 366;

fn invalid_lock(message: impl Into<String>) -> ApiError {
    ErrorCode::InvalidLock.because(message)
}

fn lock_out_of_range() -> ApiError {
    invalid_lock(format!(
        "a lock must end in the future, and within {LOCK_DAYS_MAX} days"
    ))
    .hint("check the date, and the clocks of the nodes")
}

fn end_of(lock: &NewSnapshotLock, now: Timestamp) -> Result<Timestamp, ApiError> {
    let seconds = match (&lock.until, lock.days) {
        (Some(text), None) => text
            .parse::<jiff::Timestamp>()
            .map_err(|_| invalid_lock(format!("'{text}' is not a time such as 2027-06-30T00:00:00Z")))?
            .as_second(),
        (None, Some(days)) => now.seconds + i64::from(days) * DAY_S,
        _ => return Err(invalid_lock("specify either `until` or `days`")),
    };
    let duration_s = seconds - now.seconds;
    if duration_s > i64::from(LOCK_DAYS_MAX) * DAY_S {
        return Err(lock_out_of_range());
    }
    if duration_s > UNCONFIRMED_DAYS_MAX * DAY_S && !lock.allow_long {
        let message = format!(
            "this lock would last {} days, and nobody can undo it",
            duration_s / DAY_S
        );
        return Err(ErrorCode::LongLock.because(message).hint(
            r#"if that is intended, add --allow-long to the command, or "allow_long": true to the request"#,
        ));
    }
    Ok(Timestamp::from_seconds(seconds))
}

/// Serves `LockSnapshot`.
pub(crate) async fn lock(
    caller: Caller,
    uri: Uri,
    body: ReceivedBody,
) -> Result<Json<DetailedSnapshot>, ApiError> {
    let new: NewSnapshotLock = json_body(body, r#"{"days": 30}"#)?;
    let name = named_in(&uri)?;
    let access = caller.access().await?;
    // The state machine measures the lock from the leader's time, which may differ from this node's.
    let until = end_of(&new, access.query(Query::snapshot_details()).await?.now)?;
    let action = SnapshotAction::Lock {
        name: name.clone(),
        until,
    };
    match access.change_snapshots(action).await? {
        Ok(_) => Ok(Json(access.detailed_snapshot(&name).await?)),
        Err(FsError::NotFound) => Err(no_snapshot(&name)),
        Err(FsError::Range) => Err(lock_out_of_range()),
        Err(FsError::NotPermitted) => Err(access.locked_error(&name).await),
        Err(other) => Err(other.into()),
    }
}
