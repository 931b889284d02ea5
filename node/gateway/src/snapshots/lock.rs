//! `/snapshots/{name}/lock`: locks a snapshot. The state machine enforces locks; this module guards against mistyped dates.

use axum::Json;
use axum::extract::rejection::BytesRejection;
use axum::http::Uri;
use bytes::Bytes;
use quorumfs_api::errors;
use quorumfs_api::snapshots::{DetailedSnapshot, NewSnapshotLock};
use quorumfs_proto::snapshot::{LOCK_DAYS_MAX, SnapshotAction};
use quorumfs_proto::{FsError, Query, Timestamp};

use super::catalog::{named_in, no_snapshot};
use crate::files::access::Caller;
use crate::files::error::ApiError;
use crate::files::json_body::json_body;

const DAY_S: i64 = 86_400;
/// A longer lock must be confirmed.
const UNCONFIRMED_DAYS_MAX: i64 = 366;

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::bad_request("invalid_lock", message)
}

fn out_of_range() -> ApiError {
    invalid(format!(
        "a lock must end in the future, and within {LOCK_DAYS_MAX} days"
    ))
    .hint("check the date, and the clocks of the nodes")
}

fn end_of(lock: &NewSnapshotLock, now: Timestamp) -> Result<Timestamp, ApiError> {
    let seconds = match (&lock.until, lock.days) {
        (Some(text), None) => text
            .parse::<jiff::Timestamp>()
            .map_err(|_| invalid(format!("'{text}' is not a time such as 2027-06-30T00:00:00Z")))?
            .as_second(),
        (None, Some(days)) => now.seconds + i64::from(days) * DAY_S,
        _ => return Err(invalid("specify either `until` or `days`")),
    };
    let duration_s = seconds - now.seconds;
    if duration_s > i64::from(LOCK_DAYS_MAX) * DAY_S {
        return Err(out_of_range());
    }
    if duration_s > UNCONFIRMED_DAYS_MAX * DAY_S && !lock.allow_long {
        let message = format!(
            "this lock would last {} days, and nobody can undo it",
            duration_s / DAY_S
        );
        return Err(ApiError::bad_request("long_lock", message).hint(
            r#"if that is intended, add --allow-long to the command, or "allow_long": true to the request"#,
        ));
    }
    Ok(Timestamp {
        seconds,
        nanoseconds: 0,
    })
}

/// Locks a snapshot, or extends its lock. Nobody can delete a locked snapshot or shorten its lock.
#[utoipa::path(
    put,
    path = "/snapshots/{name}/lock",
    tag = "snapshots",
    params(("name" = String, Path, description = "The name of the snapshot")),
    request_body = NewSnapshotLock,
    responses(
        (status = 200, description = "The snapshot is locked", body = DetailedSnapshot),
        errors::NoSuchSnapshot,
        (status = 409, description = "The snapshot is locked until a later time"),
        errors::InvalidRequest,
        errors::Unsupported,
        errors::NoQuorum,
    )
)]
pub(crate) async fn lock(
    caller: Caller,
    uri: Uri,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<DetailedSnapshot>, ApiError> {
    let new: NewSnapshotLock = json_body(body, r#"{"days": 30}"#)?;
    let (name, access) = (named_in(&uri)?, caller.access_to("snapshot locks").await?);
    // The state machine measures the lock from the leader's time, which may differ from this node's.
    let until = end_of(&new, access.query(Query::snapshot_details()).await?.now)?;
    let action = SnapshotAction::Lock {
        name: name.clone(),
        until,
    };
    match access.change_snapshots(action).await? {
        Ok(_) => Ok(Json(access.detailed_snapshot(&name).await?)),
        Err(FsError::NotFound) => Err(no_snapshot(&name)),
        Err(FsError::Range) => Err(out_of_range()),
        Err(FsError::NotPermitted) => Err(access.locked_error(&name).await),
        Err(other) => Err(other.into()),
    }
}
