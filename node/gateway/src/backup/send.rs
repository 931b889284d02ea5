//! `GET /snapshots/{name}/stream`: a full or incremental backup of a snapshot, as a tar (pax) stream. Its
//! members are, in order:
//!
//! 1. `snapshot.json`.
//! 2. For each changed directory: `files/PATH`, its changed entries, and `removed/NUMBER` lists of
//!    NUL-terminated paths.
//! 3. Files that have several hard links or may have been renamed.
//! 4. `end`.
//!
//! An entry replaces whatever is at its path, except that an existing directory keeps its contents. Sockets
//! are skipped. An error aborts the connection. Format 1 carries all data of each file except holes. In
//! format 2, which the receiver must request, a file may be a delta against its earlier version (its base).
//!
//! The receiver may have more than its snapshot shows: paths that were purged later, and the last copy of an
//! excluded directory. A directory is therefore preceded by an empty file of the same name if it must not
//! keep such contents.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use async_stream::try_stream;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse as _, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use quorumfs_api::snapshots::SnapshotView;
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{Acl, AclKind, Attributes, FileKind, InodeNumber, Timestamp};
use serde_json::json;
use tar::{Builder, EntryType, Header};

use super::layout::Layout;
use super::object_metadata;
use super::origins::Origins;
use super::settings::facts_of;
use super::source::since_in;
use crate::connections::monitored_body;
use crate::files::access::{Access, Caller};
use crate::files::budget::{ENTRY_BYTES, Purpose, Reservation, TRANSFER_BYTES};
use crate::files::content::Content;
use crate::files::entries::{STREAMED_PAGE_BYTES, StreamedPages};
use crate::files::error::{ApiError, CallError};
use crate::files::omitted::Omitted;
use crate::files::pairs::{Compared, Comparison, Pair, is_unchanged};
use crate::files::path::{child_path, display};
use crate::files::tar_head::{ZEROS, header_of, padding, push_head, push_sparse_head};
use crate::files::walk::WalkEntry;
use crate::snapshots::catalog::named_in;

/// The memory of a stream without its tables. It has a page of each snapshot.
const STREAM_BYTES: usize = TRANSFER_BYTES + 2 * STREAMED_PAGE_BYTES;
/// A list of removed paths is sent once it reaches this size.
const REMOVED_BYTES_MAX: usize = 1 << 20;
/// A file of at most this size is sent with its holes as zeros, which saves a query.
const DENSE_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of excluded directories in `snapshot.json`, whose size receivers limit.
const EXCLUDED_MAX: usize = 100;
/// The `Accept` value with which a receiver requests deltas.
const FORMAT_2: &str = "application/x-tar; format=2";
/// The bytes to escape when an extended attribute's name is used as a pax key.
const IN_RECORD: &AsciiSet = &CONTROLS.add(b'=').add(b'%');

/// Serves `StreamSnapshot`.
pub(crate) async fn send(caller: Caller, uri: Uri, headers: HeaderMap) -> Result<Response, ApiError> {
    let name = named_in(&uri)?;
    let since = since_in(&uri)?;
    let reuses = headers.get(ACCEPT).is_some_and(|accepted| accepted == FORMAT_2);
    let progress = Arc::clone(&caller.progress);
    let access = caller.access().await?;
    let snapshot = access.readable_snapshot(&name).await?;
    let since = match since {
        Some(since) => Some(access.readable_snapshot(&since).await?),
        None => None,
    };
    let sender = Sender {
        omitted: omitted_in(&access, &snapshot, since.as_ref()).await?,
        memory: Arc::new(access.reserve(Purpose::Transfer, STREAM_BYTES).await?),
        access,
        comparison: Comparison::default(),
        linked: HashMap::new(),
        last: Vec::new(),
        lists: 0,
        origins: match &since {
            Some(since) if reuses => Some(Origins::new(since.time)),
            _ => None,
        },
    };
    let stream = sender
        .stream(snapshot, since)
        .inspect_err(|error| tracing::warn!(%error, "the stream of a snapshot was aborted"));
    Ok((
        [(CONTENT_TYPE, "application/x-tar")],
        monitored_body(stream, progress),
    )
        .into_response())
}

async fn omitted_in(
    access: &Access,
    snapshot: &Snapshot,
    since: Option<&Snapshot>,
) -> Result<Omissions, CallError> {
    Ok(Omissions {
        sent: Omitted::of(access, Some(snapshot.id)).await?,
        base: match since {
            Some(since) => Omitted::of(access, Some(since.id)).await?,
            None => Omitted::default(),
        },
    })
}

/// The omissions of the snapshot that is sent, and of the one that the receiver has.
#[derive(PartialEq)]
struct Omissions {
    sent: Omitted,
    base: Omitted,
}

struct Sender {
    omitted: Omissions,
    access: Access,
    memory: Arc<Reservation>,
    comparison: Comparison,
    /// For each hard-linked file, a path at which the receiver already has it.
    linked: HashMap<InodeNumber, Vec<u8>>,
    /// Files to send at the end: hard-linked files wait until their unchanged links are known, and possibly
    /// renamed files until all old paths are known.
    last: Vec<(Vec<u8>, Attributes)>,
    lists: u64,
    /// The state of rename detection; present only in format 2.
    origins: Option<Origins>,
}

/// The source from which the receiver gets an entry's data.
enum Body {
    /// The entry is not a regular file, so it has no data.
    Own,
    /// Another hard link to the file, which the receiver already has.
    Link(Vec<u8>),
    /// The file's earlier version, whose data is identical.
    Same(WalkEntry),
    /// The stream, combined with the earlier version if one is given.
    Content(Layout, Option<WalkEntry>),
}

impl Body {
    /// Returns the pax records that refer to the earlier version.
    fn records(&self) -> Vec<(String, String)> {
        let (Body::Same(base) | Body::Content(_, Some(base))) = self else {
            return Vec::new();
        };
        let size = base.attributes.size;
        let mtime_s = base.attributes.mtime.seconds;
        let reference = format!("{size} {mtime_s} {}", BASE64_STANDARD.encode(&base.path));
        let mut records = vec![("QUORUMFS.base".to_string(), reference)];
        if let Body::Content(layout, _) = self {
            let ranges = layout
                .kept
                .iter()
                .map(|range| format!("{}-{}", range.start, range.end));
            records.push(("QUORUMFS.kept".to_string(), Vec::from_iter(ranges).join(",")));
        }
        records
    }
}

impl Sender {
    fn stream(
        mut self,
        snapshot: Snapshot,
        since: Option<Snapshot>,
    ) -> impl Stream<Item = anyhow::Result<Bytes>> {
        try_stream! {
            let format = if self.origins.is_some() { 2 } else { 1 };
            let excluded = Vec::from_iter(self.omitted.sent.excluded_below(InodeNumber::ROOT).take(EXCLUDED_MAX).map(|path| display(&path)));
            let sent = SnapshotView::from(&snapshot);
            let base = since.as_ref().map(SnapshotView::from);
            let filesystem = facts_of(&self.access, InodeNumber::ROOT).await?.filesystem_id;
            let about = json!({"format": format, "filesystem": filesystem, "snapshot": sent, "since": base, "excluded": excluded});
            yield note("snapshot.json", about.to_string().as_bytes())?;
            let before = match &since {
                Some(since) => Some(self.root_of(since).await?),
                None => None,
            };
            let root = self.root_of(&snapshot).await?;
            self.comparison.enter(b"files".to_vec(), &root, before.as_ref());
            while let Some(directory) = self.comparison.next_directory() {
                for await bytes in self.directory(directory) {
                    yield bytes?;
                }
            }
            let sought = self.last.iter().map(|(_, file)| file.inode.in_present());
            let mut bases = match self.origins.take() {
                Some(origins) => origins.find(&self.access, HashSet::from_iter(sought)).await?,
                None => HashMap::new(),
            };
            for (path, attributes) in std::mem::take(&mut self.last) {
                let base = bases.remove(&attributes.inode.in_present());
                for await bytes in self.member(path, attributes, base) {
                    yield bytes?;
                }
            }
            if omitted_in(&self.access, &snapshot, since.as_ref()).await? != self.omitted {
                Err(anyhow!("a path was purged during the transfer"))?;
            }
            yield note("end", b"")?;
            yield Bytes::from_static(&ZEROS);
        }
    }

    /// Grows the reservation to the current size of the tables, plus `other_bytes`.
    fn cover_tables(&self, other_bytes: usize) -> Result<(), ApiError> {
        let origins = self.origins.as_ref().map_or(0, Origins::entry_count);
        let entries = self.comparison.pending() + self.linked.len() + self.last.len() + origins;
        self.memory
            .cover_traversal(STREAM_BYTES + entries * ENTRY_BYTES + other_bytes)
    }

    async fn root_of(&self, snapshot: &Snapshot) -> Result<Attributes, CallError> {
        self.access
            .attributes(InodeNumber::ROOT.in_snapshot(snapshot.id))
            .await
    }

    /// Streams the changes in one directory, and enters its subdirectories.
    fn directory(&mut self, directory: Compared<Vec<u8>>) -> impl Stream<Item = anyhow::Result<Bytes>> {
        try_stream! {
            let mut pairs = directory.pairs();
            let Compared { place: path, wanted, other: before } = directory;
            // Always send a directory that its owner cannot search: a non-root receiver must change its mode
            // to reach the entries below it.
            let is_closed = wanted.mode & 0o100 == 0;
            let mut removed = Vec::new();
            let mut is_sent = is_closed || !is_unchanged(&wanted, before.as_ref());
            if is_sent {
                yield self.header(&path, &wanted, &Body::Own).await?;
            }
            // An interrupted transfer may have delivered a path that was then purged from the new snapshot.
            let mut purged = BTreeSet::from_iter(self.omitted.sent.purged_in(wanted.inode).cloned());
            if let Some(before) = &before {
                purged.extend(self.omitted.base.purged_in(before.inode).cloned());
            }
            while let Some(pair) = pairs.next(&StreamedPages(&self.access)).await? {
                self.cover_tables(removed.len())?;
                let below = child_path(&path, &pair.name);
                let has_leftovers = purged.remove(&pair.name) || pair.other.as_ref().is_some_and(|other| self.omitted.base.is_excluded(other.inode));
                if let Some((wanted, before)) = pair.directories() {
                    let keeps_last_copy = self.omitted.sent.is_excluded(wanted.inode) && wanted.inode.in_present() == before.inode.in_present();
                    if keeps_last_copy || !has_leftovers {
                        self.comparison.enter(below, wanted, (!keeps_last_copy).then_some(before));
                        continue;
                    }
                } else if pair.is_unchanged() {
                    self.linked.extend(pair.wanted.filter(|wanted| wanted.links > 1).map(|wanted| (wanted.inode, below)));
                    continue;
                }
                // The following change updates the directory's mtime on the receiver, so send the directory
                // to restore it.
                if !std::mem::replace(&mut is_sent, true) {
                    yield self.header(&path, &wanted, &Body::Own).await?;
                }
                let base = self.base_in_place(&below, &pair);
                match pair.wanted.filter(|wanted| wanted.kind != FileKind::Socket) {
                    None => removed.extend([&below[..], &[0]].concat()),
                    Some(wanted) if wanted.kind == FileKind::Directory => {
                        if has_leftovers {
                            let empty = Attributes { kind: FileKind::File, mode: 0o600, xattr_count: 0, ..wanted.clone() };
                            yield self.header(&below, &empty, &Body::Own).await?;
                        }
                        self.comparison.enter(below, &wanted, None);
                    }
                    Some(wanted) if wanted.links > 1 || (base.is_none() && self.may_have_moved(&wanted)) => self.last.push((below, wanted)),
                    Some(wanted) => {
                        for await bytes in self.member(below, wanted, base) {
                            yield bytes?;
                        }
                    }
                }
                if removed.len() >= REMOVED_BYTES_MAX {
                    yield self.list(std::mem::take(&mut removed))?;
                }
            }
            if !purged.is_empty() && !is_sent {
                yield self.header(&path, &wanted, &Body::Own).await?;
            }
            for name in purged {
                removed.extend([&path[..], b"/", name.as_bytes(), &[0]].concat());
            }
            if !removed.is_empty() {
                yield self.list(removed)?;
            }
        }
    }

    /// Returns the earlier version of the file in `pair`, if it was at the same path and now has no other
    /// hard links. Otherwise, records the receiver's entry at `path` as the possible source of a rename.
    fn base_in_place(&mut self, path: &[u8], pair: &Pair) -> Option<WalkEntry> {
        let origins = self.origins.as_mut()?;
        let earlier = pair.other.as_ref()?;
        let stays = |wanted: &Attributes| {
            wanted.inode.in_present() == earlier.inode.in_present() && wanted.links == 1
        };
        if earlier.kind == FileKind::File && pair.wanted.as_ref().is_some_and(stays) {
            return Some(WalkEntry {
                path: path.to_vec(),
                attributes: earlier.clone(),
            });
        }
        origins.note(path, earlier);
        None
    }

    fn may_have_moved(&self, file: &Attributes) -> bool {
        self.origins
            .as_ref()
            .is_some_and(|origins| origins.may_have_moved(file, self.last.len()))
    }

    fn list(&mut self, removed: Vec<u8>) -> anyhow::Result<Bytes> {
        self.lists += 1;
        note(&format!("removed/{}", self.lists), &removed)
    }

    fn member(
        &mut self,
        path: Vec<u8>,
        attributes: Attributes,
        base: Option<WalkEntry>,
    ) -> impl Stream<Item = anyhow::Result<Bytes>> {
        try_stream! {
            let first = (attributes.links > 1).then(|| self.linked.entry(attributes.inode).or_insert_with(|| path.clone()).clone());
            let first = first.filter(|first| *first != path);
            let body = match (first, base) {
                (Some(first), _) => Body::Link(first),
                _ if attributes.kind != FileKind::File => Body::Own,
                (_, Some(base)) if base.attributes.content_version == attributes.content_version && base.attributes.size == attributes.size => Body::Same(base),
                _ if attributes.size <= DENSE_BYTES_MAX => Body::Content(Layout::whole(attributes.size), None),
                (_, base) => {
                    let layout = Layout::of(&self.access, &attributes, base.as_ref().map(|base| &base.attributes)).await?;
                    self.cover_tables(size_of_val(layout.sent.as_slice()) + size_of_val(layout.kept.as_slice()))?;
                    let base = if layout.kept.is_empty() { None } else { base };
                    Body::Content(layout, base)
                }
            };
            yield self.header(&path, &attributes, &body).await?;
            if let Body::Content(layout, _) = body && !layout.sent.is_empty() {
                let sent_bytes = layout.sent_bytes();
                let file = self.access.open(attributes.inode).await?.context("the snapshot was deleted")?;
                let content = Content::new(&self.access, file, &attributes, self.memory.clone());
                for await bytes in content.stream_ranges(layout.sent) {
                    yield bytes?;
                }
                yield padding(sent_bytes);
            }
        }
    }

    /// Returns the pax and tar headers of an entry.
    async fn header(&self, path: &[u8], of: &Attributes, body: &Body) -> anyhow::Result<Bytes> {
        let mut records = vec![("mtime".to_string(), decimal(of.mtime))];
        records.extend(body.records());
        // This leaves out special files, and the empty file that precedes a directory.
        if of.kind == FileKind::Directory || !matches!(body, Body::Own) {
            let saved = object_metadata::export(&self.access, of.inode).await?;
            records.extend(saved.map(|saved| ("QUORUMFS.s3".to_string(), saved)));
        }
        for (name, value) in self.access.xattrs(of).await? {
            if let Some(kind) = AclKind::of(&name)
                && let Ok(Some(acl)) = Acl::decode(&value)
            {
                // Without this record, tar would give the owning group the permissions of the mask.
                let kind = if kind == AclKind::Access {
                    "access"
                } else {
                    "default"
                };
                records.push((format!("SCHILY.acl.{kind}"), acl.to_string()));
            }
            // Use libarchive's base64 form. GNU tar's form is binary, and some readers mistake a line feed in
            // it for the end of the record.
            let key = format!("LIBARCHIVE.xattr.{}", percent_encode(name.as_bytes(), IN_RECORD));
            records.push((key, BASE64_STANDARD.encode(value)));
        }
        let mut header = header_of(of);
        header.set_device_major(libc::major(of.rdev.into()))?;
        header.set_device_minor(libc::minor(of.rdev.into()))?;
        let mut archive = Builder::new(Vec::new());
        archive.append_pax_extensions(
            records
                .iter()
                .map(|(key, value)| (key.as_str(), value.as_bytes())),
        )?;
        let mut out = std::mem::take(archive.get_mut());
        match body {
            Body::Link(first) => {
                header.set_entry_type(EntryType::Link);
                push_head(&mut out, header, path, Some(first));
            }
            Body::Content(layout, _) if layout.sent_bytes() < of.size => {
                push_sparse_head(&mut out, header, path, &layout.sent, of.size)
            }
            Body::Content(layout, _) => {
                header.set_size(layout.sent_bytes());
                push_head(&mut out, header, path, None);
            }
            _ if of.kind == FileKind::Symlink => {
                let target = self.access.read_link(of.inode).await?;
                push_head(&mut out, header, path, Some(target.as_bytes()));
            }
            Body::Own | Body::Same(_) => push_head(&mut out, header, path, None),
        }
        Ok(out.into())
    }
}

/// Returns seconds since 1970 with nine decimals.
fn decimal(time: Timestamp) -> String {
    let all_ns = i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanoseconds);
    let sign = if all_ns < 0 { "-" } else { "" };
    format!(
        "{sign}{}.{:09}",
        all_ns.abs() / 1_000_000_000,
        all_ns.abs() % 1_000_000_000
    )
}

/// Returns a complete control member, such as `snapshot.json` or a removal list.
fn note(path: &str, content: &[u8]) -> anyhow::Result<Bytes> {
    let mut archive = Builder::new(Vec::new());
    let mut header = Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    archive.append_data(&mut header, path, content)?;
    Ok(std::mem::take(archive.get_mut()).into())
}
