//! Requests listings, small files and write leases ahead of an application that works through a tree.
//!
//! Calls report what they use, and whether it was there. From that, a [`walk`] for each [`Kind`] of need
//! learns where the application is and how densely it uses the entries there. One task sends the unused ones
//! in [`round`]s: a query with all prefetch requests, and then their reads.
//!
//! Invariants:
//! - Prefetches only fill the caches, under the same rules as other replies. They affect nothing but speed,
//!   and report no error.
//! - Only one round is in flight, and it occupies the link for a few round trips, so other requests never
//!   queue long behind it.
//! - A call waits only for rounds that bring what it needs, or are about to, and only for as long as a round
//!   should take.

mod round;
mod walk;

use std::collections::HashSet;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use futures::future::join_all;
use parking_lot::Mutex;
use quick_cache::UnitWeighter;
use quorumfs_client::Covered;
use quorumfs_proto::limits::{FILE_BYTES_MAX, LEASE_MS};
use quorumfs_proto::query::{PrefetchReply, PrefetchRequest};
use quorumfs_proto::{Extent, FsError, InodeNumber, Name, Operation, Query, Reply};
use tokio::sync::Notify;

use self::round::{PAGE_BYTES, Round, Selection, head_of};
pub(crate) use self::walk::Kind;
use self::walk::{Places, RECORDS_MAX, Walk};
use crate::caches::chunk_cache::SMALL_FILE_BYTES_MAX;
use crate::caches::chunk_span::parts_of;
use crate::caches::file_extents::EXTENTS_OF_FILE_MAX;
use crate::handles::OpenFile;
use crate::mount::Mount;
use crate::readahead::HEAD_BYTES;
use crate::{Durability, Put, Synchronous, caches};

/// Maximum window for file data, and for everything else: 256 write leases, or listings with 14,000 entries.
const DATA_WINDOW_MAX: u64 = 8 << 20;
const WINDOW_MAX: u64 = 2 << 20;
/// The limits of the size of a round, and its size before the link has been measured.
const ROUND_BYTES_MIN: u64 = 16 << 10;
const ROUND_BYTES_MAX: u64 = 4 << 20;
const ROUND_BYTES_AT_FIRST: u64 = 128 << 10;
/// A round should take this many round trips, two of which it spends waiting, plus a time for the nodes'
/// work.
const ROUND_TRIPS_PER_ROUND: u32 = 4;
const WORK_TIME: Duration = Duration::from_millis(15);
/// On a slow link, rounds shrink by this factor for a while after an application has sent a query, so that
/// its next one does not queue.
const YIELD_DIVISOR: u64 = 4;
const YIELD_TIME: Duration = Duration::from_millis(250);
/// A call stops waiting for a round that takes this many times as long.
const PATIENCE: u32 = 4;
/// The reads of a round are split into requests of about this size, whose files become available one after
/// another.
const READ_BYTES: u64 = 256 << 10;
/// A walk ends after this pause, and a round is abandoned after this time.
const PAUSE: Duration = Duration::from_millis(LEASE_MS as u64);
/// The largest directory in which lookups fetch pages, and the maximum number of pending pages.
const PAGED_ENTRIES_MAX: u64 = 32 << 10;
const PAGES_MAX: usize = 32;
/// The number of inodes whose directory is remembered. The kernel repeats a lookup after a fraction of a
/// second.
const PLACES_MAX: usize = 16 << 10;

/// Fetches what applications will probably need next.
#[derive(quorumfs_macros::ThreadSafe)]
pub(crate) struct Prefetcher {
    mount: Arc<Mount>,
    /// Locked before the leased metadata, and never held across an await.
    state: Mutex<State>,
    /// Notified when something leaves [`State::in_flight`].
    arrived: Notify,
    /// How far the latest large file was read from its start.
    reach: AtomicU64,
}

struct State {
    places: Places,
    /// The walk of each kind, with the time of its latest hit or miss.
    walks: [(Walk, Instant); Kind::ALL.len()],
    /// The pages that lookups have called for: a directory and a cookie.
    pages: Vec<(InodeNumber, u64)>,
    /// The directories whose write leases were prefetched, and that have not been changed since.
    unused_leases: HashSet<InodeNumber, RandomState>,
    is_running: bool,
    in_flight: HashSet<(Kind, InodeNumber), RandomState>,
    round_began: Instant,
    round_bytes: u64,
    queried_at: Instant,
    prefetched: u64,
    hits: u64,
}

impl State {
    /// Returns the walk of this kind, which starts again after a pause.
    fn walk(&mut self, kind: Kind) -> &mut Walk {
        let (walk, used_at) = &mut self.walks[kind as usize];
        if used_at.elapsed() > PAUSE {
            *walk = Walk::default();
            *used_at = Instant::now();
        }
        walk
    }

    fn is_about_to_prefetch(&self, file: InodeNumber) -> bool {
        let (walk, _) = &self.walks[Kind::Data as usize];
        walk.is_about_to_prefetch(file, &self.places)
    }

    fn note_place(&mut self, inode: InodeNumber, directory: InodeNumber, name: &Name) {
        if self
            .places
            .peek(&inode)
            .is_none_or(|place| (place.0, &place.1) != (directory, name))
        {
            self.places.insert(inode, (directory, name.clone()));
        }
    }
}

impl Prefetcher {
    pub(crate) fn new(mount: Arc<Mount>) -> Self {
        let state = State {
            places: caches::by_inode(PLACES_MAX, UnitWeighter),
            walks: Kind::ALL.map(|_| (Walk::default(), Instant::now())),
            pages: Vec::new(),
            unused_leases: HashSet::default(),
            is_running: false,
            in_flight: HashSet::default(),
            round_began: Instant::now(),
            round_bytes: ROUND_BYTES_AT_FIRST,
            queried_at: Instant::now(),
            prefetched: 0,
            hits: 0,
        };
        Prefetcher {
            mount,
            state: Mutex::new(state),
            arrived: Notify::new(),
            reach: AtomicU64::new(0),
        }
    }

    /// Returns the numbers of prefetched items and of their hits.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.prefetched, state.hits)
    }

    /// Returns `inodes` without the directories whose prefetched write leases are unused.
    pub(crate) fn without_unused_leases(&self, inodes: &[InodeNumber]) -> Vec<InodeNumber> {
        let unused = &self.state.lock().unused_leases;
        Vec::from_iter(inodes.iter().filter(|inode| !unused.contains(*inode)).copied())
    }

    fn is_enabled(&self) -> bool {
        self.mount.leases.takes_leases && self.mount.cluster.serves_prefetches()
    }

    /// Records that an application's query goes to the cluster.
    pub(crate) fn note_query(&self, query: &Query) {
        let mut state = self.state.lock();
        // Smaller rounds would only cause more misses like this one.
        if !matches!(query, Query::Extents { inode, .. } if state.is_about_to_prefetch(*inode)) {
            state.queried_at = Instant::now();
        }
    }

    /// Records the reply to an application's lookup, listing or open. Other queries are ignored.
    pub(crate) fn note_reply(
        self: &Arc<Self>,
        query: Query,
        reply: &Result<Reply, FsError>,
        was_cached: bool,
    ) {
        // An application may never read the file, or find its data cached.
        if let Query::Extents {
            inode,
            from: 0,
            extents_max: EXTENTS_OF_FILE_MAX,
            ..
        } = query
            && self.is_enabled()
        {
            return self.note_use(&mut self.state.lock(), Kind::Data, inode, was_cached);
        }
        let (Query::Lookup {
            parent: directory, ..
        }
        | Query::ReadDirectory { inode: directory, .. }) = query
        else {
            return;
        };
        if !self.is_enabled() {
            return;
        }
        let state = &mut *self.state.lock();
        if let Query::Lookup { name, .. } = &query {
            if let Ok(Reply::Attributes(found)) = reply {
                state.note_place(found.inode, directory, name);
            }
            if !was_cached && state.pages.len() < PAGES_MAX {
                let view = &mut self.mount.leases.lock().view;
                let is_huge = view
                    .peek_attributes(directory)
                    .is_some_and(|directory| directory.size > PAGED_ENTRIES_MAX);
                if let Some(after) = view.note_miss(directory)
                    && !is_huge
                {
                    state.pages.push((directory, after));
                }
            }
        } else if let Ok(Reply::Entries(page)) = reply {
            // The kernel opens these without a lookup.
            for entry in page.entries.iter().filter(|entry| entry.attributes.is_some()) {
                state.note_place(entry.inode, directory, &entry.name);
            }
        }
        self.note_use(state, Kind::Listings, directory, was_cached);
    }

    /// Records a read at the start of a file, whose first byte is in `first`.
    pub(crate) fn note_read(self: &Arc<Self>, inode: InodeNumber, first: &[Extent]) {
        if self.is_enabled() {
            let is_cached = self.mount.chunks.has_head(inode, first);
            let state = &mut *self.state.lock();
            let size = self
                .mount
                .leases
                .lock()
                .view
                .peek_attributes(inode)
                .map(|file| file.size);
            state.walk(Kind::Data).note_size(size.unwrap_or(0));
            self.note_use(state, Kind::Data, inode, is_cached);
        }
    }

    /// Waits for the round that brings the file `inode`. Readers of an open directory also wait for the
    /// rounds before that one, because they would otherwise fetch one by one what is about to arrive
    /// together.
    pub(crate) async fn before_open(&self, inode: InodeNumber) {
        let is_coming = |state: &State| state.is_running && state.is_about_to_prefetch(inode);
        let (extents, _) = Query::extents(inode, 0, FILE_BYTES_MAX, EXTENTS_OF_FILE_MAX).into_parts();
        if is_coming(&self.state.lock()) && self.mount.leases.cached_reply(&extents).is_none() {
            self.wait_while(is_coming).await;
        }
        self.wait_for(Kind::Data, inode).await;
    }

    /// Lets the reader of a large file start small, unless the previous such file was read beyond its head.
    pub(crate) fn note_open(&self, file: &OpenFile<Put>) {
        if self.mount.leases.takes_leases
            && self.reach.load(Relaxed) <= HEAD_BYTES
            && file.open_inode.size() > SMALL_FILE_BYTES_MAX
        {
            file.readahead.lock().start_small();
        }
    }

    pub(crate) fn note_close(&self, file: &OpenFile<Put>) {
        let Some(reach) = file.readahead.lock().reach() else {
            return;
        };
        let size = file.open_inode.size();
        if size > SMALL_FILE_BYTES_MAX {
            self.reach
                .store(if reach < size { reach } else { FILE_BYTES_MAX }, Relaxed);
        }
    }

    /// Calls [`Self::before_change`] for the directories that `operation` changes or removes.
    pub(crate) async fn before_name_change(self: &Arc<Self>, operation: &Operation) {
        for (parent, name, _) in operation.signature().names() {
            let Some(parent) = parent.number() else {
                continue;
            };
            self.before_change(Kind::DirectoryLeases, parent).await;
            let is_rmdir = matches!(operation, Operation::RemoveDirectory { .. });
            if let Some(removed) = is_rmdir
                .then(|| self.mount.leases.lock().view.inode_of(parent, name))
                .flatten()
            {
                self.before_change(Kind::DirectoryLeases, removed).await;
            }
        }
    }

    /// Records that an application is about to change `inode`, and waits for its write lease if that is on
    /// its way.
    pub(crate) async fn before_change(self: &Arc<Self>, kind: Kind, inode: InodeNumber) {
        let Mount {
            options,
            cluster,
            leases,
            ..
        } = &*self.mount;
        if self.is_enabled()
            && options.durability == Durability::Fsync
            && options.synchronous == Synchronous::Nothing
            && !inode.is_past()
        {
            self.wait_for(kind, inode).await;
            let is_own = cluster.write_lease(inode).is_some() || leases.lock().queue.is_private(inode);
            let state = &mut *self.state.lock();
            state.unused_leases.remove(&inode);
            self.note_use(state, kind, inode, is_own);
        }
    }

    /// Waits if the current round brings this for `inode`, and returns whether it does.
    pub(crate) async fn wait_for(&self, kind: Kind, inode: InodeNumber) -> bool {
        self.wait_while(|state| state.in_flight.contains(&(kind, inode)))
            .await
    }

    /// Waits while `is_pending`, but only as long as the current round should take. Returns whether it was
    /// pending at first.
    async fn wait_while(&self, is_pending: impl Fn(&State) -> bool + Send + Sync) -> bool {
        let began = || {
            let state = self.state.lock();
            is_pending(&state).then_some(state.round_began)
        };
        let Some(since) = began() else {
            return false;
        };
        let arrival = async {
            // Subscribes before it checks, so that no notification is missed.
            while let (arrived, Some(_)) = (self.arrived.notified(), began()) {
                arrived.await;
            }
        };
        let _ = Box::pin(tokio::time::timeout_at(
            (since + PATIENCE * self.round_time()).into(),
            arrival,
        ))
        .await;
        true
    }

    fn round_time(&self) -> Duration {
        ROUND_TRIPS_PER_ROUND * self.mount.cluster.round_trip() + WORK_TIME
    }

    fn note_use(self: &Arc<Self>, state: &mut State, kind: Kind, inode: InodeNumber, is_available: bool) {
        let counts = state.walk(kind).counts(inode, is_available);
        let (walk, used_at) = &mut state.walks[kind as usize];
        if counts {
            *used_at = Instant::now();
            let window_max = match kind {
                Kind::Data => DATA_WINDOW_MAX.min(self.mount.options.cache_bytes / 4),
                _ => WINDOW_MAX,
            };
            let view = &self.mount.leases.lock().view;
            let is_hit = walk.note_use(kind, inode, is_available, &state.places, view, window_max);
            state.hits += u64::from(is_hit);
        }
        // The first round is selected here, so that the application's next call finds it in flight.
        if !state.is_running
            && (walk.is_due || !state.pages.is_empty())
            && let Some(round) = self.next_round(state)
        {
            quorumfs_runtime::spawn(Arc::clone(self).run(round));
        }
    }

    /// Selects a round and marks it as in flight, unless nothing is missing.
    fn next_round(&self, state: &mut State) -> Option<Round> {
        if state.round_began.elapsed() > 2 * PAUSE {
            state.round_bytes = ROUND_BYTES_AT_FIRST;
        }
        let yields = state.round_bytes < ROUND_BYTES_AT_FIRST / 2 && state.queried_at.elapsed() < YIELD_TIME;
        let mut round = Round {
            bytes_max: state.round_bytes / if yields { YIELD_DIVISOR } else { 1 },
            ..Round::default()
        };
        let mount = &*self.mount;
        let leased = &*self.mount.leases.lock();
        while round.bytes < round.bytes_max
            && let Some((directory, after)) = state.pages.pop()
        {
            let entries = leased
                .view
                .peek_attributes(directory)
                .map_or(0, |directory| directory.size);
            round.add_listing(
                directory,
                after,
                PAGE_BYTES.min(entries * round::ENTRY_BYTES),
                PAGE_BYTES,
            );
        }
        for (kind, (walk, _)) in Kind::ALL.into_iter().zip(&mut state.walks) {
            if walk.is_due {
                Selection {
                    mount,
                    leased,
                    kind,
                    left: walk.window,
                    walk,
                    round: &mut round,
                    reach: self.reach.load(Relaxed),
                }
                .select();
            }
        }
        state.is_running = !round.provided.is_empty() && self.is_enabled();
        state.is_running.then(|| {
            state.prefetched += round.provided.len() as u64;
            state.in_flight.extend(&round.provided);
            if state.unused_leases.len() >= RECORDS_MAX {
                state.unused_leases.clear();
            }
            for request in &round.requests {
                if matches!(request, PrefetchRequest::WriteLease { inode, directory } if inode == directory) {
                    state.unused_leases.insert(request.inode());
                }
            }
            state.round_began = Instant::now();
            round
        })
    }

    async fn run(self: Arc<Self>, first: Round) {
        // Otherwise a panic would leave the round in flight, and no other would ever start.
        let reset = DropGuard::new((), |()| {
            let state = &mut *self.state.lock();
            state.is_running = false;
            state.in_flight.clear();
            self.arrived.notify_waiters();
        });
        let mut next = Some(first);
        while let Some(round) = next {
            let bytes = tokio::time::timeout(PAUSE, self.fetch(&round)).await.unwrap_or(0);
            let state = &mut *self.state.lock();
            let speed = self.round_time().div_duration_f64(state.round_began.elapsed());
            let fitting = (bytes as f64 * speed) as u64;
            // A small round says little about the link: it may be quick on a slow one, or wait for a disk on
            // a fast one.
            let is_too_large = speed < 1.0 && round.bytes > ROUND_BYTES_MIN;
            let least = if is_too_large {
                state.round_bytes / 2
            } else {
                state.round_bytes
            };
            state.round_bytes = fitting.max(least).clamp(ROUND_BYTES_MIN, ROUND_BYTES_MAX);
            state.in_flight.clear();
            next = self.next_round(state);
            self.arrived.notify_waiters();
        }
        DropGuard::dismiss(reset);
    }

    /// Returns the number of bytes that have arrived.
    async fn fetch(&self, round: &Round) -> u64 {
        let metadata_bytes = if round.requests.is_empty() {
            0
        } else {
            self.ask(&round.requests).await
        };
        if round.heads.is_empty() {
            return metadata_bytes;
        }
        {
            let in_flight = &mut self.state.lock().in_flight;
            in_flight.clear();
            in_flight.extend(round.heads.iter().map(|(inode, _)| (Kind::Data, *inode)));
        }
        self.arrived.notify_waiters();
        let mut bytes = 0;
        let requests = round.heads.split_inclusive(|(_, end)| {
            bytes = bytes % READ_BYTES + end;
            bytes >= READ_BYTES
        });
        let read = join_all(Vec::from_iter(requests.map(|heads| self.read(heads)))).await;
        metadata_bytes + read.iter().sum::<u64>()
    }

    /// Sends `requests`, and caches the replies like those to ordinary queries. Returns their approximate
    /// size.
    async fn ask(&self, requests: &[PrefetchRequest]) -> u64 {
        let leases = &self.mount.leases;
        let mut entries = 0;
        let undecided = leases.undecided();
        let Covered { value, as_of, lease } = self
            .mount
            .cluster
            .query_covered(Query::Prefetch(requests.to_vec()))
            .await;
        let Ok(Reply::Prefetched(replies)) = value else {
            return 0;
        };
        for (request, reply) in requests.iter().zip(replies) {
            let inode = request.inode();
            let (query, reply) = match (*request, reply) {
                (PrefetchRequest::Listing { after, .. }, Some(PrefetchReply::Listing(directory, value))) => {
                    entries += value.entries.len() as u64;
                    leases.keep_page(inode, after, Covered { value, as_of, lease }, undecided);
                    (Query::Attributes { inode }, Reply::Attributes(directory))
                }
                (_, Some(PrefetchReply::Extents(page))) => {
                    let (query, _) =
                        Query::extents(inode, 0, FILE_BYTES_MAX, EXTENTS_OF_FILE_MAX).into_parts();
                    (query, Reply::Extents(page))
                }
                (_, Some(PrefetchReply::Attributes(found))) => {
                    (Query::Attributes { inode }, Reply::Attributes(found))
                }
                _ => continue,
            };
            entries += 1;
            leases.keep_reply(
                &query,
                &Covered {
                    value: Ok(reply),
                    as_of,
                    lease,
                },
                undecided,
            );
        }
        entries * round::ENTRY_BYTES
    }

    /// Fetches the beginnings of files into the chunk cache, with one request to each holder. Returns their
    /// size.
    async fn read(&self, heads: &[(InodeNumber, u64)]) -> u64 {
        let Mount {
            cluster,
            leases,
            chunks,
            ..
        } = &*self.mount;
        let files = Vec::from_iter(heads.iter().filter_map(|&(inode, end)| {
            let session = cluster.session();
            let extents = head_of(
                &leases
                    .extents
                    .get(session, leases.lock().view.peek_attributes(inode)?)?,
                end,
            );
            (!chunks.has_head(inode, &extents))
                .then(|| (inode, parts_of(&extents, |part| cluster.may_read(part)), extents))
        }));
        let parts = Vec::from_iter(files.iter().flat_map(|(_, parts, _)| parts).copied());
        let mut bytes = 0;
        if !parts.is_empty() {
            match cluster.get_parts(&parts).await.map(Vec::into_iter) {
                Ok(mut fetched) => {
                    bytes = parts.iter().map(|part| u64::from(part.length)).sum();
                    for (inode, parts, extents) in files {
                        chunks.keep_head(inode, extents, parts.into_iter().zip(&mut fetched).collect());
                    }
                }
                Err(_) => files.iter().for_each(|(inode, ..)| leases.extents.forget(*inode)),
            }
        }
        let in_flight = &mut self.state.lock().in_flight;
        for (inode, _) in heads {
            in_flight.remove(&(Kind::Data, *inode));
        }
        self.arrived.notify_waiters();
        bytes
    }
}
