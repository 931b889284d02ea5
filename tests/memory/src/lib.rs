//! An in-process cluster for tests, with fault injection. It runs the real state machine
//! (`quorumfs_metadata`) and keeps chunks in a map.
//!
//! Its replies and leases match those of a real cluster, because the same code produces them. It has no Raft
//! log and no network.

mod leases;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use quorumfs_client::{
    Cluster, Covered, FreshChunk, LeaseHolder, LockHandler, Report, UnlinkedHandler, WriteBackHolder,
    current_claims,
};
use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::wanted::{Holding, WantedWrites};
use quorumfs_metadata::{
    Applied, ApplyResult, Effects, Failure, LeaseRecordChange, LogBody, LogCommand, MetadataOptions,
    MetadataStore, Position, SessionKey, UnlinkedReply, View, level,
};
use quorumfs_proto::call::Mutation;
use quorumfs_proto::chunk::{Extent, FilePlace};
use quorumfs_proto::command::Condition;
use quorumfs_proto::journal::Claims;
use quorumfs_proto::lease::{Tenure, WriteLease, WriteTerms};
use quorumfs_proto::query::{Reply, Space};
use quorumfs_proto::{
    ChunkBody, ChunkId, Command, FsError, InodeNumber, Lane, Operation, Outcome, Query, RequestId, SessionId,
    Sha256, Timestamp,
};

/// The number of every session's lease, which never expires.
const LEASE_NUMBER: u64 = 1;
/// How long the kernel may cache leased metadata.
const KERNEL_TIME: Duration = Duration::from_secs(2);
/// Maximum number of rows freed by one reclaim step.
const RECLAIM_WORK_MAX: u32 = 1_000;

use self::leases::{Leases, OpenRecall};

/// The state machine and the index of its last command.
struct State {
    store: MetadataStore,
    index: u64,
    /// Lock changes whose sessions have not been notified yet.
    lock_news: Vec<(SessionId, InodeNumber)>,
    /// The sequence of the last mutation of each session.
    sequences: BTreeMap<SessionId, u64>,
    _folder: tempfile::TempDir,
}

/// The cluster that all mounts of a test share.
pub struct MemoryCluster {
    state: Mutex<State>,
    chunks: Mutex<HashMap<ChunkId, Bytes>>,
    handlers: Mutex<BTreeMap<SessionId, UnlinkedHandler>>,
    lock_handlers: Mutex<BTreeMap<SessionId, LockHandler>>,
    /// The sessions that were ended; they have no leases.
    ended: Mutex<BTreeSet<SessionId>>,
    leases: Leases,
    /// The commands that took effect, in order, without their tenures.
    pub commands: Mutex<Vec<Command>>,
    /// What their senders have said about their authors.
    pub claims: Mutex<Vec<Claims>>,
    /// The number of puts.
    pub puts: AtomicU64,
    /// Number of puts that have arrived at `put_gate`.
    pub puts_begun: AtomicU64,
    /// The number of chunk reads.
    pub gets: AtomicU64,
    /// The bytes that chunk reads have requested.
    pub get_bytes: AtomicU64,
    /// Taking this lock for writing blocks all chunk reads.
    pub get_gate: tokio::sync::RwLock<()>,
    /// The number of queries.
    pub queries: AtomicU64,
    /// The error that all puts return, if set.
    pub put_fault: Mutex<Option<FsError>>,
    /// Whether commands that need space fail with [`FsError::NoSpace`].
    pub is_full: AtomicBool,
    /// Whether the next mutation with chunks fails with [`FsError::ChunkDead`].
    pub kill_chunks: AtomicBool,
    /// Taking this lock for writing blocks all puts.
    pub put_gate: tokio::sync::RwLock<()>,
    /// The progress of puts as connections report it. Only tests advance it.
    pub put_progress: quorumfs_client::Activity,
}

/// The connection of one session.
#[derive(Clone)]
pub struct Connection {
    /// The cluster.
    pub cluster: Arc<MemoryCluster>,
    session: Arc<AtomicU64>,
    /// The session under which the mount has registered its callbacks.
    first_session: SessionId,
    counter: Arc<AtomicU64>,
    pauses: Arc<AtomicU64>,
}

impl State {
    fn apply(&mut self, body: LogBody) -> Applied {
        self.apply_and(body, |_, _| ())
    }

    /// Applies an entry and calls `observe` before its effect is visible.
    fn apply_and(&mut self, body: LogBody, observe: impl FnOnce(u64, &Effects)) -> Applied {
        self.index += 1;
        let stamp = Timestamp::from(SystemTime::now());
        let mut batch = self.store.begin();
        let command = LogCommand { stamp, body };
        let applied = batch
            .apply(self.index, &command)
            .expect("the database is in order");
        observe(self.index, &applied.effects);
        self.lock_news.extend(batch.take_lock_news());
        batch.publish(Position {
            index: self.index,
            ..Position::default()
        });
        applied
    }

    fn view(&self) -> View {
        self.store.view()
    }
}

impl MemoryCluster {
    /// Creates an empty cluster.
    pub fn new() -> Arc<MemoryCluster> {
        let folder = tempfile::tempdir().expect("a folder for the state");
        let options = MetadataOptions {
            cache_bytes: 1 << 20,
            ..MetadataOptions::default()
        };
        let store = MetadataStore::open(&folder.path().join("metadata.redb"), options);
        let mut state = State {
            store: store.expect("a new database"),
            index: 0,
            lock_news: Vec::new(),
            sequences: BTreeMap::new(),
            _folder: folder,
        };
        state.apply(LogBody::RaiseFeatureLevel { level: level::NEWEST });
        Arc::new(MemoryCluster {
            state: Mutex::new(state),
            chunks: Mutex::default(),
            handlers: Mutex::default(),
            lock_handlers: Mutex::default(),
            ended: Mutex::default(),
            leases: Leases::default(),
            commands: Mutex::default(),
            claims: Mutex::default(),
            puts: AtomicU64::new(0),
            puts_begun: AtomicU64::new(0),
            gets: AtomicU64::new(0),
            get_bytes: AtomicU64::new(0),
            get_gate: tokio::sync::RwLock::new(()),
            queries: AtomicU64::new(0),
            put_fault: Mutex::new(None),
            is_full: AtomicBool::new(false),
            kill_chunks: AtomicBool::new(false),
            put_gate: tokio::sync::RwLock::new(()),
            put_progress: Default::default(),
        })
    }

    /// Opens the session, unless it is open, and returns a connection.
    pub fn connect(self: &Arc<Self>, session: u64) -> Connection {
        let session = SessionId(session);
        let opened = self.state.lock().apply(LogBody::OpenSessionWithKey {
            session,
            description: String::new(),
            key: SessionKey {
                secret: Sha256::of(&session.0.to_be_bytes()),
                certificate: None,
            },
        });
        assert_eq!(opened.result, ApplyResult::Done);
        Connection {
            cluster: Arc::clone(self),
            session: Arc::new(AtomicU64::new(session.0)),
            first_session: session,
            counter: Arc::default(),
            pauses: Arc::default(),
        }
    }

    /// Asks every session about unlinked inodes, as the leader does periodically, and frees those that no
    /// session has open.
    pub fn reclaim(&self) {
        let sessions: Vec<SessionId> = self.state.lock().view().living_sessions().collect();
        for session in sessions {
            self.query_unlinked(session);
        }
        let mut state = self.state.lock();
        while state.view().has_reclaimable().expect("readable") {
            let work_max = RECLAIM_WORK_MAX;
            let freed = state.apply(LogBody::Reclaim { work_max });
            self.remove_dead_chunks(&freed);
        }
    }

    /// Counts the usage of new quotas, as the leader does in the background.
    pub fn count_for_quotas(&self) {
        let mut state = self.state.lock();
        while state.view().counts_for_quotas() {
            state.apply(LogBody::CountForQuotas { entries_max: 1_000 });
        }
    }

    fn query_unlinked(&self, session: SessionId) {
        let view = self.state.lock().view();
        if let Some(page) = view.unlinked_page(session, usize::MAX).expect("readable") {
            let released = self.not_open(session, &page.inodes);
            let mut held = page.inodes;
            held.retain(|inode| !released.contains(inode));
            let answers = vec![UnlinkedReply {
                session,
                from: page.from,
                through: page.through,
                held,
            }];
            self.state.lock().apply(LogBody::UnlinkedReplies { answers });
        }
        let held = view
            .unlinked_held_by(session, InodeNumber(0), usize::MAX)
            .expect("readable");
        let inodes = self.not_open(session, &held);
        if !inodes.is_empty() {
            let release = Command::single(Operation::ReleaseUnlinked { inodes });
            let (released, _) = self.apply_mutation(session, release);
            assert!(released.is_ok(), "{released:?}");
        }
    }

    /// Returns those of `inodes` that `session` does not have open.
    fn not_open(&self, session: SessionId, inodes: &[InodeNumber]) -> Vec<InodeNumber> {
        match self.handlers.lock().get(&session) {
            Some(handler) => handler(inodes),
            None => inodes.to_vec(),
        }
    }

    /// Returns the number of inodes, including the root.
    pub fn inode_count(&self) -> usize {
        self.state.lock().view().inode_count() as usize
    }

    /// Returns the extents of a file.
    pub fn extents_of(&self, inode: InodeNumber) -> Vec<Extent> {
        let query = Query::Extents {
            inode,
            from: 0,
            to: u64::MAX,
            extents_max: u32::MAX,
        };
        match self.answer(&query).0 {
            Ok(Reply::Extents(page)) => page.extents,
            other => panic!("no extents: {other:?}"),
        }
    }

    /// Removes chunks that the applied command left dead.
    fn remove_dead_chunks(&self, applied: &Applied) {
        let mut chunks = self.chunks.lock();
        for dead in &applied.effects.dead {
            chunks.remove(dead);
        }
    }

    /// Applies a command. The caller must wait for the recalls before it returns the result.
    fn apply(&self, session: SessionId, mut command: Command) -> (Result<Outcome, FsError>, Vec<OpenRecall>) {
        if let Err(error) = command.validate(session) {
            return (Err(error), Vec::new());
        }
        if self.is_full.load(Ordering::SeqCst) && !command.frees_space() {
            return (Err(FsError::NoSpace), Vec::new());
        }
        if command.operations.iter().any(allocates_too_much) {
            return (Err(FsError::NoSpace), Vec::new());
        }
        if !command.chunks.is_empty() && self.kill_chunks.swap(false, Ordering::SeqCst) {
            return (Err(FsError::ChunkDead), Vec::new());
        }
        for chunk in &command.chunks {
            match &chunk.body {
                ChunkBody::Inline(bytes) => {
                    self.chunks.lock().insert(chunk.id, bytes.clone());
                }
                ChunkBody::Stored => {
                    assert!(
                        self.chunks.lock().contains_key(&chunk.id),
                        "content before metadata"
                    );
                }
            }
        }
        let (result, recalls) = self.apply_mutation(session, command.clone());
        if result.is_ok() {
            command
                .operations
                .retain(|operation| !matches!(operation, Operation::Require(Condition::Tenure(_))));
            let claims = Claims::received(&current_claims(), command.operations.len());
            self.claims.lock().push(claims);
            self.commands.lock().push(command);
        }
        (result, recalls)
    }

    fn apply_mutation(
        &self,
        session: SessionId,
        command: Command,
    ) -> (Result<Outcome, FsError>, Vec<OpenRecall>) {
        let mut state = self.state.lock();
        let sequence = state.sequences.entry(session).or_default();
        *sequence += 1;
        let request = RequestId {
            session,
            lane: Lane(0),
            sequence: *sequence,
        };
        let body = LogBody::Call(Mutation {
            request,
            chunk_low_water: 0,
            command,
        });
        let mut recalls = Vec::new();
        let applied = state.apply_and(body, |index, effects| {
            recalls = self.leases.applied(index, effects);
        });
        self.remove_dead_chunks(&applied);
        self.notify_lock_changes(state);
        match applied.result {
            ApplyResult::Outcome(outcome) => (outcome, recalls),
            ApplyResult::UnknownSession | ApplyResult::NeverDecided => (Err(FsError::Io), recalls),
            other => panic!("not decided: {other:?}"),
        }
    }

    /// Unlocks the state, then notifies the sessions whose locks have changed.
    fn notify_lock_changes(&self, mut state: MutexGuard<'_, State>) {
        let news = std::mem::take(&mut state.lock_news);
        drop(state);
        let handlers = self.lock_handlers.lock();
        for (session, inode) in news {
            if let Some(handler) = handlers.get(&session) {
                handler(&[inode]);
            }
        }
    }

    /// Makes all sessions forget what they learned under leases, as they do when the leader fails.
    pub async fn change_leader(&self) {
        for forgotten in self.leases.forget_all() {
            forgotten.await;
        }
    }

    /// Evicts a session, as when its mount is stopped for longer than the eviction time. It gets new leases
    /// afterwards.
    pub async fn evict(&self, session: u64) {
        let session = SessionId(session);
        let change = LeaseRecordChange::Evict;
        self.state.lock().apply(LogBody::WriteLeases { session, change });
        self.leases.evict(session).await;
    }

    /// Ends the session, as the leader does after the session timeout.
    pub fn end_session(&self, session: u64) {
        let mut state = self.state.lock();
        let session = SessionId(session);
        state.apply(LogBody::EndSession { session });
        self.ended.lock().insert(session);
        self.notify_lock_changes(state);
    }

    /// Returns the reply and the index of the state that it shows.
    fn answer(&self, query: &Query) -> (Result<Reply, FsError>, u64) {
        let view = self.state.lock().view();
        if let Query::Space = query {
            let space = Space {
                capacity_bytes: 1 << 40,
                available_bytes: AVAILABLE_BYTES,
                inodes: view.inode_count(),
            };
            return (Ok(Reply::Space(space)), view.index());
        }
        let answer = match view.answer(query) {
            Ok(answer) => Ok(answer),
            Err(Failure::Rejected(error)) => Err(error),
            Err(Failure::Fault(fault)) => panic!("the database is not in order: {fault}"),
        };
        (answer, view.index())
    }
}

impl Connection {
    /// Returns the connection that a filesystem was created with.
    ///
    /// # Panics
    /// If `cluster` is of another type.
    pub fn of(cluster: &dyn Cluster) -> &Connection {
        (cluster as &dyn Any).downcast_ref().expect("a cluster in memory")
    }

    /// Switches to a new session, as a mount does when its session has ended.
    pub fn renew(&self, session: u64) {
        self.cluster.connect(session);
        self.session.store(session, Ordering::SeqCst);
    }

    /// Grants a write lease, unless quotas exist: only a real leader computes their allowances.
    fn grant_write(&self, inode: InodeNumber, as_of: u64) {
        let view = self.cluster.state.lock().view();
        if !view.has_quotas() {
            let tenure = view.tenure(self.session()).expect("readable");
            let settings = view.settings().expect("readable");
            self.cluster
                .leases
                .grant_write(tenure, inode, as_of, settings, view.feature_level());
        }
    }

    /// Sends the report that accompanies a response. All quotas count as tight, and full disks come as a
    /// surprise.
    fn report(&self) {
        let session = self.session();
        let view = self.cluster.state.lock().view();
        let tenure = if view.is_living(session) {
            view.tenure(session).expect("readable")
        } else {
            Tenure::ended(session)
        };
        let report = Report {
            tenure,
            at: Some(self.now()),
            disks_are_tight: false,
            has_quotas: view.has_byte_quotas(),
            ample: &[],
            tight: &[],
        };
        self.cluster.leases.report(self.first_session, report);
    }

    /// Yields a varying number of times, so that other tasks interleave.
    async fn pause(&self) {
        for _ in 0..self.pauses.fetch_add(1, Ordering::Relaxed) * 7 % 5 {
            tokio::task::yield_now().await;
        }
    }
}

/// The free space that the cluster reports, whatever it stores.
const AVAILABLE_BYTES: u64 = 1 << 39;

/// Whether a leader would refuse `operation` because its range does not fit on the disks.
fn allocates_too_much(operation: &Operation) -> bool {
    matches!(operation, Operation::Allocate { range, clears: false, .. } if range.length > AVAILABLE_BYTES)
}

impl Cluster for Connection {
    fn mutate_covered<'a>(
        &'a self,
        command: Command,
        _stored: &'a [FreshChunk],
    ) -> BoxFuture<'a, Covered<Result<Outcome, FsError>>> {
        Box::pin(async move {
            self.pause().await;
            let leases = &self.cluster.leases;
            let wanted = WantedWrites::by(&command, leases.holding(self.session()));
            // Names are not locked here, so a name may refer to any inode by the time the command is applied.
            let needed = if command.finds_by_name() {
                ShownInodes::Any
            } else {
                ShownInodes::These(command.concerned_inodes(|_, _| None))
            };
            leases.begin_call(self.session(), &needed).await;
            let (value, recalls) = self.cluster.apply(self.session(), command);
            leases.wait_for(recalls).await;
            leases.end_call(self.session(), &needed);
            self.report();
            let Ok(outcome) = &value else {
                self.pause().await;
                return Covered::by_nothing(value);
            };
            let as_of = outcome.index;
            let shown = ShownInodes::by_outcome(outcome);
            let covers = leases.cover(self.session(), &shown, as_of).await;
            if covers {
                for inode in wanted.existing().chain(outcome.created_directories()) {
                    self.grant_write(inode, as_of);
                }
            }
            self.pause().await;
            Covered {
                value,
                as_of,
                lease: covers.then_some(LEASE_NUMBER),
            }
        })
    }

    fn query_covered(&self, query: Query) -> BoxFuture<'_, Covered<Result<Reply, FsError>>> {
        Box::pin(async move {
            self.cluster.queries.fetch_add(1, Ordering::Relaxed);
            self.pause().await;
            let (mut value, as_of, shown) = loop {
                let (value, as_of) = self.cluster.answer(&query);
                let passed = self.cluster.state.lock().view().passed_by(&query);
                let shown = ShownInodes::by_query(&query, value.as_ref().ok(), passed);
                let leases = &self.cluster.leases;
                if !leases.recall_writes(self.session(), &shown).await && !leases.may_lack_names(as_of) {
                    break (value, as_of, shown);
                }
            };
            let leases = &self.cluster.leases;
            let covers = leases.cover(self.session(), &shown, as_of).await;
            self.report();
            if covers {
                let view = self.cluster.state.lock().view();
                leases.send_extras(self.session(), view.extras_for(&query, &mut value));
            }
            if let Query::ReadDirectory { inode, .. } = query
                && covers
                && !inode.is_past()
                && leases.holding(self.session()) >= Holding::AllChanges
            {
                self.grant_write(inode, as_of);
            }
            self.pause().await;
            Covered {
                value,
                as_of,
                lease: covers.then_some(LEASE_NUMBER),
            }
        })
    }

    fn lease(&self) -> Option<(Duration, u64)> {
        let session = self.session();
        let is_taken =
            self.cluster.leases.are_taken_by(session) && !self.cluster.ended.lock().contains(&session);
        is_taken.then_some((KERNEL_TIME, LEASE_NUMBER))
    }

    fn take_leases(&self, holder: Box<dyn LeaseHolder>) {
        self.cluster.leases.take(self.session(), holder);
    }

    fn take_writes(&self, holder: Box<dyn WriteBackHolder>) {
        self.cluster.leases.take_writes(self.session(), holder);
    }

    fn write_lease(&self, inode: InodeNumber) -> Option<WriteLease> {
        self.cluster.leases.write_lease(self.session(), inode)
    }

    fn write_terms(&self) -> Option<WriteTerms> {
        self.cluster.leases.write_terms(self.session())
    }

    fn session(&self) -> SessionId {
        SessionId(self.session.load(Ordering::SeqCst))
    }

    fn new_chunk(&self, payload: Bytes, _place: Option<FilePlace>) -> FreshChunk {
        let counter = self.counter.fetch_add(1, Ordering::Relaxed) + 1;
        let id = ChunkId {
            session: self.session(),
            counter,
        };
        FreshChunk::with_id(id, payload)
    }

    fn put_chunk<'a>(&'a self, chunk: &'a FreshChunk) -> BoxFuture<'a, Result<(), FsError>> {
        Box::pin(async move {
            self.cluster.puts_begun.fetch_add(1, Ordering::Relaxed);
            let _open = self.cluster.put_gate.read().await;
            self.pause().await;
            if let Some(fault) = *self.cluster.put_fault.lock() {
                return Err(fault);
            }
            self.cluster.puts.fetch_add(1, Ordering::Relaxed);
            self.cluster
                .chunks
                .lock()
                .insert(chunk.id(), chunk.payload().clone());
            Ok(())
        })
    }

    fn put_progress(&self) -> quorumfs_client::Activity {
        self.cluster.put_progress.clone()
    }

    fn get_chunk(&self, id: ChunkId, offset: u32, length: u32) -> BoxFuture<'_, Result<Bytes, FsError>> {
        Box::pin(async move {
            self.cluster.gets.fetch_add(1, Ordering::Relaxed);
            self.cluster.get_bytes.fetch_add(length.into(), Ordering::Relaxed);
            drop(self.cluster.get_gate.read().await);
            self.pause().await;
            let chunk = self
                .cluster
                .chunks
                .lock()
                .get(&id)
                .cloned()
                .ok_or(FsError::Stale)?;
            Ok(chunk.slice(offset as usize..(offset + length) as usize))
        })
    }

    fn on_changed_locks(&self, handler: LockHandler) {
        self.cluster.lock_handlers.lock().insert(self.session(), handler);
    }

    fn set_unlinked_handler(&self, handler: UnlinkedHandler) {
        self.cluster.handlers.lock().insert(self.session(), handler);
    }
}
