//! Stores chunks on f + 1 members (P2): through the leader, or through a relay whose result the leader
//! verifies.
//!
//! Invariants: the bytes in flight are bounded by a window. A put is idempotent, because the chunk id
//! identifies the data. A put succeeds only on a response from the leader. If a relay fails in any way,
//! the chunk is put through the leader instead.

use std::sync::Arc;
use std::time::Duration;

use quorumfs_flow::{BULK_BYTES_MIN, Window};
use quorumfs_proto::FsError;
use quorumfs_wire::calls::ReplyStream;
use quorumfs_wire::{ChunkStatus, PutChunkRequest, PutChunkResponse};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use crate::checksums::Checksums;
use crate::chunk::FreshChunk;
use crate::cluster::Cluster;
use crate::connector::Purpose;
use crate::leader_link::{LeaderLink, LinkOutcome, Protocol};
use crate::relays::Relays;

/// Maximum number of retries of a chunk that arrives corrupt. After that, the data in this process is assumed
/// to be corrupt.
const CORRUPT_MAX: u32 = 4;
/// The smallest window: enough to keep this link busy while earlier chunks travel the next two hops of their
/// replication chains, even if several chains meet on one link.
const WINDOW_BYTES_MIN: usize = 11 << 20;
/// Interval at which the leader is told of a put that is still on its way to a relay. The leader evicts a
/// client that makes no progress, and would otherwise not see this.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The protocol of chunk puts. Small chunks and reports about relays have a connection on which they do
/// not wait behind bulk data.
#[derive(Clone)]
pub(crate) struct Puts<const IS_BULK: bool>;

impl<const IS_BULK: bool> Protocol for Puts<IS_BULK> {
    const NAME: &'static str = if IS_BULK { "put" } else { "small put" };
    const OUTSTANDING_MAX: usize = Window::TRANSFERS_MAX;
    const RESEND_AFTER_MS: u64 = 5_000;
    type Request = PutChunkRequest;
    type Response = PutChunkResponse;

    async fn open(
        address: &str,
        requests: ReceiverStream<PutChunkRequest>,
        cluster: &Cluster,
    ) -> Result<Response<ReplyStream<PutChunkResponse>>, Status> {
        let purpose = if IS_BULK { Purpose::Bulk } else { Purpose::Control };
        cluster.open_puts(address, purpose, requests).await
    }

    fn progressed(cluster: &Cluster) {
        cluster.put_progress.advance();
    }

    fn outcome(response: &PutChunkResponse) -> LinkOutcome {
        match response.status() {
            ChunkStatus::NotLeader => LinkOutcome::NotLeader {
                hint: Some(response.leader.clone()).filter(|leader| !leader.is_empty()),
            },
            ChunkStatus::Unavailable => LinkOutcome::Unavailable {
                reason: response.detail.clone(),
            },
            _ => LinkOutcome::Decided,
        }
    }
}

/// Stores chunks.
pub(crate) struct ChunkWriter {
    pub(crate) bulk: LeaderLink<Puts<true>>,
    pub(crate) small: LeaderLink<Puts<false>>,
    pub(crate) checksums: Checksums,
    relays: Relays,
    window: Window,
}

impl ChunkWriter {
    pub(crate) fn new(cluster: Arc<Cluster>, bytes_in_flight_max: usize) -> ChunkWriter {
        ChunkWriter {
            bulk: LeaderLink::new(cluster.clone()),
            small: LeaderLink::new(cluster.clone()),
            checksums: Checksums::default(),
            relays: Relays::new(cluster),
            window: Window::new(WINDOW_BYTES_MIN, bytes_in_flight_max),
        }
    }

    /// Ends the streams to relays.
    pub(crate) fn close(&self) {
        self.relays.close();
    }

    /// Returns when f + 1 members hold `chunk`, however long that takes.
    ///
    /// # Errors
    /// [`FsError::NoSpace`], [`FsError::InvalidArgument`] if the leader refuses the chunk, or [`FsError::Io`]
    /// if the client is being closed or the chunk is corrupt. With a mount token, [`FsError::ChunkDead`] if
    /// the chunk's session has ended.
    pub(crate) async fn put(&self, chunk: &FreshChunk) -> Result<(), FsError> {
        let room = self.window.admit(chunk.payload().len()).await;
        let cluster = self.bulk.cluster();
        // A node hashes the chunks of a mount token anyway. The CRCs protect them on their way.
        if !cluster.connector().has_token() {
            self.checksums.compute(chunk).await;
        }
        let transfer = cluster.uploads.begin(chunk.payload().len());
        if !Box::pin(self.put_through_relay(chunk)).await
            && let Err(error) = self.put_through_leader(chunk).await
        {
            transfer.refuse();
            return Err(error);
        }
        transfer.complete();
        room.complete();
        Ok(())
    }

    /// Returns whether a relay has replicated `chunk`, and the leader has confirmed that.
    async fn put_through_relay(&self, chunk: &FreshChunk) -> bool {
        let Some(relay) = self.relays.choose(chunk) else {
            return false;
        };
        let mut putting = std::pin::pin!(self.relays.put(&relay, chunk));
        let holders = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut putting).await {
                Ok(holders) => break holders,
                Err(_) => tokio::select! {
                    holders = &mut putting => break holders,
                    _ = self.small.call(chunk.report(Vec::new())) => {}
                },
            }
        };
        let Some(holders) = holders else { return false };
        let answer = self.small.call(chunk.report(holders)).await;
        answer.is_some_and(|(answer, ..)| answer.status() == ChunkStatus::Ok)
    }

    async fn put_through_leader(&self, chunk: &FreshChunk) -> Result<(), FsError> {
        let mut corrupt = 0;
        loop {
            let answer = if chunk.payload().len() >= BULK_BYTES_MIN {
                self.bulk.call(chunk.request()).await
            } else {
                self.small.call(chunk.request()).await
            };
            let (response, ..) = answer.ok_or(FsError::Io)?;
            match response.status() {
                ChunkStatus::Ok => {
                    chunk.learn_digest(&response);
                    return Ok(());
                }
                ChunkStatus::NoSpace => return Err(FsError::NoSpace),
                ChunkStatus::Denied => return Err(FsError::ChunkDead),
                ChunkStatus::Corrupt if corrupt < CORRUPT_MAX => corrupt += 1,
                status => {
                    tracing::warn!(
                        chunk = %chunk.id(),
                        status = status.as_str_name(),
                        detail = response.detail,
                        "the leader refused a chunk"
                    );
                    return Err(match status {
                        ChunkStatus::Invalid => FsError::InvalidArgument,
                        _ => FsError::Io,
                    });
                }
            }
        }
    }
}
