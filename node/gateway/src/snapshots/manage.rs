//! `/snapshots` and `/snapshot-schedule`: lists, creates and deletes snapshots, and sets their retention schedule.

use axum::Json;
use axum::extract::rejection::BytesRejection;
use axum::http::{StatusCode, Uri};
use bytes::Bytes;
use jiff::tz::TimeZone;
use quorumfs_api::errors;
use quorumfs_api::snapshots::{DetailedSnapshot, NewSnapshot, ScheduleView, SnapshotView, SnapshotsView};
use quorumfs_proto::snapshot::{Schedule, SnapshotAction, SnapshotKind};
use quorumfs_proto::{FsError, Query};

use super::catalog::{named_in, no_snapshot, snapshot_name};
use crate::files::access::Caller;
use crate::files::error::ApiError;
use crate::files::json_body::{json_body, json_body_or_none};

/// Lists the snapshots, with their schedule and settings.
#[utoipa::path(
    get,
    path = "/snapshots",
    tag = "snapshots",
    responses(
        (status = 200, description = "The snapshots", body = SnapshotsView),
        errors::SnapshotsUnsupported,
        errors::NoQuorum,
    )
)]
pub(crate) async fn list(caller: Caller) -> Result<Json<SnapshotsView>, ApiError> {
    let access = caller.access_to_snapshots().await?;
    let all = access.query(Query::snapshots()).await?;
    let details = access.snapshot_details().await?;
    let detailed = |snapshot| DetailedSnapshot::new(snapshot, details.as_ref());
    Ok(Json(SnapshotsView {
        snapshots: all.snapshots.iter().map(detailed).collect(),
        settings: details.map(|details| details.settings.into()),
        schedule: ScheduleView {
            minutes: all.schedule.minutes,
            hours: all.schedule.hours,
            days: all.schedule.days,
            time_zone: all.schedule.time_zone,
        },
    }))
}

/// Creates a snapshot of the entire filesystem, including writes that mounts have deferred.
#[utoipa::path(
    post,
    path = "/snapshots",
    tag = "snapshots",
    request_body = NewSnapshot,
    responses(
        (status = 201, description = "The snapshot was created", body = SnapshotView),
        errors::InvalidRequest,
        (status = 409, description = "The name is taken, or the limit of 4,096 snapshots has been reached"),
        errors::SnapshotsUnsupported,
        errors::NoQuorum,
    )
)]
pub(crate) async fn create(
    caller: Caller,
    body: Result<Bytes, BytesRejection>,
) -> Result<(StatusCode, Json<SnapshotView>), ApiError> {
    let NewSnapshot { name } = json_body_or_none(body, r#"{"name": "before-upgrade"}"#)?;
    let access = caller.access_to_snapshots().await?;
    let made = match name {
        Some(name) => {
            access
                .create_snapshot(snapshot_name(name.as_bytes())?, SnapshotKind::Manual)
                .await?
        }
        None => access.create_dated("", SnapshotKind::Manual).await?,
    };
    Ok((StatusCode::CREATED, Json((&made).into())))
}

/// Returns one snapshot.
#[utoipa::path(
    get,
    path = "/snapshots/{name}",
    tag = "snapshots",
    params(("name" = String, Path, description = "The name of the snapshot")),
    responses(
        (status = 200, description = "The snapshot", body = DetailedSnapshot),
        errors::InvalidRequest,
        errors::NoSuchSnapshot,
        errors::SnapshotsUnsupported,
        errors::NoQuorum,
    )
)]
pub(crate) async fn show(caller: Caller, uri: Uri) -> Result<Json<DetailedSnapshot>, ApiError> {
    let access = caller.access_to_snapshots().await?;
    Ok(Json(access.detailed_snapshot(&named_in(&uri)?).await?))
}

/// Deletes a snapshot. Data that nothing else references is freed in the background.
#[utoipa::path(
    delete,
    path = "/snapshots/{name}",
    tag = "snapshots",
    params(("name" = String, Path, description = "The name of the snapshot")),
    responses(
        (status = 204, description = "The snapshot was deleted"),
        (status = 409, description = "The snapshot is locked"),
        errors::InvalidRequest,
        errors::NoSuchSnapshot,
        errors::SnapshotsUnsupported,
        errors::NoQuorum,
    )
)]
pub(crate) async fn delete(caller: Caller, uri: Uri) -> Result<StatusCode, ApiError> {
    let (name, access) = (named_in(&uri)?, caller.access_to_snapshots().await?);
    let action = SnapshotAction::Delete(name.clone());
    match access.change_snapshots(action).await? {
        Err(FsError::NotFound) => Err(no_snapshot(&name)),
        Err(FsError::NotPermitted) => Err(access.locked_error(&name).await),
        deleted => Ok(deleted.map(|_| StatusCode::NO_CONTENT)?),
    }
}

/// Sets the schedule of automatic snapshots. Automatic snapshots that it no longer retains are deleted within a minute.
#[utoipa::path(
    put,
    path = "/snapshot-schedule",
    tag = "snapshots",
    request_body = ScheduleView,
    responses(
        (status = 204, description = "The schedule was set"),
        errors::InvalidRequest,
        errors::SnapshotsUnsupported,
        errors::NoQuorum,
    )
)]
pub(crate) async fn set_schedule(
    caller: Caller,
    body: Result<Bytes, BytesRejection>,
) -> Result<StatusCode, ApiError> {
    let new: ScheduleView = json_body(body, r#"{"minutes": 60, "hours": 24, "days": 30}"#)?;
    if let Some(unknown) = new.time_zone.as_ref().filter(|name| TimeZone::get(name).is_err()) {
        return Err(ApiError::bad_request(
            "invalid_schedule",
            format!("unknown time zone '{unknown}'"),
        )
        .hint("use a name from the node's /usr/share/zoneinfo, such as Europe/Berlin; the tzdata package provides them"));
    }
    let action = SnapshotAction::SetSchedule(Schedule {
        minutes: new.minutes,
        hours: new.hours,
        days: new.days,
        time_zone: new.time_zone,
    });
    let access = caller.access_to_snapshots().await?;
    match access.change_snapshots(action).await? {
        Err(FsError::Range) => {
            let message = format!(
                "the sum of minutes, hours and days must be at most {}",
                Schedule::COUNT_MAX
            );
            Err(ApiError::bad_request("invalid_schedule", message))
        }
        set => Ok(set.map(|_| StatusCode::NO_CONTENT)?),
    }
}
