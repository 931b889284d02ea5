//! `POST /undo/{path}`: reverts one actor's changes, and keeps everybody else's.
//!
//! 1. [`preparation`] has [`reading`] search the journal, and [`trees`] add the entries of whole trees.
//! 2. [`history`] replays those records, and [`inquiry`] looks up the [`facts`] about their inodes.
//! 3. [`plan`] and [`names`] turn both into steps and conflicts, without I/O. A dry run ends here.
//! 4. After the before-restore snapshot, [`execution`] sends the steps, even if the client disconnects.

mod commands;
mod earlier;
mod execution;
mod facts;
mod history;
mod inquiry;
mod names;
mod plan;
mod preparation;
mod reading;
mod record;
mod report;
mod step;
#[cfg(test)]
mod tests;
mod trees;

use axum::http::Uri;
use axum::{Extension, Json};
use quorumfs_api::journal::{UndoRequest, Undone};
use quorumfs_proto::journal::Door;
use quorumfs_proto::snapshot::{Snapshot, SnapshotKind};
use quorumfs_proto::{FsError, InodeNumber, Query, Timestamp, level};

use self::execution::Execution;
use self::preparation::{Prepared, no_journal};
use self::reading::{Reader, Selection, after_entry};
use self::report::report;
use super::restore::locks::Overridden;
use super::restore::{Powers, require_saved};
use crate::files::access::{Access, Caller, if_visible};
use crate::files::budget::Purpose;
use crate::files::entries::PAGE_BYTES;
use crate::files::error::{ApiError, CallError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};
use crate::files::{MountCertificate, Unprivileged, names_of};

/// Serves `UndoChanges`.
pub(crate) async fn undo(
    caller: Caller,
    unprivileged: Option<Extension<Unprivileged>>,
    mount: Option<Extension<MountCertificate>>,
    uri: Uri,
    body: ReceivedBody,
) -> Result<Json<Undone>, ApiError> {
    let request: UndoRequest = json_body(body, r#"{"by": "NAME", "since": "2026-12-24T18:00:00+01:00"}"#)?;
    let path = names_of(&uri)?;
    let since = request.since.parse::<jiff::Timestamp>().map_err(|_| {
        ErrorCode::InvalidParameter.because(format!("'{}' is not an RFC 3339 timestamp", request.since))
    })?;
    caller.rights.require_writable(&path)?;
    let access = caller.access().await?.building().through(Door::Undo);
    // This makes mounts commit their deferred changes, which have no events until then.
    access.query(Query::identify(InodeNumber::ROOT)).await?;
    if (access.caller.service.node.feature_level)() < level::JOURNAL {
        return Err(no_journal());
    }
    let selection = Selection {
        top: if_visible(access.resolve(&path).await)?.map(|found| found.inode),
        path,
        name: access.actor_name(&request.by),
        since: Timestamp::from_unix_ns(since.as_nanosecond().clamp(i64::MIN.into(), i64::MAX.into()) as i64),
    };
    let powers = Powers {
        is_privileged: unprivileged.is_none(),
        is_administrator: unprivileged.is_none() && mount.is_none(),
    };
    let done = if request.dry_run {
        Box::pin(run(&access, &selection, powers, Manner::DryRun)).await
    } else {
        let work = async move { Box::pin(run(&access, &selection, powers, Manner::Real)).await };
        let ended = quorumfs_runtime::spawn(work).await;
        ended.map_err(|error| ApiError::internal(format!("an undo failed: {error}")))?
    };
    done.map(Json)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Manner {
    DryRun,
    Real,
}

async fn run(
    access: &Access,
    selection: &Selection,
    powers: Powers,
    manner: Manner,
) -> Result<Undone, ApiError> {
    let path = &selection.path;
    let listed = access
        .caller
        .service
        .copies
        .begin(&access.caller.rights, path, path)?;
    let memory = access.reserve(Purpose::Completion, PAGE_BYTES).await?;
    let mut prepared = Prepared::of(access, selection, powers, &memory).await?;
    let mut saved = None;
    if manner == Manner::Real && !prepared.plan.steps.is_empty() {
        let (snapshot, unfinished) = access
            .create_dated("-before-restore", SnapshotKind::BeforeRestore)
            .await?;
        require_saved(access, path, &unfinished).await?;
        saved = Some(snapshot);
        let mut reader = Reader::new(access, selection, &memory);
        if !reader
            .own(Some(after_entry(prepared.last_index)))
            .await?
            .records
            .is_empty()
        {
            drop(prepared);
            prepared = Prepared::of(access, selection, powers, &memory).await?;
        }
    }
    let mut overridden = Overridden::default();
    if powers.is_administrator && !prepared.plan.steps.is_empty() {
        overridden = Overridden::on(access, path, &prepared.paths()).await?;
    }
    let Prepared {
        plan,
        history,
        facts,
        actors,
        ..
    } = prepared;
    let mut verdicts = vec![Ok(()); plan.steps.len()];
    if let Some(saved) = &saved {
        overridden.end(access).await?;
        let execution = Execution::new(access, powers, &listed, &history, &facts, saved.id).await?;
        verdicts = execution
            .run(&plan.steps)
            .await
            .map_err(|error| stopped(error, saved))?;
    }
    Ok(Undone {
        dry_run: manner == Manner::DryRun,
        replaced_in: saved.as_ref().map(Into::into),
        ended_locks: overridden.describe(access),
        ..report(path, actors, plan, verdicts)
    })
}

/// Explains why an undo is not complete.
fn stopped(error: CallError, saved: &Snapshot) -> ApiError {
    let error = match error {
        CallError::Rejected(FsError::NoSpace) => ErrorCode::NoSpace
            .because("the disks have no space left even for a restore; add space, or delete unwanted files"),
        other => other.into(),
    };
    error.hint(format!(
        "the undo may be incomplete; fix the cause, and repeat it; the previous state is saved in '{}'",
        saved.name
    ))
}
