//! Streams a file's data.
//!
//! A stream never mixes versions: all its bytes belong to the version in the `ETag`. The file stays open during the download, so
//! replacing or removing it has no effect. If it is modified in place, the stream fails and the response ends short of its
//! `Content-Length`.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use async_stream::try_stream;
use bytes::Bytes;
use futures::Stream;
use quorumfs_fs::readahead::{READAHEAD_CHUNKS_MAX, ReadaheadLimits};
use quorumfs_proto::Attributes;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;

use super::access::{Access, OpenFile, if_present};
use super::error::CallError;
use super::limiter::RequestPermit;
use super::{CACHE_BYTES, DOWNLOADS_MAX};

const CHUNK: u64 = CHUNK_BYTES_MAX as u64;

/// One version of an open file.
pub(crate) struct Content {
    access: Access,
    file: OpenFile,
    /// The content version; equal versions have equal bytes.
    version: u64,
    /// The permit of the download, held until the stream ends.
    permit: Arc<RequestPermit>,
}

impl Content {
    /// Prepares to read the version of `file` that has the attributes `seen`.
    pub(crate) fn new(
        access: &Access,
        file: OpenFile,
        seen: &Attributes,
        permit: Arc<RequestPermit>,
    ) -> Content {
        Content {
            access: access.clone(),
            file,
            version: seen.content_version,
            permit,
        }
    }

    /// Streams exactly `range`, or ends with an error.
    pub(crate) fn stream(self, range: Range<u64>) -> impl Stream<Item = anyhow::Result<Bytes>> {
        self.stream_ranges(vec![range])
    }

    /// Like [`Content::stream`], for several ranges.
    pub(crate) fn stream_ranges(self, ranges: Vec<Range<u64>>) -> impl Stream<Item = anyhow::Result<Bytes>> {
        try_stream! {
            for Range { mut start, end } in ranges {
                while start < end {
                    let to = end.min((start / CHUNK + 1) * CHUNK);
                    let read = match self.read(start, to, end).await {
                        Ok(bytes) => bytes.context("the file changed during the download"),
                        Err(error) => Err(anyhow!("cannot read the file: {error}")),
                    };
                    yield read.inspect_err(|error| tracing::warn!(handle = self.file.handle, %error, "a download was aborted"))?;
                    start = to;
                }
            }
        }
    }

    /// Reads the bytes `from..to`, at most the length of a chunk, and reads ahead up to `end`. Returns `None` if the version no
    /// longer exists.
    pub(crate) async fn read(&self, from: u64, to: u64, end: u64) -> Result<Option<Bytes>, CallError> {
        let (handle, version) = (self.file.handle, self.version);
        let length = (to - from) as u32;
        // Divide the cache among the downloads, so that their combined readahead fits.
        let share = CACHE_BYTES / CHUNK / self.permit.in_use().clamp(1, DOWNLOADS_MAX) as u64;
        let ahead = ReadaheadLimits {
            // The window reaches up to one chunk further.
            chunks: (share / 2).saturating_sub(1).clamp(1, READAHEAD_CHUNKS_MAX),
            end: Some(end),
        };
        let progress = self.access.filesystem.cluster().read_progress();
        let read = self.access.call_while(progress, |filesystem| async move {
            filesystem
                .read_version(handle, version, from, length, ahead)
                .await
        });
        Ok(if_present(read.await)?.filter(|bytes| bytes.len() == length as usize))
    }
}
