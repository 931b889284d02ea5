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
use quorumfs_api::transfer::{Listed, Overview, frame};
use quorumfs_proto::{FileKind, Name};

use super::settings::{encoded, facts_of, settings_of};
use super::source::{Source, respond, version_of};
use crate::files::access::Caller;
use crate::files::budget::{ENTRY_BYTES, Purpose, Reservation};
use crate::files::entries::{Entries, STREAMED_LISTING_BYTES, StreamedPages};
use crate::files::error::ApiError;
use crate::files::omitted::Omitted;
use crate::files::path::{display, joined};

/// Serves `ListForBackup`.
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
    let home = &*access.caller.rights.home;
    let top = source.top.inode.in_present();
    let facts = facts_of(access, top).await?;
    let restores = facts.restores.iter();
    let unfinished = restores.filter(|(_, snapshots)| snapshots.contains(&source.snapshot.id));
    let half_restored = unfinished.filter_map(|(path, _)| {
        let below = path.strip_prefix(home).map(encoded);
        below.or_else(|| home.starts_with(path).then(String::new))
    });
    Ok(Overview {
        snapshot: (&source.snapshot).into(),
        directory: display(&joined(home)),
        half_restored: half_restored.collect(),
        settings: settings_of(access, top, &facts).await?,
        filesystem: facts.filesystem_id,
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
