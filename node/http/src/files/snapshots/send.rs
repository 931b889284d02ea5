//! `GET /snapshots/{name}/stream`: a snapshot, or how it differs from another, as a tar stream (pax).
//!
//! Its members, in this order: `snapshot.json`; for each directory that differs `files/PATH`, lists `removed/NUMBER` of paths that end
//! in NUL, and its changed entries, whole; changed files with several names; `end`. An entry replaces whatever has its path, but a
//! directory keeps its content. Sockets are left out. What cannot be completed aborts the connection.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use async_stream::try_stream;
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{Acl, AclKind, Attributes, FileKind, InodeNumber, Timestamp};
use serde_json::json;
use tar::{Builder, EntryType, Header};

use super::catalog::{SnapshotView, named_in, snapshot_name};
use super::pairs::{Pairs, is_unchanged};
use crate::connections::{ClientProgress, monitored_body};
use crate::files::Service;
use crate::files::access::Access;
use crate::files::archive::{ZEROS, padding};
use crate::files::content::Content;
use crate::files::download::open_inode;
use crate::files::error::{ApiError, ErrorBody};
use crate::files::limiter::RequestPermit;
use crate::files::path::query_value;
use crate::files::tar_head::push_head;

/// Bytes after which a list of removed paths is sent.
const REMOVED_BYTES_MAX: usize = 1 << 20;
/// What the name of an extended attribute cannot have in a pax record.
const IN_RECORD: &AsciiSet = &CONTROLS.add(b'=').add(b'%');

/// Returns a snapshot as a stream for `quorumfs snapshot receive`, or for tar.
#[utoipa::path(
    get,
    path = "/snapshots/{name}/stream",
    tag = "snapshots",
    params(
        ("name" = String, Path, description = "The name of the snapshot"),
        ("since" = Option<String>, Query, description = "The snapshot that the receiver has: only what differs is sent"),
    ),
    responses(
        (status = 200, description = "The stream", body = Vec<u8>, content_type = "application/x-tar"),
        (status = 400, description = "The request is invalid", body = ErrorBody),
        (status = 404, description = "There is no such snapshot", body = ErrorBody),
        (status = 501, description = "Not all nodes support snapshots yet", body = ErrorBody),
        (status = 503, description = "No quorum answered in time", body = ErrorBody),
    )
)]
pub(in crate::files) async fn send(
    State(service): State<Arc<Service>>,
    request: Request,
) -> Result<Response, ApiError> {
    let name = named_in(request.uri())?;
    let since = match request
        .uri()
        .query()
        .filter(|query| !query.is_empty())
        .map(|query| query.strip_prefix("since="))
    {
        None => None,
        Some(Some(since)) => Some(snapshot_name(&query_value(since)?)?),
        Some(None) => {
            return Err(ApiError::bad_request(
                "invalid_parameter",
                "the only parameter is since=NAME",
            ));
        }
    };
    let progress = ClientProgress::of(&request, service.timeouts);
    drop(request);
    let access = service.access_to_snapshots().await?;
    let snapshot = access.snapshot(&name).await?;
    let since = match since {
        Some(since) => Some(access.snapshot(&since).await?),
        None => None,
    };
    let sender = Sender {
        access,
        _walking: service.permit(&service.archives, &progress).await?,
        reading: Arc::new(service.permit(&service.downloads, &progress).await?),
        linked: HashMap::new(),
        last: Vec::new(),
        lists: 0,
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

struct Sender {
    access: Access,
    _walking: RequestPermit,
    reading: Arc<RequestPermit>,
    /// The paths by which the receiver has files with several names.
    linked: HashMap<InodeNumber, Vec<u8>>,
    /// Such files wait until all their unchanged names are known.
    last: Vec<(Vec<u8>, Attributes)>,
    lists: u64,
}

/// A directory: its path in the stream, how it is, and how the receiver has it.
type Directory = (Vec<u8>, Attributes, Option<Attributes>);

impl Sender {
    fn stream(
        mut self,
        snapshot: Snapshot,
        since: Option<Snapshot>,
    ) -> impl Stream<Item = io::Result<Bytes>> {
        try_stream! {
            let about = json!({"format": 1, "snapshot": SnapshotView::from(&snapshot), "since": since.as_ref().map(SnapshotView::from)});
            yield note("snapshot.json", about.to_string().as_bytes())?;
            let before = match &since {
                Some(since) => Some(self.root_of(since).await?),
                None => None,
            };
            let root = self.root_of(&snapshot).await?;
            let mut left = vec![(b"files".to_vec(), root, before)];
            while let Some(directory) = left.pop() {
                for await bytes in self.directory(directory, &mut left) {
                    yield bytes?;
                }
            }
            for (path, attributes) in std::mem::take(&mut self.last) {
                for await bytes in self.member(path, attributes) {
                    yield bytes?;
                }
            }
            yield note("end", b"")?;
            yield Bytes::from_static(&ZEROS);
        }
    }

    async fn root_of(&self, snapshot: &Snapshot) -> io::Result<Attributes> {
        self.access
            .attributes(InodeNumber::ROOT.in_snapshot(snapshot.id))
            .await
            .map_err(io::Error::other)
    }

    /// Streams what differs in one directory, and adds its sub-directories to `left`.
    fn directory(
        &mut self,
        (path, wanted, before): Directory,
        left: &mut Vec<Directory>,
    ) -> impl Stream<Item = io::Result<Bytes>> {
        try_stream! {
            let mut pairs = Pairs::of(wanted.inode, before.as_ref().map(|before| before.inode));
            let (mut removed, mut is_sent) = (Vec::new(), !is_unchanged(&wanted, before.as_ref()));
            if is_sent {
                yield self.header(&path, &wanted, None).await?;
            }
            while let Some(pair) = pairs.next(&self.access).await.map_err(io::Error::other)? {
                let below = [&path[..], b"/", pair.name.as_bytes()].concat();
                if let Some((wanted, before)) = pair.directories() {
                    left.push((below, wanted.clone(), Some(before.clone())));
                    continue;
                }
                if pair.is_unchanged() {
                    self.linked.extend(pair.wanted.filter(|wanted| wanted.links > 1).map(|wanted| (wanted.inode, below)));
                    continue;
                }
                // The receiver's directory gets another time by what follows.
                if !std::mem::replace(&mut is_sent, true) {
                    yield self.header(&path, &wanted, None).await?;
                }
                match pair.wanted.filter(|wanted| wanted.kind != FileKind::Socket) {
                    None => removed.extend([&below[..], &[0]].concat()),
                    Some(wanted) if wanted.kind == FileKind::Directory => left.push((below, wanted, None)),
                    Some(wanted) if wanted.links > 1 => self.last.push((below, wanted)),
                    Some(wanted) => {
                        for await bytes in self.member(below, wanted) {
                            yield bytes?;
                        }
                    }
                }
                if removed.len() >= REMOVED_BYTES_MAX {
                    yield self.list(std::mem::take(&mut removed))?;
                }
            }
            if !removed.is_empty() {
                yield self.list(removed)?;
            }
        }
    }

    fn list(&mut self, removed: Vec<u8>) -> io::Result<Bytes> {
        self.lists += 1;
        note(&format!("removed/{}", self.lists), &removed)
    }

    fn member(&mut self, path: Vec<u8>, attributes: Attributes) -> impl Stream<Item = io::Result<Bytes>> {
        try_stream! {
            let first = (attributes.links > 1).then(|| self.linked.entry(attributes.inode).or_insert_with(|| path.clone()).clone());
            let first = first.filter(|first| *first != path);
            yield self.header(&path, &attributes, first.as_deref()).await?;
            if attributes.kind == FileKind::File && attributes.size > 0 && first.is_none() {
                let opened = open_inode(&self.access, attributes.inode).await.map_err(io::Error::other)?;
                let (file, _) = opened.ok_or_else(|| io::Error::other("the snapshot was deleted"))?;
                let (access, permit) = (self.access.clone(), self.reading.clone());
                let content = Content { access, file, version: attributes.content_version, range: 0..attributes.size, permit };
                for await bytes in content.stream() {
                    yield bytes?;
                }
                yield padding(attributes.size);
            }
        }
    }

    /// Returns what precedes the content of an entry. `first` is another name of it that was sent before.
    async fn header(&self, path: &[u8], of: &Attributes, first: Option<&[u8]>) -> io::Result<Bytes> {
        let mut records = vec![("mtime".to_string(), decimal(of.mtime))];
        if of.xattr_count > 0 {
            for (name, value) in self.access.xattrs(of.inode).await.map_err(io::Error::other)? {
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
                // In libarchive's form, which is text: readers take a line feed in GNU tar's for the end of the record.
                let key = format!("LIBARCHIVE.xattr.{}", percent_encode(name.as_bytes(), IN_RECORD));
                records.push((key, BASE64_STANDARD.encode(value)));
            }
        }
        let mut header = Header::new_gnu();
        header.set_entry_type(match of.kind {
            _ if first.is_some() => EntryType::Link,
            FileKind::Directory => EntryType::Directory,
            FileKind::Symlink => EntryType::Symlink,
            FileKind::Fifo => EntryType::Fifo,
            FileKind::CharacterDevice => EntryType::Char,
            FileKind::BlockDevice => EntryType::Block,
            FileKind::File | FileKind::Socket => EntryType::Regular,
        });
        header.set_size(if header.entry_type().is_file() { of.size } else { 0 });
        header.set_mode(of.mode.into());
        header.set_uid(of.uid.into());
        header.set_gid(of.gid.into());
        header.set_mtime(of.mtime.seconds.try_into().unwrap_or_default());
        header.set_device_major(libc::major(of.rdev.into()))?;
        header.set_device_minor(libc::minor(of.rdev.into()))?;
        let target = match first {
            None if of.kind == FileKind::Symlink => Some(
                self.access
                    .read_link(of.inode)
                    .await
                    .map_err(io::Error::other)?
                    .into(),
            ),
            first => first.map(Bytes::copy_from_slice),
        };
        let mut archive = Builder::new(Vec::new());
        archive.append_pax_extensions(
            records
                .iter()
                .map(|(key, value)| (key.as_str(), value.as_bytes())),
        )?;
        let mut out = std::mem::take(archive.get_mut());
        push_head(&mut out, header, path, target.as_deref());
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

/// Returns a whole member that is no file of the snapshot.
fn note(path: &str, content: &[u8]) -> io::Result<Bytes> {
    let (mut archive, mut header) = (Builder::new(Vec::new()), Header::new_gnu());
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    archive.append_data(&mut header, path, content)?;
    Ok(std::mem::take(archive.get_mut()).into())
}
