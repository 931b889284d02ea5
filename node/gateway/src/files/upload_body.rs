//! Splits an upload's body into chunks as it arrives, buffering less than two chunks.
//!
//! An upload that gets none of the node's [`chunk_buffers`](super::chunk_buffers) is stored in shorter
//! chunks. None crosses a multiple of the full size, so that later ones can be whole again.

use std::error::Error as _;
use std::sync::Arc;

use axum::body::{Body, BodyDataStream};
use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, stream};
use http_body_util::LengthLimitError;
use quorumfs_flow::BULK_BYTES_MIN;
use quorumfs_proto::chunk_buffer::ChunkBuffer;
use quorumfs_proto::limits::{CHUNK_BYTES_MAX, FILE_BYTES_MAX};
use tokio::time::Instant;

use super::budget::{MemoryBudget, Reservation};
use super::chunk_buffers::{ChunkBuffers, Pace};
use super::error::{ApiError, ErrorCode};
use crate::connections::{BodyTimeout, ClientProgress};

const CHUNK_BYTES: usize = CHUNK_BYTES_MAX as usize;
/// The size of a chunk without a buffer: the smallest that is still replicated along a chain.
const SHORT_CHUNK_BYTES: usize = BULK_BYTES_MIN;

/// The bytes of one future chunk, and the buffer that they occupy unless they are few.
pub(super) struct Piece {
    pub(super) bytes: Bytes,
    _buffer: Option<Reservation>,
}

/// The received and the remaining bytes of an upload.
pub(crate) struct UploadBody {
    stream: BodyDataStream,
    /// The value of `Content-Length`.
    announced_bytes: Option<u64>,
    received_bytes: u64,
    /// Received bytes that were not returned yet.
    buffered: Bytes,
    is_ended: bool,
    /// The pace at which the previous piece arrived.
    pace: Pace,
    progress: Arc<ClientProgress>,
}

impl UploadBody {
    pub(crate) fn new(body: Body, announced_bytes: Option<u64>, progress: Arc<ClientProgress>) -> UploadBody {
        UploadBody {
            stream: body.into_data_stream(),
            announced_bytes,
            received_bytes: 0,
            buffered: Bytes::new(),
            is_ended: false,
            pace: Pace::Slow,
            progress,
        }
    }

    /// Returns whether the body has at most `bytes_max` bytes; waits until this is known.
    pub(crate) async fn fits_in(&mut self, bytes_max: usize) -> Result<bool, ApiError> {
        let mut first = BytesMut::new();
        while first.len() <= bytes_max && self.has_more().await? {
            first.extend_from_slice(&std::mem::take(&mut self.buffered));
        }
        self.buffered = first.freeze();
        Ok(self.buffered.len() <= bytes_max)
    }

    /// Returns the next bytes as they have arrived, or `None` at the end.
    ///
    /// # Errors
    /// 400 if the body is truncated or does not match `Content-Length`, 408 if it stalls, 413 if it exceeds
    /// the maximum file size.
    pub(crate) async fn next_frame(&mut self) -> Result<Option<Bytes>, ApiError> {
        Ok(self.has_more().await?.then(|| std::mem::take(&mut self.buffered)))
    }

    /// Returns the next chunk, which is short if it is the last or `budget` has no buffer for it. An empty
    /// one marks the end.
    pub(super) async fn next_piece(&mut self, budget: &MemoryBudget) -> Result<Piece, ApiError> {
        let began = Instant::now();
        self.has_more().await?;
        let offset = self.received_bytes - self.buffered.len() as u64;
        let mut bytes_max = self.remaining_up_to(CHUNK_BYTES - (offset % CHUNK_BYTES as u64) as usize);
        let buffer = (bytes_max > SHORT_CHUNK_BYTES)
            .then(|| ChunkBuffers::UPLOADS.take(budget, self.pace))
            .flatten();
        if buffer.is_none() {
            bytes_max = SHORT_CHUNK_BYTES;
        }
        let bytes = self.next_bytes(bytes_max).await?;
        self.pace = Pace::of(bytes.len() as u64, began.elapsed());
        Ok(Piece {
            bytes,
            _buffer: buffer,
        })
    }

    async fn next_bytes(&mut self, bytes_max: usize) -> Result<Bytes, ApiError> {
        if bytes_max == CHUNK_BYTES {
            return self.next_full_size().await;
        }
        let mut bytes = BytesMut::new();
        while bytes.len() < bytes_max && self.has_more().await? {
            if bytes.is_empty() {
                bytes.reserve(self.remaining_up_to(bytes_max));
            }
            let length = self.buffered.len().min(bytes_max - bytes.len());
            bytes.extend_from_slice(&self.buffered.split_to(length));
        }
        Ok(bytes.freeze())
    }

    /// Returns a full-size chunk in a buffer that the disk can take directly, or the rest of the body.
    async fn next_full_size(&mut self) -> Result<Bytes, ApiError> {
        let mut buffer = ChunkBuffer::take();
        let mut filled = 0;
        while filled < CHUNK_BYTES {
            if !self.has_more().await? {
                return Ok(Bytes::copy_from_slice(&buffer[..filled]));
            }
            let part = self
                .buffered
                .split_to(self.buffered.len().min(CHUNK_BYTES - filled));
            buffer[filled..][..part.len()].copy_from_slice(&part);
            filled += part.len();
        }
        Ok(buffer.freeze())
    }

    /// Returns how many bytes may still be returned, but at most `bytes_max`.
    fn remaining_up_to(&self, bytes_max: usize) -> usize {
        let total = self
            .announced_bytes
            .or(self.is_ended.then_some(self.received_bytes));
        let remaining = total.map(|total| total - self.received_bytes + self.buffered.len() as u64);
        remaining.unwrap_or(u64::MAX).min(bytes_max as u64) as usize
    }

    /// Waits until more data arrives or the body ends, and returns whether there is more.
    pub(crate) async fn has_more(&mut self) -> Result<bool, ApiError> {
        while self.buffered.is_empty() && !self.is_ended {
            match self.progress.wait_for_client(self.stream.next()).await {
                Some(Some(Ok(bytes))) => self.receive(bytes)?,
                Some(Some(Err(error))) if !BodyTimeout::is_cause_of(&error) => {
                    // The decoder of an S3 body has its own reasons to reject it.
                    let causes = || std::iter::successors(error.source(), |&cause| cause.source());
                    if let Some(rejection) = causes().find_map(|cause| cause.downcast_ref::<ApiError>()) {
                        return Err(rejection.clone());
                    }
                    if causes().any(|cause| cause.is::<LengthLimitError>()) {
                        let message = "the body exceeds the length limit of this request";
                        return Err(ApiError::new(
                            StatusCode::PAYLOAD_TOO_LARGE,
                            ErrorCode::BodyRefused,
                            message,
                        ));
                    }
                    return Err(ErrorCode::IncompleteBody
                        .because(format!("the body ended early: {error}"))
                        .hint("nothing was stored"));
                }
                Some(None) => self.finish()?,
                Some(Some(Err(_))) | None => return Err(ApiError::body_timeout()),
            }
        }
        Ok(!self.buffered.is_empty())
    }

    /// Returns the part of the body that has not been returned yet.
    pub(crate) fn into_rest(self) -> impl Stream<Item = Result<Bytes, axum::Error>> {
        stream::iter([Ok(self.buffered)]).chain(self.stream)
    }

    fn receive(&mut self, bytes: Bytes) -> Result<(), ApiError> {
        self.received_bytes += bytes.len() as u64;
        if self.received_bytes > FILE_BYTES_MAX {
            return Err(quorumfs_proto::FsError::FileTooLarge.into());
        }
        if self
            .announced_bytes
            .is_some_and(|announced| self.received_bytes > announced)
        {
            return Err(self.mismatch());
        }
        self.buffered = bytes;
        Ok(())
    }

    fn finish(&mut self) -> Result<(), ApiError> {
        self.is_ended = true;
        match self.announced_bytes {
            Some(announced) if announced != self.received_bytes => Err(self.mismatch()),
            _ => Ok(()),
        }
    }

    fn mismatch(&self) -> ApiError {
        let message = format!(
            "Content-Length is {}, but the body has {} bytes",
            self.announced_bytes.unwrap_or_default(),
            self.received_bytes
        );
        ErrorCode::LengthMismatch
            .because(message)
            .hint("nothing was stored")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connections::ClientTimeouts;
    use std::time::Duration;

    fn progress() -> Arc<ClientProgress> {
        Arc::new(ClientProgress::new(ClientTimeouts::default(), None, None))
    }

    fn body(frames: Vec<Vec<u8>>) -> Body {
        Body::from_stream(stream::iter(frames.into_iter().map(Ok::<_, std::io::Error>)))
    }

    #[tokio::test]
    async fn frames_of_any_size_become_whole_chunks() {
        let bytes: Vec<u8> = (0..2_500_000u32).map(|i| (i / 7) as u8).collect();
        for frame_bytes in [1000, 65_536, 1_500_000, 2_500_000] {
            let frames = bytes.chunks(frame_bytes).map(<[u8]>::to_vec).collect();
            let mut body = UploadBody::new(body(frames), Some(bytes.len() as u64), progress());
            let mut got = Vec::new();
            let mut sizes = Vec::new();
            while body.has_more().await.unwrap() {
                let chunk = body.next_bytes(CHUNK_BYTES).await.unwrap();
                sizes.push(chunk.len());
                got.extend_from_slice(&chunk);
            }
            assert_eq!(sizes, [1 << 20, 1 << 20, 2_500_000 - (2 << 20)]);
            assert!(got == bytes, "frames of {frame_bytes}");
        }
    }

    #[tokio::test]
    async fn short_chunks_realign() {
        let budget = MemoryBudget::default();
        let mut taken = Some(budget.fill(0));
        let mut body = UploadBody::new(body(vec![vec![7; (2 << 20) + 1024]]), None, progress());
        for kib in [256, 768, 1024, 1, 0] {
            body.pace = Pace::Fast;
            assert_eq!(body.next_piece(&budget).await.unwrap().bytes.len(), kib << 10);
            drop(taken.take());
        }
    }

    #[tokio::test]
    async fn an_empty_body_is_no_chunk() {
        let mut body = UploadBody::new(body(vec![vec![], vec![]]), Some(0), progress());
        assert!(!body.has_more().await.unwrap());
        assert!(body.next_bytes(CHUNK_BYTES).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn a_body_of_another_length_than_announced_is_refused() {
        for (announced, sent) in [(10, 9), (10, 11), (0, 1), (1, 0)] {
            let mut body = UploadBody::new(body(vec![vec![1; sent]]), Some(announced), progress());
            let error = body.next_bytes(CHUNK_BYTES).await.unwrap_err();
            assert_eq!(
                (error.status.as_u16(), error.code.name()),
                (400, "length_mismatch")
            );
        }
    }

    #[tokio::test]
    async fn a_silent_client_times_out() {
        let short = Arc::new(ClientProgress::new(
            ClientTimeouts {
                close_after: Duration::from_millis(20),
                ..ClientTimeouts::default()
            },
            None,
            None,
        ));
        let silent = Body::from_stream(stream::pending::<Result<Bytes, std::io::Error>>());
        let mut body = UploadBody::new(silent, None, short);
        let error = body.next_bytes(CHUNK_BYTES).await.unwrap_err();
        assert_eq!(error.status, axum::http::StatusCode::REQUEST_TIMEOUT);
    }
}
