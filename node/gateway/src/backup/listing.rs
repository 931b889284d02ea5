//! `GET /snapshots/{name}/listing`: the name and version of every entry in a snapshot, and the settings that
//! a backup saves.
//!
//! A listing needs no earlier snapshot and no query per file. The backup compares it with its manifest, and
//! [fetches](super::fetch) the entries that differ. A job that covers one directory sees nothing outside it,
//! and all paths begin there.

use std::sync::Arc;

use async_stream::try_stream;
use axum::http::Uri;
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use quorumfs_api::errors;
use quorumfs_api::snapshots::ScheduleView;
use quorumfs_api::transfer::{Listed, Overview, SavedQuota, SavedSettings, frame};
use quorumfs_proto::{FileKind, InodeNumber, Name, Query};

use super::source::{Source, respond, version_of};
use crate::files::access::Caller;
use crate::files::budget::{ENTRY_BYTES, Purpose, Reservation};
use crate::files::entries::{Entries, STREAMED_LISTING_BYTES, StreamedPages};
use crate::files::error::ApiError;
use crate::files::omitted::Omitted;
use crate::files::path::{display, encode_path, joined};

/// Lists a snapshot for a backup, in a binary format.
#[utoipa::path(
    get,
    path = "/snapshots/{name}/listing",
    tag = "snapshots",
    params(("name" = String, Path, description = "The name of the snapshot")),
    responses(
        (status = 200, description = "The listing", body = Vec<u8>, content_type = "application/octet-stream"),
        errors::InvalidRequest,
        errors::NoSuchSnapshot,
        errors::NoQuorum,
    )
)]
pub(crate) async fn list_for_backup(caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    let progress = Arc::clone(&caller.progress);
    let source = Source::of(caller, &uri).await?;
    let memory = source
        .access
        .reserve(Purpose::Transfer, STREAMED_LISTING_BYTES)
        .await?;
    let overview = serde_json::json!(overview(&source).await?).to_string();
    let frames = frames(source, overview, memory)
        .map(|next| next.unwrap_or_else(|error| frame(&Listed::Failed(error.to_string())).into()));
    Ok(respond(frames, progress))
}

async fn overview(source: &Source) -> Result<Overview, ApiError> {
    let access = &source.access;
    let home = Arc::clone(&source.access.caller.rights.home);
    let read_facts = Arc::clone(&access.caller.service.node.backup_facts);
    let top = source.top.inode.in_present();
    let facts = quorumfs_runtime::blocking(move || read_facts(top)).await;
    let facts = facts.ok().flatten();
    let facts = facts.ok_or_else(|| ApiError::unavailable("this node cannot read its metadata"))?;
    let encoded = |path: &[Name]| encode_path(&joined(path));
    let quotas = facts.quotas.iter().map(|(path, limits)| SavedQuota {
        path: encoded(path),
        bytes: limits.bytes,
        inodes: limits.inodes,
    });
    let buckets = facts.public_buckets.iter();
    let in_force = Omitted::of(access, None).await?;
    let own = in_force.is_excluded(top).then(Vec::new);
    let exclusions = own.into_iter().chain(in_force.excluded_below(top));
    let mut settings = SavedSettings {
        quotas: quotas.collect(),
        exclusions: exclusions.map(|path| encode_path(&path)).collect(),
        public_buckets: Vec::from_iter(buckets.filter_map(|path| path.strip_prefix(&*home).map(encoded))),
        ..SavedSettings::default()
    };
    if top == InodeNumber::ROOT {
        let schedule = access.query(Query::snapshots()).await?.schedule;
        settings.schedule = Some(ScheduleView {
            minutes: schedule.minutes,
            hours: schedule.hours,
            days: schedule.days,
            time_zone: schedule.time_zone,
        });
        let details = access.query(Query::snapshot_details()).await?;
        settings.snapshots = Some(details.settings.into());
    }
    Ok(Overview {
        snapshot: (&source.snapshot).into(),
        filesystem: facts.filesystem_id,
        directory: display(&joined(&home)),
        settings,
        lists_purged: true,
    })
}

fn frames(
    source: Source,
    overview: String,
    memory: Reservation,
) -> impl Stream<Item = Result<Bytes, ApiError>> {
    try_stream! {
        yield frame(&Listed::Overview(overview)).into();
        let access = &source.access;
        let omitted = Omitted::of(access, Some(source.snapshot.id)).await?;
        let mut left = vec![(Vec::<Name>::new(), source.top.inode, version_of(&source.top))];
        let mut purged = Vec::new();
        while let Some((path, inode, directory)) = left.pop() {
            purged.extend(omitted.purged_in(inode).map(|name| [&path[..], std::slice::from_ref(name)].concat()));
            let mut pages = Entries::of(inode);
            // An empty directory gets a frame too.
            while !pages.is_finished() {
                let mut entries = Vec::new();
                for entry in pages.next_page(&StreamedPages(access)).await?.unwrap_or_default() {
                    let Some(found) = entry.attributes.filter(|found| found.kind != FileKind::Socket) else {
                        continue;
                    };
                    let version = version_of(&found);
                    if found.kind == FileKind::Directory {
                        left.push(([&path[..], std::slice::from_ref(&entry.name)].concat(), found.inode, version));
                    }
                    entries.push((entry.name, version));
                }
                memory.cover_traversal(STREAMED_LISTING_BYTES + left.len() * (ENTRY_BYTES + size_of_val(path.as_slice())))?;
                let is_excluded = omitted.is_excluded(inode);
                yield frame(&Listed::Entries { path: path.clone(), directory, is_excluded, entries }).into();
            }
        }
        let is_current = Omitted::of(access, Some(source.snapshot.id)).await.is_ok_and(|now| now == omitted);
        source.require_snapshot().await?;
        yield [frame(&Listed::End), frame(&Listed::Purged(is_current.then_some(purged)))].concat().into();
    }
}
