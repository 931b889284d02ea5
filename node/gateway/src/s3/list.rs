//! ListObjects, ListObjectsV2 and ListObjectVersions.
//!
//! Invariant: snapshots are listed only if the prefix names a `.snapshots` directory, and [`Access`] decides
//! which are visible.

use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::key_listing::{KeyEntry, KeyQuery, PageEnd, after_prefix};
use quorumfs_proto::permissions::{LIST, READ};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FsError, InodeNumber, Name, Operation};
use tokio::time::Instant;

use super::request::{S3Request, no_such_bucket};
use super::syntax::error::S3Error;
use super::syntax::key::Key;
use super::syntax::listing::{ListVersion, Listing};
use crate::files::access::{Access, fs_result, if_exists, if_visible};
use crate::files::entries::Entries;

/// After this time, a request does without an index, so that its client does not time out. The next request
/// continues to fill it.
const INDEXING_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) async fn list(request: S3Request, version: ListVersion) -> Result<Response, S3Error> {
    let listing = Listing::parse(version, &request.parameters)?;
    let access = &request.access;
    let query = listing.query(&request.bucket_path);
    let entries = match snapshots_in_prefix(access, &query).await? {
        Some((key, directory)) => read_snapshots(access, query, &key, directory).await?,
        None => read_keys(access, query, None).await?.ok_or_else(no_such_bucket)?,
    };
    Ok(listing.document(request.bucket(), &entries).into_response())
}

/// Returns the key and the inode of the virtual `.snapshots` directory that the prefix enters, if any.
async fn snapshots_in_prefix(
    access: &Access,
    query: &KeyQuery,
) -> Result<Option<(String, InodeNumber)>, S3Error> {
    for (at, name) in query.prefix.match_indices(&format!("{}/", Name::of_snapshots())) {
        let text = &query.prefix[..at + name.len()];
        let Ok(key) = Key::parse(text.as_bytes()) else {
            break;
        };
        let path = [&query.path[..], key.names()].concat();
        let Some(found) = if_exists(access.resolve(&path).await)? else {
            break;
        };
        if found.inode.snapshot() == Some(SnapshotId::LIST) {
            return Ok(Some((text.to_string(), found.inode)));
        }
    }
    Ok(None)
}

/// Lists the snapshots in `directory`, whose key is `key`, one after the other.
async fn read_snapshots(
    access: &Access,
    query: KeyQuery,
    key: &str,
    directory: InodeNumber,
) -> Result<Vec<KeyEntry>, S3Error> {
    let mut trees = Vec::new();
    let mut children = Entries::of(directory);
    while let Some(entry) = children.next(access).await? {
        let base = format!("{key}{}/", entry.name);
        if base.starts_with(&query.prefix) || query.prefix.starts_with(&base) {
            // One snapshot in which the directory is closed must not end the listing of the others.
            if let Some(top) = &entry.attributes
                && (query.prefix.starts_with(&base) || access.may(top, LIST).await?)
            {
                trees.push((base, entry.inode));
            }
        }
    }
    trees.sort_unstable();
    let mut entries: Vec<KeyEntry> = Vec::new();
    for (base, from) in trees {
        let position = entries
            .last()
            .map_or_else(|| query.position.clone(), |last| query.position_after(&last.key));
        if entries.len() < query.entries_max && position < after_prefix(base.as_bytes()) {
            let tree = KeyQuery {
                from,
                path: Vec::new(),
                base,
                position,
                entries_max: query.entries_max - entries.len(),
                ..query.clone()
            };
            entries.extend(
                read_keys(access, tree, Some(&query.path))
                    .await?
                    .unwrap_or_default(),
            );
        }
    }
    Ok(entries)
}

/// Drops the keys in a snapshot that today's permissions hide, of which the leader knows nothing.
async fn open_today(
    access: &Access,
    bucket: &[Name],
    prefix: &str,
    entries: Vec<KeyEntry>,
) -> Result<Vec<KeyEntry>, S3Error> {
    let depth = bucket.len() + prefix.matches('/').count();
    let mut open = Vec::new();
    for entry in entries {
        let names = entry.key.split('/').flat_map(|name| Name::new(name.to_string()));
        let path = Vec::from_iter(bucket.iter().cloned().chain(names));
        // The ETag of a file is a digest of its data. A common prefix may end in the middle of a name.
        let is_whole = entry.object.is_some() || entry.key.ends_with('/');
        let end = path.len() - usize::from(!is_whole);
        if access.would_list(depth, &path[..end]).await?
            && let Some(found) = if_visible(access.resolve(&path[..end]).await)?
            && (entry.key.ends_with('/') || access.may(&found, READ).await?)
        {
            open.push(entry);
        }
    }
    Ok(open)
}

/// Returns the first `query.entries_max` entries, or `None` if the directory does not exist.
///
/// Large directories are indexed on the way. Fewer entries than requested means that no more exist, however
/// many queries that takes. Usually it takes one.
///
/// In a snapshot, `bucket` is the path at which the keys begin.
async fn read_keys(
    access: &Access,
    mut query: KeyQuery,
    bucket: Option<&[Name]>,
) -> Result<Option<Vec<KeyEntry>>, S3Error> {
    let began = Instant::now();
    let mut entries = Vec::new();
    loop {
        let mut page = match fs_result(access.keys(query.clone()).await)? {
            Err(FsError::Stale | FsError::NotDirectory) => return Ok(None),
            page => page?,
        };
        if let Some(bucket) = bucket.filter(|_| access.caller.rights.user().is_some()) {
            page.entries = open_today(access, bucket, &query.prefix, page.entries).await?;
        }
        query.entries_max = query.entries_max.saturating_sub(page.entries.len());
        query.position = page.position;
        entries.extend(page.entries);
        match page.end {
            PageEnd::NoDirectory => return Ok(None),
            PageEnd::Limit if query.entries_max > 0 => {}
            PageEnd::Limit | PageEnd::Complete => return Ok(Some(entries)),
            PageEnd::Unsorted(directory) => {
                let step = access.apply(vec![Operation::SortNames(directory)]).await;
                // Full disks reject the step, and a client must list objects in order to delete them.
                query.may_scan = fs_result(step)?.is_err() || began.elapsed() > INDEXING_TIME_MAX;
            }
        }
    }
}
