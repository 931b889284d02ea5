//! Reads many ranges of chunks with few requests.
//!
//! A batch tries the same sources as a single read. Each node is asked for the ranges that the nodes before it did not deliver.
//! With placement groups, a node may hold few of the ranges, so the batch is split among their holders, which are asked concurrently.
//!
//! Invariants: every block is verified (P3). A batch never fails. Any range that it does not deliver, for example because a node is
//! too old for batches, is read individually with [`ChunkReader::get`].

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use quorumfs_proto::FsError;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_wire::{GetChunkRequest, GetChunkResponse};

use super::{ChunkReader, NodeReader, good_reply, is_worth_locating, requested_range};
use crate::disk_cache::entry_for;
use crate::interface::ChunkPart;

/// Maximum number of concurrent single reads for one batch.
const SINGLE_READS_MAX: usize = 32;

/// A range, and its bytes once they have been read.
type Wanted = (ChunkPart, Option<Bytes>);

fn missing(batch: &mut [Wanted]) -> Vec<&mut Wanted> {
    batch.iter_mut().filter(|(_, bytes)| bytes.is_none()).collect()
}

impl ChunkReader {
    /// Returns the bytes of each of `parts`, or an error of [`ChunkReader::get`].
    pub(crate) async fn get_parts(&self, parts: &[ChunkPart]) -> Result<Vec<Bytes>, FsError> {
        let mut wanted: Vec<Wanted> = parts.iter().map(|part| (*part, None)).collect();
        let (mut from, mut bytes) = (0, 0);
        for (at, part) in parts.iter().enumerate() {
            bytes += part.length as usize;
            let is_last = parts.get(at + 1).is_none_or(|next| {
                at + 1 - from == GetChunkRequest::PARTS_MAX
                    || bytes + next.length as usize > CHUNK_BYTES_MAX as usize
            });
            if is_last {
                self.read_batch(&mut wanted[from..=at], bytes).await;
                (from, bytes) = (at + 1, 0);
            }
        }
        let rest = Vec::from_iter(
            missing(&mut wanted)
                .into_iter()
                .map(|wanted| self.read_single(wanted)),
        );
        stream::iter(rest)
            .buffer_unordered(SINGLE_READS_MAX)
            .try_collect::<()>()
            .await?;
        Ok(wanted.into_iter().filter_map(|(_, bytes)| bytes).collect())
    }

    async fn read_single(&self, (part, bytes): &mut Wanted) -> Result<(), FsError> {
        *bytes = Some(self.get(part.chunk, part.offset, part.length).await?);
        Ok(())
    }

    async fn read_batch(&self, batch: &mut [Wanted], bytes: usize) {
        let permit = self.window.admit(bytes).await;
        self.files.read_parts(batch).await;
        if let Some(disk) = &self.disk {
            for (part, bytes) in missing(batch) {
                *bytes = disk.read(part.chunk, part.offset, part.length).await;
            }
        }
        let Some(first) = missing(batch).first().map(|(part, _)| part.chunk) else {
            return permit.complete();
        };
        let bytes = missing(batch).iter().map(|(part, _)| part.length as usize).sum();
        let transfer = self.cluster.downloads.begin(bytes);
        if self.cluster.nodes(|nodes| nodes.uses_groups()) {
            self.read_from_holders(batch).await;
        } else {
            self.read_in_turn(&self.readers_in_order(first, 0), batch).await;
        }
        if missing(batch).is_empty() {
            transfer.complete();
            permit.complete();
        }
    }

    /// Requests each missing range of `batch` from its best holder.
    async fn read_from_holders(&self, batch: &mut [Wanted]) {
        let all = self.readers_by_health();
        let mut readers = all.clone();
        readers.sort_by_cached_key(|reader| (reader.has_failed(), reader.is_outpaced(&all)));
        let mut shares = Vec::from_iter(readers.iter().map(|_| Vec::new()));
        for wanted in missing(batch) {
            let holders = self.cluster.nodes(|nodes| nodes.holders_of(wanted.0.chunk));
            if let Some(best) = readers
                .iter()
                .position(|reader| holders.contains(&reader.address))
            {
                shares[best].push(wanted);
            }
        }
        let mut reads = Vec::new();
        for (reader, share) in readers.iter().zip(shares) {
            if !share.is_empty() {
                reads.push(self.read_share(reader, &all, share));
            }
        }
        join_all(reads).await;
    }

    async fn read_share(&self, reader: &NodeReader, others: &[Arc<NodeReader>], share: Vec<&mut Wanted>) {
        let mut batch: Vec<Wanted> = share.iter().map(|(part, _)| (*part, None)).collect();
        self.read_from(reader, others, &mut batch).await;
        for (wanted, read) in share.into_iter().zip(batch) {
            *wanted = read;
        }
    }

    async fn read_in_turn(&self, readers: &[Arc<NodeReader>], batch: &mut [Wanted]) {
        for (at, reader) in readers.iter().enumerate() {
            self.read_from(reader, &readers[at + 1..], batch).await;
        }
    }

    /// Reads the missing ranges of `batch` from one node, unless it has failed or one of `others` is much faster.
    async fn read_from(&self, reader: &NodeReader, others: &[Arc<NodeReader>], batch: &mut [Wanted]) {
        if reader.has_failed() {
            return;
        }
        let located = self
            .request_missing(reader, others, batch, reader.may_have_files())
            .await;
        if located > 0 && self.files.read_parts(batch).await == 0 {
            *reader.without_files.lock() = Some(Instant::now());
        }
        if located > 0 {
            // If a replica is corrupt, this also makes the node notice and repair it.
            self.request_missing(reader, others, batch, false).await;
        }
    }

    /// Requests the missing ranges of `batch` from one node. Returns the number of locations that it sent instead of data.
    async fn request_missing(
        &self,
        reader: &NodeReader,
        others: &[Arc<NodeReader>],
        batch: &mut [Wanted],
        accepts_places: bool,
    ) -> usize {
        let (mut rest, mut located, mut blocks) = (missing(batch), 0, Vec::new());
        while !rest.is_empty() {
            let request = self.request_for(&rest, accepts_places);
            let tickets = Vec::from_iter(request.parts.iter().map(|part| part.ticket));
            let responses = tokio::select! {
                biased;
                response = reader.ask(request) => response.map(|response| response.parts).unwrap_or_default(),
                () = reader.outpaced_by(others) => break,
            };
            if !(1..=rest.len()).contains(&responses.len()) {
                break;
            }
            for (((part, bytes), response), ticket) in
                rest.drain(..responses.len()).zip(responses).zip(tickets)
            {
                match good_reply(response) {
                    Ok(response @ GetChunkResponse { place: Some(_), .. }) => {
                        self.files.remember(part.chunk, response);
                        located += 1;
                    }
                    Ok(response) => {
                        if let Ok((data, range)) = requested_range(response, part.offset, part.length) {
                            *bytes = Some(data);
                            if self.disk.is_some() {
                                blocks.extend(range.and_then(|range| entry_for(*part, range, ticket)));
                            }
                        }
                    }
                    Err(_) => {}
                }
            }
        }
        if let Some(disk) = &self.disk
            && !blocks.is_empty()
        {
            disk.keep(blocks);
        }
        located
    }

    fn request_for(&self, wanted: &[&mut Wanted], accepts_places: bool) -> GetChunkRequest {
        let parts = Vec::from_iter(wanted.iter().map(|(part, _)| quorumfs_wire::ChunkPart {
            chunk: Some(part.chunk.into()),
            offset: part.offset,
            length: part.length,
            accepts_place: accepts_places && is_worth_locating(part.offset, part.length),
            ticket: self.cluster.ticket(*part),
        }));
        // An older node ignores `parts`. Requesting one valid byte as well keeps it from counting the request as failed.
        let first_byte = quorumfs_wire::ChunkPart {
            length: 1,
            ..parts[0]
        };
        GetChunkRequest {
            session: self.cluster.lease().session(),
            parts,
            ..first_byte.into()
        }
    }
}
