//! `/snapshot-exclusions` and `/snapshot-purge`: keeps directories out of future snapshots, and removes paths
//! from existing ones and from the journal.

use axum::Json;
use axum::http::{StatusCode, Uri};
use quorumfs_api::snapshots::{ExclusionView, ExclusionsView, PurgeProgress, PurgeRequest, Purged};
use quorumfs_api::time::rfc3339;
use quorumfs_proto::journal::{JournalQuery, Order, PAGE_EVENTS_MAX};
use quorumfs_proto::omission::{OMISSIONS_MAX, OmitAction};
use quorumfs_proto::snapshot::SnapshotAction;
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, Query};

use crate::files::access::{Access, Caller, fs_result};
use crate::files::authorship::{ActNote, Noted};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body_or_none};
use crate::files::locate::{display_names, find_entry};
use crate::files::names_of;
use crate::files::path::{FilePath, display};

/// Applies `action` to `path`, and explains a rejection.
async fn omit(access: &Access, action: OmitAction, path: &str) -> Result<(), ApiError> {
    let is_purge = matches!(action, OmitAction::Purge { .. });
    match access.change_snapshots(SnapshotAction::Omit(action)).await? {
        Err(FsError::NoAttribute) => Err(ErrorCode::NotExcluded.because(
            format!("'/{path}' has no exclusion of its own"),
        )
        .hint("`quorumfs snapshot exclusions` lists the excluded directories")),
        Err(FsError::NotPermitted) if is_purge => Err(ErrorCode::SnapshotLocked.because(
            format!("a locked snapshot contains '/{path}'"),
        )
        .hint(
            "nothing was purged; wait until the lock ends, or use skip_locked to purge the other snapshots",
        )),
        Err(FsError::TooManyLinks) => {
            let message = format!("the limit of {OMISSIONS_MAX} exclusions and purges has been reached");
            Err(ErrorCode::TooManyOmissions.because(message)
                .hint("delete the oldest snapshots, for which past exclusions and purges are kept on record"))
        }
        done => Ok(done.map(drop)?),
    }
}

/// Applies `action` to the live directory that `uri` names.
async fn change_exclusion(
    caller: Caller,
    uri: Uri,
    action: fn(InodeNumber) -> OmitAction,
) -> Result<StatusCode, ApiError> {
    let names = names_of(&uri)?;
    let access = caller.access().await?;
    let path = FilePath::from_names(names.clone()).ok_or_else(|| {
        ErrorCode::InvalidPath
            .because("the root directory cannot be excluded")
            .hint("`quorumfs snapshot schedule --off` disables automatic snapshots")
    })?;
    let found = find_entry(&access, &path).await?;
    let path = display_names(&names);
    if found.inode.is_past() {
        return Err(ErrorCode::InvalidPath
            .because(format!("'/{path}' is in a snapshot"))
            .hint("specify the live directory"));
    }
    if found.kind != FileKind::Directory {
        return Err(ErrorCode::NotADirectory
            .because(format!("'/{path}' is not a directory"))
            .hint("to exclude a file, move it into an excluded directory"));
    }
    omit(&access, action(found.inode), &path).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `ListExclusions`.
pub(crate) async fn exclusions(caller: Caller) -> Result<Json<ExclusionsView>, ApiError> {
    let list = caller.access().await?.query(Query::omissions(None)).await?;
    let views = list.excluded.iter().map(|directory| ExclusionView {
        path: display(&directory.path),
        since: rfc3339(directory.since),
    });
    Ok(Json(ExclusionsView {
        exclusions: views.collect(),
        in_progress: list.is_marking,
    }))
}

/// Serves `AddExclusion`.
pub(crate) async fn exclude(caller: Caller, uri: Uri) -> Result<StatusCode, ApiError> {
    change_exclusion(caller, uri, OmitAction::Exclude).await
}

/// Serves `RemoveExclusion`.
pub(crate) async fn include(caller: Caller, uri: Uri) -> Result<StatusCode, ApiError> {
    change_exclusion(caller, uri, OmitAction::Include).await
}

/// Whether the journal has a name at or below `path`.
async fn is_in_journal(access: &Access, path: &[Name]) -> Result<bool, ApiError> {
    let mut beyond = None;
    loop {
        let query = JournalQuery {
            path: path.to_vec(),
            order: Order::NewestFirst,
            beyond,
            since: None,
            kinds: Vec::new(),
            actor: None,
            with_acts: true,
            with_hard_links: false,
            events_max: PAGE_EVENTS_MAX,
        };
        let page = access.journal_page(query).await?;
        // A page also has the other names of today's file, and the gaps above it, which a purge leaves.
        let changes = page.events.iter().map(|event| &event.change);
        let locations = changes.flat_map(|change| change.from.iter().chain([&change.location]));
        let has_path = locations
            .map(|location| page.path_of(location))
            .chain(page.gaps.iter().map(|gap| page.path_of_directory(gap.directory)))
            .chain(page.acts.iter().filter_map(|event| event.act.path.clone()))
            .any(|found| found.starts_with(path));
        if has_path || page.is_end {
            return Ok(has_path);
        }
        beyond = Some(page.next);
    }
}

/// Serves `PurgePath`.
pub(crate) async fn purge(
    caller: Caller,
    uri: Uri,
    body: ReceivedBody,
) -> Result<Noted<(StatusCode, Json<Purged>)>, ApiError> {
    let PurgeRequest { dry_run, skip_locked } = json_body_or_none(body, r#"{"dry_run": true}"#)?;
    let names = names_of(&uri)?;
    let access = caller.access().await?;
    if names.is_empty() {
        return Err(ErrorCode::InvalidPath
            .because("the root directory cannot be purged")
            .hint("delete the snapshots instead"));
    }
    // The lookup makes a mount commit a deferred deletion of the path, which the purge must see.
    let _ = fs_result(access.resolve(&names).await)?;
    let preview = access.query(Query::purge_preview(names.clone())).await?;
    let path = display_names(&names);
    let in_journal = is_in_journal(&access, &names).await?;
    if preview.snapshots.is_empty() && preview.locked.is_empty() && !in_journal {
        let message = format!("no snapshot contains '/{path}', and neither does the journal");
        return Err(ErrorCode::NotInSnapshots.because(message)
            .hint("specify the path that it had in the snapshots, from the root of the filesystem and without .snapshots/NAME"));
    }
    if !dry_run {
        omit(
            &access,
            OmitAction::Purge {
                path: names,
                skips_locked: skip_locked,
            },
            &path,
        )
        .await?;
    }
    let purged = Purged {
        path,
        dry_run,
        snapshots: preview.snapshots.iter().map(Name::to_string).collect(),
        locked: preview.locked.iter().map(Name::to_string).collect(),
        in_journal,
        live: preview.is_live,
        other_names: preview.other_names.iter().map(|path| display(path)).collect(),
        other_names_complete: preview.is_complete,
    };
    let status = if dry_run {
        StatusCode::OK
    } else {
        StatusCode::ACCEPTED
    };
    let note = if dry_run {
        ActNote::Unchanged
    } else {
        ActNote::AsInUrl
    };
    Ok(Noted(note, (status, Json(purged))))
}

/// Serves `GetPurgeProgress`.
pub(crate) async fn purge_progress(caller: Caller) -> Result<Json<PurgeProgress>, ApiError> {
    let access = caller.access().await?;
    let list = access.query(Query::omissions(None)).await?;
    Ok(Json(PurgeProgress {
        in_progress: list.is_purging,
        obstacle: (access.caller.service.node.purge_obstacle)(),
    }))
}
