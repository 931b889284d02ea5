//! Reads ranges of chunks from the holder that is expected to respond fastest.
//!
//! A read tries the files of a node on this machine ([`ChunkFiles`]), then the [`DiskCache`], then the
//! network.
//!
//! Returns exactly the requested bytes, each block verified against its CRC-32C (P3). If a node fails, does
//! not respond, lacks the chunk or has a corrupt replica, the next node is tried; all replicas of a chunk are
//! equal.
//!
//! Invariants: one stream for each node, opened with the first request; the bytes in flight are bounded by a
//! window. An attempt ends if its stream breaks, or if nothing arrives from the node for
//! [`ATTEMPT_SILENCE_MS_MAX`].
//!
//! A node's own client prefers that node's replica.
//!
//! A sequential reader stays with one holder for a while ([`crate::runs`]). A reader abandons a holder that
//! is eight times slower than another.
//!
//! A batch tries the same sources as a single read. Each node is asked for the ranges that the nodes before
//! it did not deliver. With placement groups, a node may hold few of the ranges, so the batch is split among
//! their holders, which are asked concurrently. A batch never fails. Any range that it does not deliver is
//! read individually with [`ChunkReader::get`].

use std::collections::HashMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{Either, join_all, ready};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use quorumfs_flow::{LinkMeter, Window};
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{ChunkRange, FsError};
use quorumfs_wire::calls::{NodeCalls, NodeLimits};
use quorumfs_wire::{ChunkStatus, DiscoverRequest, GetChunkRequest, GetChunkResponse, Ticket, chunk_stream};
use tokio::time::timeout;
use tonic::{Request, Response};

use crate::chunk_file::ChunkFiles;
use crate::cluster::Cluster;
use crate::connector::{Backoff, Connector, Purpose, check_every};
use crate::disk_cache::{DiskCache, entry_for};
use crate::interface::ChunkPart;
use crate::runs::Runs;
use crate::sources::Health;

/// Maximum time without data from a node before the next node is tried. With one of three nodes stopped, one
/// read is delayed by this time.
const ATTEMPT_SILENCE_MS_MAX: u64 = 2_000;
/// Maximum time for a response while the node keeps responding to later requests.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(10);
/// Time for which replicas that are missing or corrupt are tolerated while other nodes cannot be reached:
/// enough for a restart, and for a repair from another replica.
const RETRY_MS_MAX: u64 = 5_000;
/// Delay before the client tries again to read a node's files directly, after that has failed.
const FILES_RETRY_MS: u64 = 10_000;
/// A read of up to this size from the start of a chunk is usually a small file that is read once, so it
/// requests the data rather than its location.
const SMALL_BYTES_MAX: u32 = 64 << 10;
/// Interval at which a read that takes long looks for a faster node.
const PACE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The smallest window: a chunk for each of three replicas, and one that waits.
const WINDOW_BYTES_MIN: usize = 4 << 20;
/// A read whose stream ended is sent to the next node immediately; [`crate::sources`] decides when the failed
/// node is used again.
const LIMITS: NodeLimits = NodeLimits {
    queue_max: Window::TRANSFERS_MAX,
    streams_max: 1,
    silence_max: Duration::from_millis(ATTEMPT_SILENCE_MS_MAX),
    pause: Duration::ZERO,
};

/// Reads chunks from the nodes.
pub(crate) struct ChunkReader {
    cluster: Arc<Cluster>,
    window: Window,
    readers: Mutex<HashMap<String, Arc<NodeReader>>>,
    runs: Mutex<Runs>,
    files: ChunkFiles,
    disk: Option<Arc<DiskCache>>,
}

/// Why an attempt failed.
#[derive(Debug)]
enum ReadError {
    /// The node has no replica and could not fetch one.
    NotFound,
    /// The node has no replica, and cannot reach all nodes that may have one.
    Unreachable(String),
    /// The replica or the response is corrupt.
    Corrupt(String),
    /// The request is invalid; other nodes would refuse it too.
    Invalid(String),
    /// The request lacks a valid ticket.
    Denied,
    /// The node did not respond, or could not serve the read.
    Failed(String),
}

/// The results of one attempt on each node.
#[derive(Debug, Default)]
struct Round {
    nodes: usize,
    not_found: usize,
    corrupt: usize,
    /// The explanation of a node that could not reach the holders.
    unreachable: Option<String>,
}

impl Round {
    /// Returns the error for the caller, or `None` if another round makes sense after `elapsed`.
    fn error(&self, elapsed: Duration) -> Option<FsError> {
        let timed_out = elapsed >= Duration::from_millis(RETRY_MS_MAX);
        // A chunk that f + 1 nodes hold cannot be missing on a majority. With placement groups, each of these
        // nodes has also found that no file references the chunk, or that no member has it.
        if self.not_found > self.nodes / 2 || (timed_out && self.not_found > 0 && self.corrupt == 0) {
            Some(FsError::Stale)
        } else if timed_out && (self.corrupt > 0 || self.unreachable.is_some()) {
            Some(FsError::Io)
        } else {
            None
        }
    }
}

impl ChunkReader {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        bytes_in_flight_max: usize,
        disk: Option<Arc<DiskCache>>,
    ) -> ChunkReader {
        ChunkReader {
            cluster,
            window: Window::new(WINDOW_BYTES_MIN, bytes_in_flight_max),
            readers: Mutex::new(HashMap::new()),
            runs: Mutex::default(),
            files: ChunkFiles::new(),
            disk,
        }
    }

    /// Ends the streams. A later read would open new ones, so the caller must prevent further reads.
    pub(crate) fn close(&self) {
        self.readers.lock().clear();
    }

    /// Returns the bytes of `part`; waits until a node can serve them.
    ///
    /// # Errors
    /// [`FsError::InvalidArgument`] if the range is out of bounds, [`FsError::Stale`] if the nodes do not
    /// have the chunk, [`FsError::Io`] if all replicas are corrupt or on nodes that are down.
    pub(crate) async fn get(&self, part: ChunkPart) -> Result<Bytes, FsError> {
        let ChunkPart { offset, length, .. } = part;
        if offset.checked_add(length).is_none_or(|end| end > CHUNK_BYTES_MAX) {
            return Err(FsError::InvalidArgument);
        }
        if length == 0 {
            return Ok(Bytes::new());
        }
        let room = self.window.admit(length as usize).await;
        let bytes = self.read(part).await?;
        room.complete();
        Ok(bytes)
    }

    async fn read(&self, part: ChunkPart) -> Result<Bytes, FsError> {
        let id = part.chunk;
        let session = self.cluster.lease().session();
        if let Some(bytes) = self.files.read(part).await {
            return Ok(bytes);
        }
        if let Some(disk) = &self.disk
            && let Some(bytes) = disk.read(part).await
        {
            return Ok(bytes);
        }
        let began = Instant::now();
        let transfer = self.cluster.downloads.begin(part.length as usize);
        let ticket = self.cluster.ticket(part);
        let mut backoff = Backoff::new();
        let mut has_left_slow_node = false;
        let mut unanswered_rounds = 0;
        loop {
            let mut round = Round::default();
            let readers = self.readers_in_order(&[part], unanswered_rounds);
            for (place, reader) in readers.iter().enumerate() {
                round.nodes += 1;
                let fetched = tokio::select! {
                    biased;
                    fetched = reader.fetch(session, part, ticket, &self.files) => fetched,
                    // A read abandons a slow node only once, because that node may have the only replica.
                    () = reader.outpaced_by(&readers[place + 1..]), if !has_left_slow_node => {
                        has_left_slow_node = true;
                        Err(ReadError::Failed(String::from("another node is much faster")))
                    }
                };
                match fetched {
                    Ok((bytes, blocks)) => {
                        transfer.complete();
                        if let (Some(disk), Some(blocks)) = (&self.disk, blocks) {
                            disk.keep(Vec::from_iter(entry_for(part, blocks, ticket)));
                        }
                        return Ok(bytes);
                    }
                    Err(ReadError::Denied) => {
                        if let Some(ticket) = ticket {
                            self.cluster.tickets.refused(part, ticket);
                            // It may be the node that has the outdated key, so the next attempt asks another.
                            reader.health.lock().failed(Instant::now());
                        }
                        return Err(FsError::Stale);
                    }
                    Err(ReadError::NotFound) => round.not_found += 1,
                    Err(ReadError::Unreachable(reason)) => round.unreachable = Some(reason),
                    Err(ReadError::Corrupt(reason)) => {
                        round.corrupt += 1;
                        tracing::warn!(chunk = %id, node = reader.address, reason, "a node returned a corrupt replica of a chunk; trying the next node");
                    }
                    Err(ReadError::Invalid(reason)) => {
                        tracing::error!(chunk = %id, offset = part.offset, length = part.length, reason, "a node refused a read as invalid");
                        return Err(FsError::InvalidArgument);
                    }
                    Err(ReadError::Failed(reason)) => {
                        round.nodes -= usize::from(!self.cluster.has_member_at(&reader.address));
                        tracing::debug!(chunk = %id, node = reader.address, reason, "a node cannot serve a read; trying the next node");
                    }
                }
            }
            if let Some(error) = round.error(began.elapsed()) {
                if let (FsError::Io, Some(reason)) = (&error, round.unreachable) {
                    tracing::warn!(chunk = %id, reason, "cannot read a chunk until one of its holders is back");
                }
                return Err(error);
            }
            unanswered_rounds +=
                usize::from(round.not_found + round.corrupt == 0 && round.unreachable.is_none());
            backoff.pause().await;
        }
    }

    /// Returns the nodes to try for `parts`, which is not empty, best first. With placement groups, these are
    /// the holders of the first part and a few other nodes, each of which searches the whole cluster; `extra`
    /// raises their number.
    fn readers_in_order(&self, parts: &[ChunkPart], extra: usize) -> Vec<Arc<NodeReader>> {
        let mut readers = self.readers_for_run(parts);
        let holders = self.cluster.nodes(|nodes| {
            let holders = nodes.holders_of(parts[0].chunk);
            if nodes.uses_groups() {
                readers.sort_by_cached_key(|reader| {
                    (
                        !holders.contains(&reader.address),
                        reader.has_failed(),
                        !nodes.stores_data(&reader.address),
                    )
                });
                // The other nodes are a majority, so that they can report a deleted chunk while its holders
                // are down.
                readers.truncate(2 * holders.len() + 1 + extra);
            }
            holders
        });
        let all = readers.clone();
        // Any other node would have to fetch the chunk from a holder first.
        readers.sort_by_cached_key(|reader| {
            (
                reader.has_failed(),
                reader.is_outpaced(&all),
                !holders.contains(&reader.address),
            )
        });
        readers
    }

    /// Returns all nodes in the order of the run that `parts` continue. A slow node is left only once another
    /// is known to be faster, so while one may be slow, the untried nodes come first.
    fn readers_for_run(&self, parts: &[ChunkPart]) -> Vec<Arc<NodeReader>> {
        let mut readers = self.readers_by_health();
        let mut runs = self.runs.lock();
        let order = runs.order(parts, || {
            readers.iter().map(|reader| reader.address.clone()).collect()
        });
        let needs_trial = readers.iter().any(|reader| reader.meter.may_be_slow());
        readers.sort_by_cached_key(|reader| {
            let before = order.iter().take_while(|address| **address != reader.address);
            (!(needs_trial && reader.meter.is_untried()), before.count())
        });
        readers
    }

    /// Returns all nodes by their expected latency, with the client's own node first and failed nodes last.
    fn readers_by_health(&self) -> Vec<Arc<NodeReader>> {
        let addresses = self.cluster.addresses();
        let now = Instant::now();
        let mut known = self.readers.lock();
        known.retain(|address, _| addresses.contains(address));
        let mut readers: Vec<Arc<NodeReader>> = addresses
            .into_iter()
            .map(|address| {
                known
                    .entry(address)
                    .or_insert_with_key(|address| NodeReader::new(address, &self.cluster))
                    .clone()
            })
            .collect();
        drop(known);
        let former_leaders = self.cluster.take_former_leaders();
        for reader in &readers {
            // A former leader may be down. A read that has already waited for the election should not also
            // wait for that node to time out.
            if former_leaders.contains(&reader.address) {
                reader.health.lock().failed(now);
            }
            reader.probe_if_due(now);
        }
        readers.sort_by_cached_key(|reader| {
            let (has_failed, latency) = reader.health.lock().rank(now);
            (has_failed, !reader.is_own, latency)
        });
        readers
    }
}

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
                from = at + 1;
                bytes = 0;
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
        *bytes = Some(self.get(*part).await?);
        Ok(())
    }

    async fn read_batch(&self, batch: &mut [Wanted], bytes: usize) {
        let permit = self.window.admit(bytes).await;
        self.files.read_parts(batch).await;
        if let Some(disk) = &self.disk {
            for (part, bytes) in missing(batch) {
                *bytes = disk.read(*part).await;
            }
        }
        let parts = Vec::from_iter(missing(batch).iter().map(|(part, _)| *part));
        if parts.is_empty() {
            return permit.complete();
        }
        let bytes = parts.iter().map(|part| part.length as usize).sum();
        let transfer = self.cluster.downloads.begin(bytes);
        if self.cluster.nodes(|nodes| nodes.uses_groups()) {
            self.read_from_holders(self.readers_for_run(&parts), batch).await;
        } else {
            let readers = self.readers_in_order(&parts, 0);
            for (at, reader) in readers.iter().enumerate() {
                self.read_from(reader, &readers[at + 1..], batch).await;
            }
        }
        if missing(batch).is_empty() {
            transfer.complete();
            permit.complete();
        }
    }

    /// Requests each missing range of `batch` from its first holder among `all`.
    async fn read_from_holders(&self, all: Vec<Arc<NodeReader>>, batch: &mut [Wanted]) {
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
        let reads = readers
            .iter()
            .zip(shares)
            .filter(|(_, share)| !share.is_empty())
            .map(|(reader, share)| self.read_share(reader, &all, share));
        join_all(reads).await;
    }

    async fn read_share(&self, reader: &NodeReader, others: &[Arc<NodeReader>], share: Vec<&mut Wanted>) {
        let mut batch: Vec<Wanted> = share.iter().map(|(part, _)| (*part, None)).collect();
        self.read_from(reader, others, &mut batch).await;
        for (wanted, read) in share.into_iter().zip(batch) {
            *wanted = read;
        }
    }

    /// Reads the missing ranges of `batch` from one node, unless it has failed or one of `others` is much
    /// faster.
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

    /// Requests the missing ranges of `batch` from one node. Returns the number of locations that it sent
    /// instead of data.
    async fn request_missing(
        &self,
        reader: &NodeReader,
        others: &[Arc<NodeReader>],
        batch: &mut [Wanted],
        accepts_places: bool,
    ) -> usize {
        let mut rest = missing(batch);
        let mut located = 0;
        let mut blocks = Vec::new();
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
        let parts = Vec::from_iter(
            wanted
                .iter()
                .map(|(part, _)| wire_part(*part, self.cluster.ticket(*part), accepts_places)),
        );
        GetChunkRequest {
            session: self.cluster.lease().session(),
            parts,
            ..GetChunkRequest::default()
        }
    }
}

/// Whether `answer` has the location of some data instead of that data.
fn has_places(answer: &GetChunkResponse) -> bool {
    answer.place.is_some() || answer.parts.iter().any(|part| part.place.is_some())
}

/// Returns the number of parts of a batch whose data is in `answer`.
fn delivered_parts(answer: &GetChunkResponse) -> usize {
    answer
        .parts
        .iter()
        .filter(|part| !part.payload.is_empty())
        .count()
}

/// The calls to one node, and its health.
struct NodeReader {
    address: String,
    /// Whether the client runs in this node.
    is_own: bool,
    connector: Connector,
    calls: NodeCalls<GetChunkRequest, GetChunkResponse>,
    health: Mutex<Health>,
    meter: LinkMeter,
    /// The number of requests so far, and the number of the latest one that got a response.
    asked: AtomicU64,
    answered: AtomicU64,
    /// When reading this node's files directly last failed.
    without_files: Mutex<Option<Instant>>,
}

impl NodeReader {
    fn new(address: &str, cluster: &Cluster) -> Arc<NodeReader> {
        let connector = cluster.connector();
        let at = address.to_string();
        let connect = connector.clone();
        let arrivals = cluster.read_progress.part();
        // A read soon gives up on a slow node. The next one continues its handshake, which might otherwise
        // never end.
        let unfinished = Arc::new(Mutex::new(None::<(_, Instant)>));
        let own = cluster.own_node_at(address);
        let is_own = own.is_some();
        let calls = NodeCalls::new(LIMITS, arrivals.clone(), move |requests| {
            if let Some(own) = &own {
                let arrivals = arrivals.clone();
                let responses = own.get_chunks(requests).inspect(move |_| arrivals.advance());
                return Either::Left(ready(Ok(Response::new(responses.boxed()))));
            }
            let now = Instant::now();
            let unfinished = unfinished.clone();
            let earlier = unfinished.lock().take().filter(|(_, expiry)| now < *expiry);
            let connection = match earlier {
                Some(earlier) => Ok(earlier),
                None => connect
                    .watched_client(&at, Purpose::Bulk, arrivals.clone())
                    .map(|client| (client, now + ATTEMPT_TIME_MAX)),
            };
            let request = connect.with_token(Request::new(requests));
            Either::Right(async move {
                let (mut client, expiry) = connection?;
                *unfinished.lock() = Some((client.clone(), expiry));
                let opened = client.get_chunks(request).await;
                *unfinished.lock() = None;
                opened.map(chunk_stream::responses)
            })
        });
        Arc::new(NodeReader {
            address: address.to_string(),
            is_own,
            connector: connector.clone(),
            calls,
            health: Mutex::default(),
            meter: LinkMeter::default(),
            asked: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            without_files: Mutex::default(),
        })
    }

    /// Makes one attempt to read from this node. If the data came over the network, also returns its blocks
    /// for the disk cache.
    async fn fetch(
        &self,
        session: u64,
        part: ChunkPart,
        ticket: Option<Ticket>,
        files: &ChunkFiles,
    ) -> Result<(Bytes, Option<ChunkRange>), ReadError> {
        let mut request = GetChunkRequest {
            session,
            ..wire_part(part, ticket, self.may_have_files()).into()
        };
        let answer = self.ask(request.clone()).await?;
        if answer.place.is_none() {
            return requested_range(answer, part.offset, part.length);
        }
        match files.read_new(answer, part).await {
            Ok(bytes) => return Ok((bytes, None)),
            Err(error) => {
                tracing::debug!(chunk = %part.chunk, node = self.address, %error, "cannot read a chunk from the node's files; fetching it over the network");
                *self.without_files.lock() = Some(Instant::now());
            }
        }
        request.accepts_place = false;
        requested_range(self.ask(request).await?, part.offset, part.length)
    }

    fn has_failed(&self) -> bool {
        self.health.lock().has_failed()
    }

    fn may_have_files(&self) -> bool {
        let since = *self.without_files.lock();
        !self.is_own && since.is_none_or(|since| since.elapsed() >= Duration::from_millis(FILES_RETRY_MS))
    }

    /// Sends `request`, updates the node's health, and converts an error status.
    async fn ask(&self, request: GetChunkRequest) -> Result<GetChunkResponse, ReadError> {
        let sent_at = Instant::now();
        let parts = request.parts.len();
        self.health.lock().in_flight += 1;
        let in_flight = DropGuard::new(&self.health, |health| health.lock().in_flight -= 1);
        let transfer = self.meter.begin(request.bytes() as usize);
        let number = self.asked.fetch_add(1, Ordering::Relaxed) + 1;
        let result = tokio::select! {
            biased;
            answer = self.calls.call(request, ()) => {
                self.answered.fetch_max(number, Ordering::Relaxed);
                answer.map_err(|error| ReadError::Failed(error.to_string())).and_then(good_reply)
            }
            () = self.overtaken(number) => Err(ReadError::Failed(String::from("the node responds only to later requests"))),
        };
        drop(in_flight);
        match &result {
            Ok(answer) if has_places(answer) => transfer.bypass(),
            Ok(answer) if delivered_parts(answer) == parts => transfer.complete(),
            Err(ReadError::Failed(_)) => drop(transfer),
            _ => transfer.withdraw(),
        }
        let now = Instant::now();
        match &result {
            Ok(_) => self.health.lock().answered(now.duration_since(sent_at), now),
            Err(ReadError::Failed(_)) => self.health.lock().failed(now),
            // The node has responded, but its speed is unknown.
            Err(_) => {}
        }
        result
    }

    fn is_outpaced(&self, others: &[Arc<NodeReader>]) -> bool {
        self.meter.is_outpaced(others.iter().map(|other| &other.meter))
    }

    /// Returns when this node is slow and one of `others` is known to be much faster.
    async fn outpaced_by(&self, others: &[Arc<NodeReader>]) {
        check_every(PACE_CHECK_INTERVAL, || self.is_outpaced(others)).await;
    }

    /// Returns when the request `number` seems stuck on the node, and not merely queued behind earlier
    /// responses on a slow link.
    async fn overtaken(&self, number: u64) {
        let interval = ATTEMPT_TIME_MAX / 10;
        let is_passed = |number| self.answered.load(Ordering::Relaxed) > number;
        check_every(interval, || is_passed(number)).await;
        // The node serves concurrent requests in any order, and a response may take longer than the limit on
        // a slow link. So also wait for the response to a request sent after this point, which cannot be
        // queued ahead of this one.
        let latest = self.asked.load(Ordering::Relaxed);
        let since = Instant::now();
        check_every(interval, || {
            is_passed(latest) && since.elapsed() >= ATTEMPT_TIME_MAX
        })
        .await;
    }

    /// Probes a failed node in the background if a probe is due, so that no read has to try it.
    fn probe_if_due(self: &Arc<Self>, now: Instant) {
        if !self.health.lock().start_probe_if_due(now) {
            return;
        }
        let reader = self.clone();
        quorumfs_runtime::spawn(async move {
            let client = reader.connector.client(&reader.address, Purpose::Control);
            let request = reader.connector.with_token(Request::new(DiscoverRequest {}));
            let answer = timeout(ATTEMPT_TIME_MAX, async { client?.discover(request).await }).await;
            reader
                .health
                .lock()
                .probed(matches!(answer, Ok(Ok(_))), Instant::now());
        });
    }
}

/// Returns the request for `part`. It accepts a location only if `accepts_place` is set and the chunk is
/// worth locating.
fn wire_part(part: ChunkPart, ticket: Option<Ticket>, accepts_place: bool) -> quorumfs_wire::ChunkPart {
    quorumfs_wire::ChunkPart {
        chunk: Some(part.chunk.into()),
        offset: part.offset,
        length: part.length,
        accepts_place: accepts_place && (part.offset > 0 || part.length > SMALL_BYTES_MAX),
        ticket,
    }
}

/// Converts the status of a response.
fn good_reply(answer: GetChunkResponse) -> Result<GetChunkResponse, ReadError> {
    match answer.status() {
        ChunkStatus::Ok => Ok(answer),
        ChunkStatus::NotFound => Err(ReadError::NotFound),
        ChunkStatus::Corrupt if answer.holders_unreachable => Err(ReadError::Unreachable(answer.detail)),
        ChunkStatus::Corrupt => Err(ReadError::Corrupt(answer.detail)),
        ChunkStatus::Denied => Err(ReadError::Denied),
        ChunkStatus::Invalid => Err(ReadError::Invalid(answer.detail)),
        status => {
            let reason = format!("{}: {}", status.as_str_name(), answer.detail);
            Err(ReadError::Failed(reason))
        }
    }
}

/// Returns the requested bytes of a response, which is widened to whole blocks; verifies them.
fn requested_range(
    answer: GetChunkResponse,
    offset: u32,
    length: u32,
) -> Result<(Bytes, Option<ChunkRange>), ReadError> {
    let range =
        ChunkRange::try_from(answer).map_err(|malformed| ReadError::Corrupt(malformed.to_string()))?;
    match range.exactly(offset, length) {
        Some(bytes) => Ok((bytes, Some(range))),
        None => Err(ReadError::Corrupt(format!(
            "the response has {} bytes from offset {}, not {length} from {offset}",
            range.payload().len(),
            range.offset()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorumfs_proto::chunk::block_crcs;

    fn answer(offset: u32, payload: Vec<u8>) -> GetChunkResponse {
        GetChunkResponse {
            call_id: 1,
            status: ChunkStatus::Ok.into(),
            detail: String::new(),
            offset,
            block_crcs: block_crcs(&payload),
            payload: payload.into(),
            ..GetChunkResponse::default()
        }
    }

    #[test]
    fn exactly_the_range_comes_out_of_whole_blocks() {
        let payload: Vec<u8> = (0..10_000u32).map(|i| i as u8).collect();
        let bytes = requested_range(answer(4096, payload.clone()), 5000, 3000).unwrap();
        assert_eq!(bytes.0, payload[904..3904]);
        let all = requested_range(answer(0, payload.clone()), 0, 10_000).unwrap();
        assert_eq!(all.0, payload);
    }

    #[test]
    fn a_damaged_or_short_answer_is_no_answer() {
        let corrupt = |mut answer: GetChunkResponse, change: fn(&mut GetChunkResponse)| {
            change(&mut answer);
            matches!(requested_range(answer, 4096, 100), Err(ReadError::Corrupt(_)))
        };
        let good = answer(4096, vec![1; 4096]);
        assert!(requested_range(good.clone(), 4096, 100).is_ok());
        assert!(corrupt(good.clone(), |a| a.block_crcs[0] ^= 1));
        assert!(corrupt(good.clone(), |a| a.block_crcs.clear()));
        assert!(corrupt(good.clone(), |a| a.payload = Bytes::from(vec![2; 4096])));
        assert!(corrupt(good.clone(), |a| a.offset = 8192));
        assert!(corrupt(good, |a| a.offset = 4095));
        assert!(corrupt(answer(4096, vec![1; 99]), |_| {}));
    }

    #[test]
    fn round_error_depends_on_quorum() {
        let round = |nodes, not_found, corrupt| Round {
            nodes,
            not_found,
            corrupt,
            unreachable: None,
        };
        let soon = Duration::ZERO;
        let late = Duration::from_millis(RETRY_MS_MAX);
        assert_eq!(round(3, 3, 0).error(soon), Some(FsError::Stale));
        assert_eq!(round(3, 2, 0).error(soon), Some(FsError::Stale));
        assert_eq!(round(3, 1, 0).error(soon), None);
        assert_eq!(round(3, 1, 0).error(late), Some(FsError::Stale));
        assert_eq!(round(3, 1, 1).error(late), Some(FsError::Io));
        assert_eq!(round(3, 0, 3).error(soon), None);
        assert_eq!(round(3, 0, 3).error(late), Some(FsError::Io));
        assert_eq!(
            round(3, 0, 0).error(late),
            None,
            "no node can be reached: the read waits (P6)"
        );
    }
}
