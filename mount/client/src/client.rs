//! [`Client`]: connects to a cluster, starts the background tasks, and applies timeouts to calls.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_flow::Activity;
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::command::Predecessor;
use quorumfs_proto::lease::{WriteLease, WriteTerms};
use quorumfs_proto::query::PastQuery;
use quorumfs_proto::scope::Scope;
use quorumfs_proto::{
    ChunkId, ClientRequest, ClientResponse, ClusterId, Command, FsError, InodeNumber, Operation, Outcome,
    Query, Refusal, Reply, RequestId, SessionClient, SessionId, SessionSecret, Timestamp, codec,
};
use quorumfs_reports::statistics::{ClientStatistics, RequestStatistics};
use quorumfs_runtime::Tasks;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::calls::{Calls, QUERIES_MAX, describe_reply, invalid_call};
use crate::chunk::FreshChunk;
use crate::chunk_reader::ChunkReader;
use crate::chunk_writer::ChunkWriter;
use crate::cluster::Cluster;
use crate::connector::{Connector, Purpose};
use crate::interface::{
    ChunkPart, Covered, LeaseHolder, LockHandler, LockHolder, SendHandler, UnlinkedHandler, WriteBackHolder,
};
use crate::keep_alive::KeepAlive;
use crate::leader_link::LeaderLink;
use crate::mutation::Mutator;
use crate::options::{ClientOptions, ConnectError, FENCED};
use crate::renewal::renew_leases;
use crate::reserve::has_reserve;
use crate::session::{Epoch, Sessions};
use crate::time_limit::{has_time_limit, with_notice};
use crate::trust::Trust;

/// Delay before a slow connection attempt is reported to the user.
const NOTICE_AFTER_MS: u64 = 2_000;
/// Delay before probing whether the nodes require TLS. A working cluster responds sooner.
const ASK_FOR_TLS_AFTER_MS: u64 = 250;
/// Time for which [`Client::close`] waits for the cluster. If it does not respond, the session expires by
/// itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The same while the session has write leases, for which other mounts would wait until its eviction. It
/// covers a reboot of the nodes.
const LEASED_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The most that remains of either time once the process must exit soon.
const HURRIED_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A client of a cluster: one session, its calls and its chunks. Clones share it. It ends with
/// [`Client::close`], or when the last clone is dropped; the session then expires in the cluster. Once it is
/// fenced, its certificate or mount token is revoked, or that token has expired, all calls fail with
/// [`FsError::AccessDenied`].
#[derive(Clone, quorumfs_macros::ThreadSafe)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    cluster_id: ClusterId,
    cluster: Arc<Cluster>,
    mutator: Arc<Mutator>,
    chunk_reader: ChunkReader,
    keep_alive: Arc<KeepAlive>,
    queries: Semaphore,
    requests: Mutex<RequestStatistics>,
    call_timeout: Option<Duration>,
    /// Never advances: the timeout of a query is a fixed time.
    no_progress: Activity,
    closing: CancellationToken,
    tasks: Arc<Tasks>,
    /// Ends the background tasks when the last clone is dropped.
    _guard: DropGuard,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("cluster", &self.inner.cluster_id)
            .field("session", &self.session())
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Finds the leader and opens a session. Must be called in a tokio runtime, which runs the client's
    /// tasks.
    ///
    /// # Errors
    /// A [`ConnectError`].
    #[quorumfs_macros::compiled_once]
    pub async fn connect(options: ClientOptions) -> Result<Client, ConnectError> {
        if options.addresses.is_empty() {
            return Err(ConnectError::NoAddress);
        }
        let trust = options.tls.map(|tls| Trust::new(tls, options.authority_file));
        let connector = Connector::new(trust.clone(), options.token, options.own_node.is_none());
        for address in &options.addresses {
            if let Err(error) = connector.client(address, Purpose::Calls) {
                return Err(ConnectError::BadAddress {
                    address: address.clone(),
                    reason: error.message().to_owned(),
                });
            }
        }
        let closing = CancellationToken::new();
        let guard = closing.clone().drop_guard();
        let cluster = Cluster::new(options.addresses, connector, options.own_node, closing.clone());
        if let Some(id) = options.cluster {
            cluster.nodes(|nodes| nodes.pin(id));
        }
        if let Some(path) = &options.address_file {
            cluster.nodes(|nodes| crate::remembered::recall(path, nodes));
        }
        let calls = LeaderLink::new(cluster.clone());
        let chunk_writer = ChunkWriter::new(cluster.clone(), options.bytes_in_flight_max);
        let tasks = &options.tasks;
        tasks.supervise_until_done("client-leader", cluster.clone(), async |cluster| {
            cluster.until_closed(cluster.follow_leader()).await;
        });
        if let Some(trust) = trust.filter(|trust| trust.follows()) {
            tasks.supervise_until_done(
                "client-trust",
                (cluster.clone(), trust),
                async |(cluster, trust)| {
                    cluster
                        .until_closed(trust.follow(|| cluster.request_keep_alive()))
                        .await;
                },
            );
        }
        tasks.supervise_until_done("client-calls", calls.clone(), LeaderLink::run);
        tasks.supervise_until_done("client-puts", chunk_writer.bulk.clone(), LeaderLink::run);
        tasks.supervise_until_done("client-small-puts", chunk_writer.small.clone(), LeaderLink::run);

        let limit = options.connect_timeout;
        let no_leader = || ConnectError::NoLeader {
            waited: limit,
            problems: cluster.problems(),
        };
        let demands_tls = async {
            tokio::time::sleep(Duration::from_millis(ASK_FOR_TLS_AFTER_MS)).await;
            cluster
                .connector()
                .first_that_demands_tls(cluster.addresses())
                .await
        };
        let open = async {
            tokio::select! {
                opened = open_first_session(&calls, options.client) => opened,
                address = demands_tls => Err(ConnectError::NeedsTls(address)),
            }
        };
        let open = with_notice(Duration::from_millis(NOTICE_AFTER_MS), open, || {
            if let Some(waits) = options.waits {
                // Fails only if the receiver is gone.
                let _ = waits.send(cluster.problems());
            }
        });
        let sessions = timeout(limit, open).await.map_err(|_| no_leader())??;
        let cluster_id = cluster.nodes(|nodes| nodes.cluster()).ok_or_else(no_leader)?;
        let mutator = Arc::new(Mutator {
            calls,
            chunk_writer,
            sessions,
            runtime: tokio::runtime::Handle::current(),
            abandoned: Default::default(),
            unlinked_reply: tokio::sync::Mutex::default(),
            before_send: Default::default(),
        });
        let keep_alive = Arc::new(KeepAlive::new(mutator.clone()));
        tasks.supervise_until_done("client-keep-alive", keep_alive.clone(), async |keep_alive| {
            keep_alive.cluster().until_closed(keep_alive.run()).await;
        });
        Ok(Client {
            inner: Arc::new(Inner {
                cluster_id,
                chunk_reader: ChunkReader::new(
                    cluster.clone(),
                    options.bytes_in_flight_max,
                    options.disk_cache,
                ),
                cluster,
                mutator,
                keep_alive,
                requests: Mutex::default(),
                queries: Semaphore::new(QUERIES_MAX),
                call_timeout: options.call_timeout,
                no_progress: Activity::default(),
                closing,
                tasks: options.tasks.clone(),
                _guard: guard,
            }),
        })
    }

    /// Returns the id of the current session.
    pub fn session(&self) -> SessionId {
        self.epoch().session
    }

    /// Returns the number of sessions of this client so far, starting at 1. When it changes, the cluster has
    /// released what the earlier session held: chunks that no file references, and unlinked inodes.
    pub fn generation(&self) -> u64 {
        self.epoch().generation
    }

    /// Returns the id of the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.inner.cluster_id
    }

    /// Returns `host:port` of the last known leader; `None` while there is none.
    pub fn leader(&self) -> Option<String> {
        self.inner
            .cluster
            .leader_address()
            .map(|address| address.to_string())
    }

    /// Sets the source of this client's statistics, which are sent with every keep-alive for the metrics of
    /// the cluster. It must not block. Only the first call has an effect.
    pub fn set_statistics_source(&self, source: impl Fn() -> ClientStatistics + Send + Sync + 'static) {
        self.inner.keep_alive.set_statistics_source(Box::new(source));
    }

    /// Returns the current session and its secret, with which a later process can end it
    /// ([`Client::end_predecessor`]).
    pub fn credential(&self) -> (SessionId, SessionSecret) {
        let epoch = self.epoch();
        (epoch.session, epoch.secret)
    }

    /// Ends the session of a process that is known to have ended, so that what the session held is released
    /// immediately.
    #[quorumfs_macros::compiled_once]
    pub async fn end_predecessor(&self, session: SessionId, secret: SessionSecret) {
        let call = ClientRequest::CloseSessionWithKey { session, secret };
        match self.inner.mutator.calls.execute(&call).await {
            Some(ClientResponse::Session(_)) => {
                tracing::info!(%session, "ended the session of the previous process")
            }
            // The session has already ended.
            Some(ClientResponse::Refused(Refusal::UnknownSession)) | None => {}
            Some(reply) => {
                let reply = describe_reply(&reply);
                tracing::warn!(%session, reply, "could not end the session of the previous process; it expires by itself")
            }
        }
    }

    /// Continues the work of the client that had these `sessions`, which thereby end.
    ///
    /// # Errors
    /// As [`Operation::Resume`], or any error of a mutation.
    #[quorumfs_macros::compiled_once]
    pub async fn resume(&self, sessions: Vec<Predecessor>) -> Result<(), FsError> {
        let mutator = &self.inner.mutator;
        mutator.sessions.set_unresumed(sessions.clone());
        match crate::ClusterExt::mutate(self, Command::single(Operation::Resume(sessions)), &[]).await {
            // Until its last node is upgraded, a cluster cannot tell whether a copy has gone on.
            Ok(_) | Err(FsError::NotSupported | FsError::InvalidArgument) => {
                mutator.sessions.set_unresumed(Vec::new());
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the outcome of a mutation of an earlier process, or `None` if it has not taken effect. It then
    /// never will, because this ends its session, and the dormant locks of that.
    ///
    /// # Errors
    /// [`FsError::Io`] if the cluster no longer knows.
    #[quorumfs_macros::compiled_once]
    pub async fn outcome_of(
        &self,
        request: RequestId,
        secret: SessionSecret,
    ) -> Result<Option<Outcome>, FsError> {
        self.inner.mutator.outcome_of(request, secret).await
    }

    /// Ends the session, so that what it held is released immediately. Pending and later calls fail with
    /// [`FsError::Io`].
    #[quorumfs_macros::compiled_once]
    pub async fn close(&self) {
        self.end_session(CancellationToken::new()).await;
    }

    /// Like [`Client::close`], but gives up shortly after `must_exit` is cancelled.
    async fn end_session(&self, must_exit: CancellationToken) {
        let session = self.session();
        self.inner.mutator.sessions.begin_close();
        // The leader does not wait for the leases of a closed session, so stop using them first.
        let lease = self.inner.cluster.lease();
        lease.give_up();
        let limit = if lease.owes_writes() {
            LEASED_CLOSE_TIMEOUT
        } else {
            CLOSE_TIMEOUT
        };
        let call = ClientRequest::CloseSession { session };
        let mut ask = std::pin::pin!(timeout(limit, self.inner.mutator.calls.execute(&call)));
        let closed = match must_exit.run_until_cancelled(&mut ask).await {
            Some(closed) => Ok(closed),
            None => timeout(HURRIED_CLOSE_TIMEOUT, ask).await,
        };
        match closed {
            Err(_) => {
                tracing::info!("the session was not closed in time; it will expire");
                return;
            }
            Ok(Ok(_)) => tracing::info!(%session, "closed the session"),
            Ok(Err(_)) => {
                tracing::warn!(%session, "cannot reach a leader to close the session; it will expire")
            }
        }
        self.inner.closing.cancel();
        self.inner.chunk_reader.close();
        self.inner.mutator.chunk_writer.close();
    }

    fn epoch(&self) -> Arc<Epoch> {
        self.inner.mutator.sessions.current()
    }

    /// Runs `work`, but fails if the client is closed or `progress` does not advance within the call timeout.
    async fn bounded_by_silence<T>(
        &self,
        progress: &Activity,
        work: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        let open = self.inner.closing.run_until_cancelled(work);
        let done = match self.inner.call_timeout {
            Some(limit) if has_time_limit() => {
                progress.timeout(limit, open).await.ok_or(FsError::TimedOut)?
            }
            _ => open.await,
        };
        done.unwrap_or(Err(FsError::Io))
            .map_err(|error| self.explain(error))
    }

    /// A denial closes the client, which the calls in flight may notice first.
    fn explain(&self, error: FsError) -> FsError {
        match (error, self.inner.cluster.denial()) {
            (FsError::Io, Some(_)) => FsError::AccessDenied,
            (error, _) => error,
        }
    }

    fn count_request(&self, kind: fn(&mut RequestStatistics) -> &mut u64) {
        *kind(&mut self.inner.requests.lock()) += 1;
        quorumfs_runtime::attribution::note_request();
    }
}

impl crate::interface::Cluster for Client {
    /// Applies `command` once, however often it is sent. `stored` are the chunks that it references as
    /// already stored; they are put again if a new leader requests them. Waits for a lane, and for a leader.
    ///
    /// Dropping the future has the same effect as a timeout.
    ///
    /// # Errors
    /// The error returned by the cluster, or one of these:
    /// - [`FsError::TimedOut`]: the outcome is unknown. The mutation is voided in the background before a
    ///   later one of this client is sent.
    /// - [`FsError::Io`]: the client is closed, or the cluster no longer knows the session, so the outcome is
    ///   unknown. (The cluster remembers an ended session for a day, and a mount's for 30 days: it reports
    ///   what the session decided, and what it did not decide is sent again under the next session.)
    /// - [`FsError::ChunkDead`]: nothing was changed, because the chunks belong to an earlier session; create
    ///   them again.
    fn mutate_covered<'a>(
        &'a self,
        command: Command,
        stored: &'a [FreshChunk],
    ) -> BoxFuture<'a, Covered<Result<Outcome, FsError>>> {
        Box::pin(async move {
            self.count_request(|requests| &mut requests.commands);
            let decided = self.bounded_by_silence(&self.inner.cluster.space_progress, async {
                let decided = self.inner.mutator.mutate(command, stored).await;
                Ok(decided.map(|outcome| outcome.map_err(|error| self.explain(error))))
            });
            covered(decided.await)
        })
    }

    /// Reads metadata that includes every change acknowledged before (P5).
    ///
    /// # Errors
    /// The error returned by the cluster; [`FsError::TimedOut`], or [`FsError::Io`] if the client is closed.
    fn query_covered(&self, query: Query) -> BoxFuture<'_, Covered<Result<Reply, FsError>>> {
        Box::pin(async move {
            match query {
                Query::Prefetch(_) => self.count_request(|requests| &mut requests.prefetches),
                _ => self.count_request(|requests| &mut requests.queries),
            }
            let answered = self.bounded_by_silence(&self.inner.no_progress, async {
                let _permit = match has_reserve() {
                    true => None,
                    false => Some(self.inner.queries.acquire().await.expect("never closed")),
                };
                // A leader of the previous release cannot decode these, which their callers expect.
                let is_new = matches!(
                    query,
                    Query::Fate { .. } | Query::Journal(_) | Query::Past(PastQuery::Renamed { .. })
                );
                let call = codec::encode(&ClientRequest::Query(query));
                let decision = self
                    .inner
                    .mutator
                    .calls
                    .execute_leased(call)
                    .await
                    .ok_or(FsError::Io)?;
                Ok(decision.reply.map(|reply| match reply {
                    ClientResponse::Reply(answer) => answer,
                    ClientResponse::Refused(Refusal::Invalid { .. }) if is_new => Err(FsError::NotSupported),
                    ClientResponse::Refused(Refusal::Invalid { reason }) => Err(invalid_call(&reason)),
                    reply => {
                        tracing::error!(reply = describe_reply(&reply), "unexpected reply to a query");
                        Err(FsError::Io)
                    }
                }))
            });
            covered(answered.await)
        })
    }

    /// Assigns a chunk id to `payload`, of 1 to [`quorumfs_proto::limits::CHUNK_BYTES_MAX`] bytes. Its
    /// checksums are computed when it is first needed. `place` is the file and offset of the data, if known;
    /// a full disk still accepts data for a range that `fallocate` has reserved.
    ///
    /// # Panics
    /// If `payload` is empty or longer than [`quorumfs_proto::limits::CHUNK_BYTES_MAX`].
    fn new_chunk(&self, payload: Bytes, place: Option<FilePlace>) -> FreshChunk {
        let layout = (payload.len() >= quorumfs_flow::BULK_BYTES_MIN)
            .then(|| self.inner.cluster.nodes(|nodes| nodes.spread_layout().cloned()));
        let chunk = FreshChunk::new(&self.epoch().chunks, payload, place, layout.flatten().as_ref());
        self.inner.mutator.chunk_writer.checksums.expect(&chunk);
        chunk
    }

    /// Stores `chunk` in the cluster; returns when f + 1 members have it on disk.
    ///
    /// # Errors
    /// [`FsError::NoSpace`] if they have no space and can free none, [`FsError::ChunkDead`] if the session of
    /// the chunk has ended, [`FsError::TimedOut`], or [`FsError::Io`] if the client is closed.
    fn put_chunk<'a>(&'a self, chunk: &'a FreshChunk) -> BoxFuture<'a, Result<(), FsError>> {
        Box::pin(async move {
            let sessions = &self.inner.mutator.sessions;
            let epoch = sessions.current();
            if chunk.id().session != epoch.session {
                return Err(FsError::ChunkDead);
            }
            if self.scope().is_some_and(|scope| scope.is_read_only) {
                return Err(FsError::ReadOnly);
            }
            self.bounded_by_silence(&self.inner.cluster.put_progress, async {
                let put = self.inner.mutator.chunk_writer.put(chunk).await;
                if put == Err(FsError::ChunkDead) {
                    // The caller creates the chunk again, which helps only under the next session.
                    sessions.mark_lost(&epoch, "the cluster no longer accepts its chunks");
                    sessions.wait_until_open().await;
                }
                put
            })
            .await
        })
    }

    fn space_progress(&self) -> Activity {
        self.inner.cluster.space_progress.clone()
    }

    fn serves_prefetches(&self) -> bool {
        true
    }

    fn round_trip(&self) -> Duration {
        self.inner.cluster.clock().round_trip()
    }

    fn request_statistics(&self) -> RequestStatistics {
        *self.inner.requests.lock()
    }

    fn is_silent(&self, time: Duration) -> bool {
        const OVERDUE: Duration =
            Duration::from_millis(quorumfs_proto::limits::KEEP_ALIVE_INTERVAL_MS + 1000);
        let cluster = &self.inner.cluster;
        let last = cluster.decisions.last().max(cluster.put_progress.last());
        last.is_some_and(|last| last.elapsed() >= time.max(OVERDUE))
    }

    fn put_progress(&self) -> Activity {
        self.inner.cluster.put_progress.clone()
    }

    fn read_progress(&self) -> Activity {
        self.inner.cluster.read_progress.clone()
    }

    /// Returns `length` bytes of a chunk at `offset`, verified.
    ///
    /// # Errors
    /// [`FsError::Stale`] if the nodes do not have the chunk (any more): look up the extents again.
    /// [`FsError::Io`] if all replicas are corrupt. [`FsError::InvalidArgument`] if the range is out of
    /// bounds. [`FsError::TimedOut`].
    fn get_chunk(&self, id: ChunkId, offset: u32, length: u32) -> BoxFuture<'_, Result<Bytes, FsError>> {
        Box::pin(async move {
            self.count_request(|requests| &mut requests.reads);
            self.bounded_by_silence(
                &self.inner.cluster.read_progress,
                self.inner.chunk_reader.get(ChunkPart {
                    chunk: id,
                    offset,
                    length,
                }),
            )
            .await
        })
    }

    fn get_parts<'a>(&'a self, parts: &'a [ChunkPart]) -> BoxFuture<'a, Result<Vec<Bytes>, FsError>> {
        Box::pin(async move {
            self.count_request(|requests| &mut requests.reads);
            let reading = self.inner.chunk_reader.get_parts(parts);
            self.bounded_by_silence(&self.inner.cluster.read_progress, reading)
                .await
        })
    }

    fn scope(&self) -> Option<Scope> {
        self.inner.cluster.grant().map(|grant| grant.scope)
    }

    fn may_read(&self, part: ChunkPart) -> bool {
        let cluster = &self.inner.cluster;
        !cluster.needs_ticket(part.chunk) || cluster.tickets.find(part).is_some()
    }

    fn lease(&self) -> Option<(Duration, u64)> {
        self.inner.cluster.lease().held()
    }

    fn take_leases(&self, holder: Box<dyn LeaseHolder>) {
        self.inner.cluster.lease().take(holder);
        let calls = self.inner.mutator.calls.clone();
        self.inner
            .tasks
            .supervise_until_done("client-leases", calls, async |calls| {
                calls.cluster().until_closed(renew_leases(&calls)).await;
            });
    }

    fn take_writes(&self, holder: Box<dyn WriteBackHolder>) {
        self.inner.cluster.lease().take_writes(holder);
    }

    fn write_lease(&self, inode: InodeNumber) -> Option<WriteLease> {
        self.inner.cluster.lease().write_lease(inode)
    }

    fn write_terms(&self) -> Option<WriteTerms> {
        let cluster = &self.inner.cluster;
        if cluster
            .grant()
            .is_some_and(|grant| grant.is_about_to_expire(self.now()))
        {
            return None;
        }
        cluster.lease().write_terms()
    }

    fn on_changed_locks(&self, handler: LockHandler) {
        self.inner.cluster.lease().on_changed_locks(handler);
    }

    fn keep_locks(&self, holder: Box<dyn LockHolder>) {
        self.inner.keep_alive.keep_locks(holder);
    }

    fn before_send(&self, handler: SendHandler) {
        let _ = self.inner.mutator.before_send.set(handler);
    }

    fn sessions_to_resume(&self) -> Vec<Predecessor> {
        self.inner.mutator.sessions.line()
    }

    fn session(&self) -> SessionId {
        Client::session(self)
    }

    fn is_between_sessions(&self) -> bool {
        self.epoch().is_lost()
    }

    fn now(&self) -> Timestamp {
        self.inner.cluster.clock().now()
    }

    fn has_unsettled_changes(&self) -> bool {
        self.inner.mutator.has_abandoned()
    }

    /// Sets the handler for the leader's queries about unlinked inodes. The handler returns those inodes that
    /// this client does not have open, and must prevent them from being opened from a cache afterwards. It
    /// must not block. Without a handler, unlinked inodes are released when the session ends.
    fn set_unlinked_handler(&self, handler: UnlinkedHandler) {
        self.inner.keep_alive.set_unlinked_handler(handler);
    }

    fn close_before_exit(&self, must_exit: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(self.end_session(must_exit))
    }
}

/// Opens the first session, unless the cluster is too old. Nothing else in a client checks a feature level.
async fn open_first_session(
    calls: &LeaderLink<Calls>,
    client: SessionClient,
) -> Result<Sessions, ConnectError> {
    let opened = Sessions::open(calls, client).await;
    if calls.is_cluster_too_old().await {
        if let Ok(sessions) = opened {
            let session = sessions.current().session;
            calls.execute(&ClientRequest::CloseSession { session }).await;
        }
        return Err(ConnectError::TooOld);
    }
    opened.map_err(|reason| match calls.cluster().denial() {
        Some(FENCED) => ConnectError::Fenced,
        Some(denial) => ConnectError::Denied(denial.to_owned()),
        None => ConnectError::Refused {
            reason: reason.unwrap_or_else(|| String::from("the client was closed")),
        },
    })
}

/// Flattens the client's own error, such as a timeout, and the cluster's error into one result.
fn covered<T>(done: Result<Covered<Result<T, FsError>>, FsError>) -> Covered<Result<T, FsError>> {
    done.unwrap_or_else(|error| Covered::by_nothing(Err(error)))
}
