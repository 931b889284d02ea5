//! `POST /restore/{path}`: selects the version and destination. `rebuild` does the work, which continues if
//! the client disconnects.

pub(crate) mod locks;
mod protection;
mod rebuild;
mod spared;
mod survey;

use axum::http::Uri;
use axum::{Extension, Json};
use quorumfs_api::files::StatusPublicBucket;
use quorumfs_api::snapshots::{RestoreRequest, Restored, SnapshotView};
use quorumfs_proto::journal::Door;
use quorumfs_proto::snapshot::{Snapshot, SnapshotKind, UnfinishedMount, Version};
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name};

use self::locks::Overridden;
use self::protection::Protection;
use self::rebuild::{Rebuild, RestoreCommands};
use self::spared::Spared;
use self::survey::{Preflight, Preview, Survey};
use super::catalog::{no_snapshot, snapshot_name};
use super::slow_deletion::Rewind;
use super::versions::{in_no_snapshot, is_same_version};
use crate::files::access::{Access, Caller, fs_result};
use crate::files::budget::Purpose;
use crate::files::entries::PAGE_BYTES;
use crate::files::error::{ApiError, CallError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body_or_none};
use crate::files::locate::{self, display_names, locate_directory, no_directory};
use crate::files::names_of;
use crate::files::omitted::Omitted;
use crate::files::pairs::Pair;
use crate::files::path::{FilePath, encode_path};
use crate::files::{MountCertificate, Unprivileged};

pub(super) use self::rebuild::returns::{Powers, Returns, UnnamedCopy};

/// Serves `RestorePath`.
pub(crate) async fn restore(
    caller: Caller,
    unprivileged: Option<Extension<Unprivileged>>,
    mount: Option<Extension<MountCertificate>>,
    uri: Uri,
    body: ReceivedBody,
) -> Result<Json<Restored>, ApiError> {
    let request: RestoreRequest = json_body_or_none(body, r#"{"at": "2026-12-24T18:00:00+01:00"}"#)?;
    let path = names_of(&uri)?;
    let home = caller.rights.home.clone();
    let to = match &request.to {
        Some(to) => FilePath::from_url(&encode_path(to.trim_matches('/').as_bytes()))?
            .names()
            .to_vec(),
        None => path.clone(),
    };
    if !to.starts_with(&home) {
        let message = format!("the token is restricted to /{}/", display_names(&home));
        return Err(ErrorCode::NotPermitted.because(message));
    }
    caller.rights.require_writable(&to)?;
    let access = caller.access().await?.building().through(Door::Restore);
    let present = fs_result(access.resolve(&path).await)?.ok();
    let depth = usize::from(request.depth.unwrap_or(0)).min(path.len());
    let versions = access.history(&path, depth).await?;
    let newest = present
        .iter()
        .chain(versions.iter().flat_map(|version| &version.found))
        .next()
        .map(|newest| newest.inode);
    let keeps_permissions = access.caller.rights.owner.is_some();
    let chosen = choose(&request, &versions, &path, present.as_ref(), keeps_permissions)?;
    let version = undoing_deletion(&access, &request, &versions, chosen).await?;
    let is_administrator = unprivileged.is_none() && mount.is_none();
    if to != path && fs_result(access.resolve(&to).await)?.is_ok() {
        return Err(ErrorCode::Exists
            .because(format!("'/{}' already exists", display_names(&to)))
            .hint("choose a destination that does not exist"));
    }
    if to != path || present.is_none() {
        access.require_home(to.len().saturating_sub(1))?;
    }
    let top = Pair {
        // The checks and the preview ignore the name of the top-level entry.
        name: version.snapshot.name.clone(),
        wanted: version.found.clone(),
        other: if to == path { present } else { None },
    };
    let spared = Spared::of(&access, version.snapshot.id).await?;
    let excluded = spared.check(&to, &top)?;
    if request.dry_run {
        let preview = Preview::of(&access, &spared, &to, &top).await?;
        let mut overridden = Overridden::default();
        if is_administrator {
            overridden = Overridden::of(&access, &version.path(&path), &to).await?;
        }
        return Ok(Json(Restored {
            path: display_names(&to),
            snapshot: (&version.snapshot).into(),
            entries: preview.entries,
            bytes: preview.bytes,
            removed: preview.removed,
            replaced_in: None,
            excluded,
            public_buckets: None,
            ended_locks: overridden.describe(&access),
            changes: Some(preview.changes),
        }));
    }
    let listed = access
        .caller
        .service
        .copies
        .begin(&access.caller.rights, &version.path(&path), &to)?;
    let rebinds = to == path && is_administrator;
    let source = version.found.as_ref().map(|found| found.inode);
    let protection = Protection::of(&access, version.snapshot.id, source.zip(newest)).await?;
    let commands = RestoreCommands {
        access,
        source: version.snapshot.id,
        overdraws_quotas: false,
    };
    let rebuild = Rebuild {
        commands: commands.clone(),
        listed,
        spared,
        protection,
        is_privileged: unprivileged.is_none(),
        linked: Default::default(),
        removed: Default::default(),
        copies: rebinds.then(Default::default),
    };
    let manner = Manner {
        replaces: top.other.is_some(),
        overrides_locks: is_administrator,
    };
    let done = quorumfs_runtime::spawn(async move {
        tokio::select! {
            done = run(rebuild, version, &path, &to, manner, excluded) => done,
            never = commands.keep_source() => match never {},
        }
    })
    .await;
    done.map_err(|error| ApiError::internal(format!("a restore failed: {error}")))?
        .map(Json)
}

/// How a restore treats what is at its destination.
#[derive(Clone, Copy)]
struct Manner {
    replaces: bool,
    overrides_locks: bool,
}

/// Returns `chosen`, or the earlier version that has all of a deleted directory if the request names none.
async fn undoing_deletion(
    access: &Access,
    request: &RestoreRequest,
    versions: &[Version],
    chosen: &Version,
) -> Result<Version, ApiError> {
    if request.snapshot.is_some() || request.at.is_some() {
        return Ok(chosen.clone());
    }
    let _memory = access.reserve(Purpose::Work, 2 * PAGE_BYTES).await?;
    Ok(Rewind::new(access, None).whole(versions, chosen).await?.clone())
}

/// Selects the requested version from `all`, which is ordered newest first. The path exists in the returned
/// version.
fn choose<'a>(
    request: &RestoreRequest,
    all: &'a [Version],
    path: &[Name],
    present: Option<&Attributes>,
    keeps_permissions: bool,
) -> Result<&'a Version, ApiError> {
    const HINT: &str = "`quorumfs history PATH` lists the versions, and --at chooses one";
    let missing = |message: String| ErrorCode::NoVersion.because(message).hint(HINT);
    if all.iter().all(|version| version.found.is_none()) {
        return Err(in_no_snapshot(path));
    }
    let mut all = all.iter();
    let path = display_names(path);
    let version = match (&request.snapshot, &request.at) {
        (Some(_), Some(_)) => {
            return Err(ErrorCode::InvalidParameter.because("specify either `snapshot` or `at`, not both"));
        }
        (Some(name), None) => {
            let name = snapshot_name(name.as_bytes())?;
            all.find(|version| version.snapshot.name == name)
                .ok_or_else(|| no_snapshot(&name))?
        }
        (None, Some(text)) => {
            let at = text.parse::<jiff::Timestamp>().map_err(|_| {
                ErrorCode::InvalidParameter.because(format!("'{text}' is not an RFC 3339 timestamp"))
            })?;
            let found = all.find(|version| nominal_time_s(&version.snapshot) <= at.as_second());
            found.ok_or_else(|| missing(format!("no snapshot was taken at or before {text}")))?
        }
        (None, None) if present.is_some_and(|present| present.kind == FileKind::Directory) => {
            let message =
                format!("the directory '/{path}' still exists; specify the snapshot or time to restore");
            return Err(ErrorCode::VersionRequired.because(message).hint(HINT));
        }
        (None, None) => {
            let data = |of: &Attributes| (of.inode.in_present(), of.content_version);
            let differs = |found: &Attributes| match present {
                Some(present) if keeps_permissions => data(present) != data(found),
                Some(present) => !is_same_version(present, found),
                None => true,
            };
            let found = all.find(|version| version.found.as_ref().is_some_and(differs));
            found.ok_or_else(|| {
                missing(format!(
                    "no snapshot contains a version of '/{path}' that differs from the current one"
                ))
            })?
        }
    };
    match version.found {
        Some(_) => Ok(version),
        None => Err(missing(format!(
            "the snapshot '{}' does not contain '/{path}'",
            version.snapshot.name
        ))),
    }
}

/// Returns a snapshot's nominal time. The automatic snapshot for 18:00 is taken a moment later, but a request
/// for 18:00 should select it.
fn nominal_time_s(snapshot: &Snapshot) -> i64 {
    const LATE_S_MAX: i64 = 2;
    let late_s = snapshot.time.seconds.rem_euclid(60);
    if snapshot.kind == SnapshotKind::Automatic && late_s <= LATE_S_MAX {
        snapshot.time.seconds - late_s
    } else {
        snapshot.time.seconds
    }
}

/// Fails if one of the `unfinished` mounts may have changed `to`, because the restore would destroy what no
/// snapshot has.
pub(super) async fn require_saved(
    access: &Access,
    to: &[Name],
    unfinished: &[UnfinishedMount],
) -> Result<(), ApiError> {
    for UnfinishedMount { token, directories } in unfinished {
        for depth in 0..=to.len() {
            let Ok(found) = fs_result(access.resolve(&to[..depth]).await)? else {
                break;
            };
            let may_contain_mount =
                directories.contains(&found.inode) || !directories.contains(&InodeNumber::ROOT);
            if directories.first() == Some(&found.inode) || (depth == to.len() && may_contain_mount) {
                let message = format!(
                    "a mount with the token '{token}' is still committing changes, so nothing was restored"
                );
                return Err(ErrorCode::UncommittedChanges
                    .because(message)
                    .hint("try again later, restore to another path, or revoke the token"));
            }
        }
    }
    Ok(())
}

async fn run(
    mut rebuild: Rebuild,
    version: Version,
    from: &[Name],
    to: &[Name],
    manner: Manner,
    mut excluded: Vec<String>,
) -> Result<Restored, ApiError> {
    let access = rebuild.commands.access.clone();
    if !manner.overrides_locks {
        locks::require_none(&access, to).await?;
    }
    let source = version.path(from);
    let (mut replaced_in, mut other) = (None, None);
    if manner.replaces {
        let saved = access.create_dated("-before-restore", SnapshotKind::BeforeRestore);
        let (saved, unfinished) = saved.await?;
        require_saved(&access, to, &unfinished).await?;
        rebuild.protection.saved = Some(saved.id);
        replaced_in = Some(saved);
        other = fs_result(access.resolve(to).await)?.ok();
    }
    let stopped = |error| stopped(error, &version.snapshot, replaced_in.as_ref());
    let (name, parent) = match to.split_last() {
        // The root is a directory in both states, so its name is never used.
        None => (&version.snapshot.name, InodeNumber::ROOT),
        Some((name, above)) => (name, parent_at(&rebuild, above, &version.snapshot).await?),
    };
    let top = Pair {
        name: name.clone(),
        wanted: version.found,
        other,
    };
    if let Some(saved) = &replaced_in {
        // The live exclusions may have changed while that snapshot was being taken.
        rebuild.spared.live = Omitted::of(&access, Some(saved.id)).await.map_err(stopped)?;
        excluded = rebuild.spared.check(to, &top)?;
    }
    let mut survey = Survey::default();
    if top.other.is_some() {
        let mut preflight = Preflight::default();
        survey = Survey::of(&access, &rebuild.spared, parent, to, &top, &mut preflight).await?;
        preflight.ask(&access).await?;
        rebuild.commands.overdraws_quotas = preflight.quotas.may_overdraw_quotas(&survey);
    }
    let mut overridden = Overridden::default();
    if manner.overrides_locks {
        overridden = Overridden::of(&access, &source, to).await?;
        overridden.end(&access).await?;
    }
    rebuild.linked = survey.kept_links.into();
    if let Some(top) = rebuild.name(parent, top).await.map_err(stopped)? {
        rebuild.tree(top).await.map_err(stopped)?;
    }
    if let Some(saved) = &replaced_in {
        // `remove_added` detects only the purges that follow the survey.
        rebuild.spared.source = Omitted::of(&access, Some(version.snapshot.id))
            .await
            .map_err(stopped)?;
        for (wanted, inode) in &survey.with_added {
            rebuild
                .remove_added(wanted, *inode, saved)
                .await
                .map_err(stopped)?;
        }
    }
    rebuild.rebind().await.map_err(stopped)?;
    let [entries, bytes] = rebuild.listed.done();
    Ok(Restored {
        path: display_names(to),
        snapshot: (&version.snapshot).into(),
        entries,
        bytes,
        removed: rebuild.removed.into_inner(),
        replaced_in: replaced_in.as_ref().map(SnapshotView::from),
        excluded,
        public_buckets: public_buckets(&access, from, to).await,
        ended_locks: overridden.describe(&access),
        changes: None,
    })
}

/// Returns the public buckets that overlap the destination, and those that overlap the source and are not
/// served.
async fn public_buckets(access: &Access, from: &[Name], to: &[Name]) -> Option<Vec<StatusPublicBucket>> {
    let all = (access.caller.service.node.public_buckets)().await?;
    let concerned = all.into_iter().filter(|(path, bucket)| {
        let overlaps = |other: &[Name]| path.starts_with(other) || other.starts_with(path);
        let is_hidden = access.caller.rights.is_restricted() && !bucket.served;
        !is_hidden && (overlaps(to) || (overlaps(from) && !bucket.served))
    });
    Some(concerned.map(|(_, bucket)| bucket).collect())
}

/// Returns the directory at `path`. Missing directories along the path are restored from `snapshot`, without
/// their contents.
async fn parent_at(rebuild: &Rebuild, path: &[Name], snapshot: &Snapshot) -> Result<InodeNumber, ApiError> {
    let access = &rebuild.commands.access;
    let (mut parent, existing) = match locate_directory(access, path).await? {
        locate::Directory::Found(found) => return Ok(found.inode),
        locate::Directory::Missing { nearest, existing } => (nearest.inode, existing),
        locate::Directory::Blocked { at, .. } => {
            return Err(ErrorCode::NotADirectory
                .because(format!("'/{}' is not a directory", display_names(&path[..=at]))));
        }
    };
    access.require_home(existing)?;
    for at in existing..path.len() {
        let versions = access.versions(&path[..=at], 0).await?;
        let wanted = versions
            .into_iter()
            .find(|version| version.snapshot.id == snapshot.id)
            .and_then(|version| version.found)
            .filter(|then| then.kind == FileKind::Directory);
        let name = path[at].clone();
        let other = None;
        let made = rebuild.name(parent, Pair { name, wanted, other }).await?;
        let made = made.ok_or_else(|| no_directory(&path[..=at]))?;
        if let Some(operation) = rebuild.set_object(&made.wanted, made.place) {
            rebuild.commands.apply(vec![operation]).await?;
        }
        rebuild.note_copy(&made);
        parent = made.place;
    }
    Ok(parent)
}

/// Explains why a restore is not complete.
fn stopped(error: CallError, from: &Snapshot, replaced_in: Option<&Snapshot>) -> ApiError {
    let error = match error {
        CallError::Rejected(FsError::Exists | FsError::NotFound | FsError::Stale) => {
            ErrorCode::ChangedMeanwhile
                .because("another client changed the same entries or deleted the snapshot during the restore")
        }
        CallError::Rejected(FsError::NoSpace) => ErrorCode::NoSpace.because(format!(
            "the disks have no space left even for a restore; add space, or delete unwanted files and \
                 the snapshots newer than '{}', but not that one",
            from.name
        )),
        other => other.into(),
    };
    let back = replaced_in.map(|before| format!("; the previous state is saved in '{}'", before.name));
    error.hint(format!(
        "the restore may be incomplete; fix the cause, and restore the snapshot '{}' again{}",
        from.name,
        back.unwrap_or_default()
    ))
}
