//! `POST /snapshots/{name}/fetch`: the metadata of many entries, and the parts of their data that a backup
//! lacks.
//!
//! The backup says what it has of each file: nothing, a version in a base snapshot, or blocks with given
//! digests. A base saves reading the unchanged ranges. Digests need no base, and so serve interrupted
//! transfers, adopted backups and repairs.
//!
//! Invariant: an entry that cannot be read fails alone. The response fails only if the snapshot is gone or
//! the cluster is unavailable.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use anyhow::Context as _;
use async_stream::{stream, try_stream};
use axum::http::Uri;
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use quorumfs_api::transfer::{BLOCK_BYTES, Details, Fetched, Has, Version, Want, frame};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Attributes, FileKind, Query, codec};

use super::layout::Layout;
use super::object_metadata;
use super::source::{Source, respond, since_in, version_of};
use crate::files::access::{Caller, if_present};
use crate::files::budget::{Purpose, Reservation, TRANSFER_BYTES};
use crate::files::content::Content;
use crate::files::error::{ApiError, CallError, ErrorCode};
use crate::files::json_body::ReceivedBody;

/// The limits of a request, which are twice what `quorumfs backup` needs.
const WANTS_MAX: usize = 4096;
const PATH_NAMES_MAX: usize = 4096;
/// The number of entries that are prepared concurrently. Each needs several queries, which would leave the
/// link idle.
const PREPARED_MAX: usize = 16;
/// A file of at most this size is read while its entry is prepared, with its holes as zeros.
const SMALL_BYTES_MAX: u64 = 256 << 10;

/// Serves `FetchForBackup`.
pub(crate) async fn fetch_for_backup(
    caller: Caller,
    uri: Uri,
    body: ReceivedBody,
) -> Result<Response, ApiError> {
    let since = since_in(&uri)?;
    let body = body?.0;
    let wants = Wants::of(&body).ok_or_else(|| {
        ErrorCode::BodyRefused
            .because("the body is not a list of entries")
            .hint("this route serves `quorumfs backup`; use /download/PATH to read a file")
    })?;
    let progress = Arc::clone(&caller.progress);
    let source = Source::of(caller, &uri).await?;
    let all = source.access.query(Query::snapshots()).await?.snapshots;
    let base = all.iter().find(|base| Some(&base.name) == since.as_ref());
    let prepared = wants.clone().take(PREPARED_MAX).count();
    let bytes = TRANSFER_BYTES + body.len() + prepared * SMALL_BYTES_MAX as usize;
    let fetch = Fetch {
        memory: Arc::new(source.access.reserve(Purpose::Transfer, bytes).await?),
        base: base.map(|base| base.id),
        source,
    };
    Ok(respond(Arc::new(fetch).frames(wants), progress))
}

/// The encoded wants of a request. Each is decoded when its turn comes, because that takes up to 30 times its
/// size.
#[derive(Clone)]
struct Wants(Bytes);

impl Wants {
    /// Returns `None` unless `body` is a list of valid wants.
    fn of(body: &Bytes) -> Option<Wants> {
        let (count, rest) = postcard::take_from_bytes::<usize>(body.strip_prefix(&[codec::VERSION])?).ok()?;
        let wants = Wants(body.slice_ref(rest));
        let mut checked = wants.clone();
        let is_valid = count <= WANTS_MAX && checked.by_ref().take(count).count() == count;
        (is_valid && checked.0.is_empty()).then_some(wants)
    }
}

impl Iterator for Wants {
    type Item = Want;

    /// Ends at the first invalid want.
    fn next(&mut self) -> Option<Want> {
        // A want begins with the length of its path.
        if postcard::from_bytes::<usize>(&self.0).ok()? > PATH_NAMES_MAX {
            return None;
        }
        let (want, rest) = postcard::take_from_bytes::<Want>(&self.0).ok()?;
        self.0 = self.0.slice_ref(rest);
        match want.has {
            Has::Blocks { block_bytes, .. } if !BLOCK_BYTES.contains(&block_bytes) => None,
            _ => Some(want),
        }
    }
}

struct Fetch {
    source: Source,
    base: Option<SnapshotId>,
    memory: Arc<Reservation>,
}

/// The reply to one want.
enum Prepared {
    Complete(Vec<u8>),
    /// A large file, which is read when its turn comes.
    Large(Want, Attributes),
}

fn framed(message: &Fetched) -> Bytes {
    frame(message).into()
}

fn data(offset: u64, bytes: Bytes) -> [Bytes; 2] {
    let length = bytes.len() as u32;
    [framed(&Fetched::Data { offset, length }), bytes]
}

impl Fetch {
    fn frames(self: Arc<Self>, wants: Wants) -> impl Stream<Item = Bytes> {
        // These are tasks, because futures would time out unpolled while a large file is sent.
        let shared = Arc::clone(&self);
        let tasks = futures::stream::iter(wants)
            .map(move |want| quorumfs_runtime::spawn(Arc::clone(&shared).prepare(want)));
        stream! {
            for await prepared in tasks.buffered(PREPARED_MAX) {
                let mut failure = None;
                match prepared.map_err(anyhow::Error::from).and_then(|prepared| prepared) {
                    Ok(Prepared::Complete(reply)) => yield reply.into(),
                    Ok(Prepared::Large(want, file)) => {
                        for await next in self.reply(want, file) {
                            match next {
                                Ok(bytes) => yield bytes,
                                Err(error) => failure = Some(error),
                            }
                        }
                    }
                    Err(error) => failure = Some(error),
                }
                if let Some(failure) = failure {
                    // A query that has timed out says nothing about the entry. Errors in reading data have
                    // another type.
                    if let Some(CallError::Unavailable(reason)) = failure.downcast_ref::<CallError>() {
                        yield framed(&Fetched::Failed(reason.clone()));
                        return;
                    }
                    if let Err(error) = self.source.require_snapshot().await {
                        yield framed(&Fetched::Failed(error.to_string()));
                        return;
                    }
                    yield framed(&Fetched::Unreadable(failure.to_string()));
                }
            }
        }
    }

    async fn prepare(self: Arc<Self>, mut want: Want) -> anyhow::Result<Prepared> {
        let query = Query::resolve(self.source.top.inode, std::mem::take(&mut want.path));
        let file = self.source.access.query(query).await?;
        if file.kind == FileKind::File && file.size > SMALL_BYTES_MAX {
            return Ok(Prepared::Large(want, file));
        }
        let mut reply = Vec::new();
        let mut frames = Box::pin(self.reply(want, file));
        while let Some(bytes) = frames.try_next().await? {
            reply.extend_from_slice(&bytes);
        }
        Ok(Prepared::Complete(reply))
    }

    /// Streams the frames for one entry. An error occurs only between frames.
    fn reply(&self, want: Want, file: Attributes) -> impl Stream<Item = anyhow::Result<Bytes>> {
        try_stream! {
            match want.has {
                _ if file.kind != FileKind::File => {}
                Has::Nothing => {
                    for await bytes in self.send(&file, self.allocated(&file).await?) {
                        yield bytes?;
                    }
                }
                Has::Base(version) => match self.in_base(&file, version).await? {
                    // Both snapshots belong to one history, in which equal versions have equal data.
                    Some(earlier) if (earlier.content_version, earlier.size) == (file.content_version, file.size) => {}
                    Some(earlier) if !want.only_compare => {
                        let layout = Layout::of(&self.source.access, &file, Some(&earlier)).await?;
                        let mut end = 0;
                        for kept in layout.kept.into_iter().chain(std::iter::once(file.size..file.size)) {
                            if end < kept.start {
                                yield framed(&Fetched::Hole(end..kept.start));
                            }
                            end = kept.end;
                        }
                        for await bytes in self.send(&file, layout.sent) {
                            yield bytes?;
                        }
                    }
                    _ => {
                        yield framed(&Fetched::Differs);
                        return;
                    }
                },
                Has::Blocks { block_bytes, digests } => {
                    for await difference in self.differences(&file, block_bytes, BTreeMap::from_iter(digests)) {
                        match difference? {
                            None => yield framed(&Fetched::Working),
                            Some(_) if want.only_compare => {
                                yield framed(&Fetched::Differs);
                                return;
                            }
                            Some((range, None)) => yield framed(&Fetched::Hole(range)),
                            Some((range, Some(bytes))) => {
                                for bytes in data(range.start, bytes) {
                                    yield bytes;
                                }
                            }
                        }
                    }
                }
            }
            yield framed(&Fetched::Done(self.details(&file).await?));
        }
    }

    /// Returns `file` as it is in the base snapshot, if that is the backup's `version`.
    async fn in_base(&self, file: &Attributes, version: Version) -> anyhow::Result<Option<Attributes>> {
        let Some(base) = self.base else {
            return Ok(None);
        };
        let earlier = if_present(self.source.access.attributes(file.inode.in_snapshot(base)).await)?;
        Ok(earlier.filter(|earlier| version_of(earlier) == version))
    }

    /// Returns ranges outside which `file` has only zeros.
    async fn allocated(&self, file: &Attributes) -> anyhow::Result<Vec<Range<u64>>> {
        if file.size <= SMALL_BYTES_MAX || file.allocated_bytes == file.size {
            return Ok(Layout::whole(file.size).sent);
        }
        Ok(Layout::of(&self.source.access, file, None).await?.sent)
    }

    fn send(&self, file: &Attributes, ranges: Vec<Range<u64>>) -> impl Stream<Item = anyhow::Result<Bytes>> {
        let pieces = self.read(file, ranges);
        let frames = pieces.map_ok(|(offset, bytes)| futures::stream::iter(data(offset, bytes).map(Ok)));
        frames.try_flatten()
    }

    /// Streams the pieces of `ranges`, with their offsets.
    fn read(
        &self,
        file: &Attributes,
        ranges: Vec<Range<u64>>,
    ) -> impl Stream<Item = anyhow::Result<(u64, Bytes)>> {
        try_stream! {
            if ranges.is_empty() {
                return;
            }
            let access = &self.source.access;
            let opened = access.open(file.inode).await?.context("it was purged")?;
            let mut left = ranges.clone().into_iter();
            let mut current = 0..0;
            for await bytes in Content::new(access, opened, file, Arc::clone(&self.memory)).stream_ranges(ranges) {
                let bytes = bytes?;
                if current.is_empty() {
                    current = left.next().context("the file has more data than was requested")?;
                }
                let offset = current.start;
                current.start += bytes.len() as u64;
                yield (offset, bytes);
            }
        }
    }

    /// Streams the blocks that differ from `digests`, without data if they are zeros, and `None` as a sign of
    /// progress.
    fn differences(
        &self,
        file: &Attributes,
        block_bytes: u64,
        mut digests: BTreeMap<u64, [u8; 16]>,
    ) -> impl Stream<Item = anyhow::Result<Option<(Range<u64>, Option<Bytes>)>>> {
        let range_of = move |number: u64| {
            let start = number.saturating_mul(block_bytes).min(file.size);
            start..start.saturating_add(block_bytes).min(file.size)
        };
        try_stream! {
            let mut ranges = Vec::<Range<u64>>::new();
            for range in self.allocated(file).await? {
                let blocks = range_of(range.start / block_bytes).start..range_of((range.end - 1) / block_bytes).end;
                match ranges.last_mut() {
                    Some(last) if blocks.start <= last.end => last.end = blocks.end,
                    _ => ranges.push(blocks),
                }
            }
            let mut block = Vec::new();
            for await piece in self.read(file, ranges) {
                let (mut offset, mut bytes) = piece?;
                while !bytes.is_empty() {
                    let number = offset / block_bytes;
                    let range = range_of(offset / block_bytes);
                    let part = bytes.split_to(bytes.len().min((range.end - offset) as usize));
                    block.extend_from_slice(&part);
                    offset += part.len() as u64;
                    if offset < range.end {
                        continue;
                    }
                    let block = std::mem::take(&mut block);
                    let is_zero = block.iter().all(|byte| *byte == 0);
                    match digests.remove(&number) {
                        None if is_zero => {}
                        Some(has) if ring::digest::digest(&ring::digest::SHA256, &block).as_ref().starts_with(&has) => {}
                        _ => yield Some((range, (!is_zero).then(|| block.into()))),
                    }
                }
                yield None;
            }
            for number in digests.into_keys() {
                yield Some((range_of(number), None));
            }
        }
    }

    async fn details(&self, of: &Attributes) -> anyhow::Result<Details> {
        let access = &self.source.access;
        let xattrs = access.xattrs(of).await?.into_iter();
        let mut details = Details {
            mode: of.mode.into(),
            owner: (of.uid, of.gid),
            mtime: of.mtime,
            device: (libc::major(of.rdev.into()), libc::minor(of.rdev.into())),
            xattrs: Vec::from_iter(xattrs.map(|(name, value)| (name.as_bytes().to_vec(), value.to_vec()))),
            ..Details::default()
        };
        match of.kind {
            FileKind::Symlink => details.target = access.read_link(of.inode).await?.as_bytes().to_vec(),
            FileKind::File | FileKind::Directory => {
                details.s3 = object_metadata::export(access, of.inode).await?
            }
            _ => {}
        }
        Ok(details)
    }
}
