//! The operations of a cluster that the filesystem uses, as a trait, so that the filesystem can be tested
//! with an in-memory cluster. [`crate::Client`] implements it for a real cluster.

use std::any::Any;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorumfs_flow::Activity;
use quorumfs_reports::statistics::RequestStatistics;

use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::command::Predecessor;
use quorumfs_proto::lease::{ChangedInode, Tenure, WriteLease, WriteTerms};
use quorumfs_proto::lock::Lock;
use quorumfs_proto::query::{Reply, TakeReply, TypedQuery};
use quorumfs_proto::scope::Scope;
use quorumfs_proto::{
    Attributes, ChunkId, Command, FsError, InodeNumber, Outcome, Query, RequestId, SessionId, SessionSecret,
    Timestamp,
};
use tokio_util::sync::CancellationToken;

use crate::chunk::FreshChunk;

/// A range of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkPart {
    /// The chunk.
    pub chunk: ChunkId,
    /// The offset in the chunk.
    pub offset: u32,
    /// The number of bytes.
    pub length: u32,
}

/// Returns those of the given unlinked inodes that this client does not have open.
pub type UnlinkedHandler = Box<dyn Fn(&[InodeNumber]) -> Vec<InodeNumber> + Send + Sync>;

/// Learns the ID of a mutation and the secret of its session, in the task of the mutation's caller. If it
/// returns a future, the mutation is sent only after that. Must not block.
pub type SendHandler = Box<dyn Fn(RequestId, SessionSecret) -> Option<BoxFuture<'static, ()>> + Send + Sync>;

/// What the leader says about this client's session with a response.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    /// The current tenure.
    pub tenure: Tenure,
    /// The time on the leader's clock, if it is known.
    pub at: Option<Timestamp>,
    /// Whether the disks may lack space for buffered writes.
    pub disks_are_tight: bool,
    /// Whether any quota limits bytes.
    pub has_quotas: bool,
    /// Files and quota directories whose quotas have space for all buffered writes.
    pub ample: &'a [InodeNumber],
    /// Files and quota directories whose quotas may lack that space.
    pub tight: &'a [InodeNumber],
}

/// A cache of state that is covered by read leases. Its methods must not block.
pub trait LeaseHolder: Send + Sync + 'static {
    /// Immediately invalidates the state that the change at `index` has made stale. The future resolves once
    /// the kernel has dropped that state too, and returns the inodes for which no other name is cached.
    fn recall(&self, index: u64, inodes: &[ChangedInode]) -> BoxFuture<'static, Vec<InodeNumber>>;

    /// Like [`LeaseHolder::recall`], but the `updated` attributes of recalled directories may take the place
    /// of the stale ones.
    fn recall_updating(
        &self,
        index: u64,
        inodes: &[ChangedInode],
        _updated: &[Attributes],
    ) -> BoxFuture<'static, Vec<InodeNumber>> {
        self.recall(index, inodes)
    }

    /// Receives the extras that came with a reply or a recall under `lease`, before their attributes.
    fn take_extras(&self, _lease: u64, _extras: Vec<quorumfs_proto::extras::InodeExtras>) {}

    /// Returns the cached directories among `inodes`, each with its parent.
    fn parents(&self, _inodes: &[InodeNumber]) -> Vec<(InodeNumber, InodeNumber)> {
        Vec::new()
    }

    /// Immediately invalidates everything. The future resolves to true once the kernel has done so too, or to
    /// false if that is not possible before the leases expire.
    fn forget_all(&self) -> BoxFuture<'static, bool>;

    /// Commits everything that applications have written, so that a snapshot includes it. Failures are
    /// reported to those applications.
    fn commit_all(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Receives a report before its response is passed on.
    fn take_report(&self, _report: Report<'_>) {}

    /// Returns those of `files` whose removal by another mount could lose data or a lock. Until that removal
    /// is decided, the others must not be opened without a query of their attributes.
    fn in_use(&self, _files: &[InodeNumber]) -> Vec<InodeNumber> {
        Vec::new()
    }
}

/// A write-back queue that defers changes under write leases. Its methods must not block.
pub trait WriteBackHolder: Send + Sync + 'static {
    /// Whether the queue defers all kinds of changes, not only file creation.
    fn holds_all_changes(&self) -> bool;
    /// Commits all deferred changes after write leases were given up. The future resolves when the commit
    /// completes, without a timeout. Dropping the future does not cancel the commit.
    fn commit(&self) -> BoxFuture<'static, ()>;
    /// Like [`WriteBackHolder::commit`], for the case that only the leases on `idle` were given up. Changes
    /// to new inodes elsewhere can still be deferred afterwards.
    fn commit_for_idle(&self, idle: &[InodeNumber]) -> BoxFuture<'static, ()>;
    /// Defers nothing for a few seconds, because the quorum may be about to end.
    fn stop_deferring(&self);
}

/// Receives the files whose locks have changed: another session wants a lock, or a lock that this client
/// waits for was granted or refused. Must not block.
pub type LockHandler = Box<dyn Fn(&[InodeNumber]) + Send + Sync>;

/// Locks that are reclaimed together or not at all.
#[derive(Debug, Default)]
pub struct LockClaim {
    /// Files that nobody else may have locked or written. No other claim has them.
    pub files: Vec<InodeNumber>,
    /// Files on which others may have taken shared locks, each with all of this client's locks. Other claims
    /// may have them too.
    pub shared: Vec<(InodeNumber, Vec<Lock>)>,
}

/// The file locks of a client, which its next session reclaims unless there was a conflict. Its methods must
/// not block.
pub trait LockHolder: Send + Sync + 'static {
    /// Returns the locks of `session` on which applications rely.
    fn claims(&self, session: SessionId) -> Vec<LockClaim>;
    /// Records that the session `to` has taken over the locks of `from` on `files`. It is not the current
    /// session yet.
    fn reclaimed(&self, files: &[InodeNumber], from: SessionId, to: SessionId);
}

/// A response, and the lease under which it may be cached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Covered<T> {
    /// The response.
    pub value: T,
    /// The log index of the state.
    pub as_of: u64,
    /// The value may be cached while the lease with this number is held and not recalled. `None` means that
    /// it must not be cached.
    pub lease: Option<u64>,
}

impl<T> Covered<T> {
    /// Wraps a response that must not be cached.
    pub fn by_nothing(value: T) -> Covered<T> {
        Covered {
            value,
            as_of: 0,
            lease: None,
        }
    }

    /// Converts the response.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Covered<U> {
        Covered {
            value: convert(self.value),
            as_of: self.as_of,
            lease: self.lease,
        }
    }
}

/// A cluster as used through one session.
///
/// The filesystem holds a `dyn Cluster`, so that it is compiled once and not in each crate that uses it. The
/// futures would be boxed anyway: each is several kilobytes in size, and would otherwise be copied for every
/// kernel request, even for a cache hit.
pub trait Cluster: Any + Send + Sync {
    /// Like [`ClusterExt::mutate`], and also returns the lease that covers the outcome.
    fn mutate_covered<'a>(
        &'a self,
        command: Command,
        stored: &'a [FreshChunk],
    ) -> BoxFuture<'a, Covered<Result<Outcome, FsError>>>;

    /// Like [`ClusterExt::query`], and also returns the lease that covers the reply.
    fn query_covered(&self, query: Query) -> BoxFuture<'_, Covered<Result<Reply, FsError>>>;

    /// Assigns a chunk id to `payload`. Chunks that exist before an earlier one is put may be hashed together
    /// with it, which is faster.
    fn new_chunk(&self, payload: Bytes, place: Option<FilePlace>) -> FreshChunk;

    /// Stores the data; returns when it is durable on f + 1 voters.
    ///
    /// # Errors
    /// [`FsError::ChunkDead`] if the session of the chunk has ended: create it again.
    fn put_chunk<'a>(&'a self, chunk: &'a FreshChunk) -> BoxFuture<'a, Result<(), FsError>>;

    /// Returns the record of when the leader was last freeing space for waiting writes.
    fn space_progress(&self) -> Activity {
        Activity::default()
    }

    /// Whether [`Query::Prefetch`] is answered, which needs a real leader.
    fn serves_prefetches(&self) -> bool {
        false
    }

    /// Returns the shortest round trip to the leader, or zero if it is unknown.
    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the numbers of requests so far, without those of prefetched items and their hits.
    fn request_statistics(&self) -> RequestStatistics {
        RequestStatistics::default()
    }

    /// Returns the record of when puts last made progress.
    fn put_progress(&self) -> Activity {
        Activity::default()
    }

    /// Returns the record of when bytes of reads last arrived.
    fn read_progress(&self) -> Activity {
        Activity::default()
    }

    /// Whether a keep-alive is overdue, and for at least `time` the leader has decided no call and no put has
    /// made progress.
    fn is_silent(&self, _time: Duration) -> bool {
        false
    }

    /// Returns exactly `length` bytes of a chunk at `offset`, verified.
    ///
    /// # Errors
    /// [`FsError::Stale`] if no node has the chunk (any more), or its ticket is missing: query the extents
    /// again.
    fn get_chunk(&self, id: ChunkId, offset: u32, length: u32) -> BoxFuture<'_, Result<Bytes, FsError>>;

    /// Like [`Cluster::get_chunk`] for each of `parts`, but with few requests.
    fn get_parts<'a>(&'a self, parts: &'a [ChunkPart]) -> BoxFuture<'a, Result<Vec<Bytes>, FsError>> {
        let reads = parts
            .iter()
            .map(|part| self.get_chunk(part.chunk, part.offset, part.length));
        Box::pin(futures::future::try_join_all(reads))
    }

    /// Returns the rights of this client's mount token, if it has one.
    fn scope(&self) -> Option<Scope> {
        None
    }

    /// Whether `part` is known to be readable as one range. With a mount token, the bytes of a chunk that lie
    /// between or before the extents of a file may not be.
    fn may_read(&self, _part: ChunkPart) -> bool {
        true
    }

    /// Returns the remaining time and the number of this session's lease, if it holds one. [`Covered`] values
    /// with that number are valid until they are recalled.
    fn lease(&self) -> Option<(Duration, u64)> {
        None
    }

    /// Enables read leases, whose recalls `holder` handles. Only the first call has an effect.
    fn take_leases(&self, _holder: Box<dyn LeaseHolder>) {}

    /// Enables write leases, under which `holder` defers changes. Only the first call has an effect.
    fn take_writes(&self, _holder: Box<dyn WriteBackHolder>) {}

    /// Returns this session's write lease on `inode`, and marks it as in use. Unless this session is evicted,
    /// no other client can see or change the inode before the deferred changes are committed.
    fn write_lease(&self, _inode: InodeNumber) -> Option<WriteLease> {
        None
    }

    /// Returns the terms under which write leases were granted last; `None` if nothing may be deferred.
    fn write_terms(&self) -> Option<WriteTerms> {
        None
    }

    /// Sets the handler for lock changes. Notifications may be lost. Only the first call has an effect.
    fn on_changed_locks(&self, _handler: LockHandler) {}

    /// Lets each new session reclaim the locks of `holder`, before it sends anything else. Only the first
    /// call has an effect.
    fn keep_locks(&self, _holder: Box<dyn LockHolder>) {}

    /// Sets the handler that learns of every mutation before it is sent. Only the first call has an effect.
    fn before_send(&self, _handler: SendHandler) {}

    /// Returns the sessions that another process must resume in order to continue the work of this client.
    fn sessions_to_resume(&self) -> Vec<Predecessor> {
        Vec::new()
    }

    /// Returns the id of the current session.
    fn session(&self) -> SessionId;

    /// Whether the current session is known to be lost. [`Cluster::lease`] may already be that of the next
    /// one.
    fn is_between_sessions(&self) -> bool {
        false
    }

    /// Returns the time of the cluster's clock. It never decreases, and is never before the timestamp of an
    /// acknowledged change, except after the cluster has corrected a date in the future.
    fn now(&self) -> Timestamp {
        Timestamp::from(SystemTime::now())
    }

    /// Whether an abandoned mutation may still take effect. No later mutation is sent until its outcome is
    /// known.
    fn has_unsettled_changes(&self) -> bool {
        false
    }

    /// Sets the handler that tells the leader which unlinked inodes this client does not have open.
    fn set_unlinked_handler(&self, handler: UnlinkedHandler);

    /// Ends the session, so that what it held is released immediately. Gives up shortly after `must_exit` is
    /// cancelled.
    fn close_before_exit(&self, _must_exit: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// The requests of callers that cache nothing. They are not in [`Cluster`], where they would need another
/// box.
pub trait ClusterExt: Cluster {
    /// Applies `command` once and returns its outcome; waits while no leader can decide. `stored` are the
    /// chunks that it references as already stored.
    ///
    /// # Errors
    /// The error returned by the cluster; [`FsError::ChunkDead`] if the chunks belong to an earlier session:
    /// create them again.
    fn mutate(
        &self,
        command: Command,
        stored: &[FreshChunk],
    ) -> impl Future<Output = Result<Outcome, FsError>> + Send {
        async move { self.mutate_covered(command, stored).await.value }
    }

    /// Reads metadata.
    ///
    /// # Errors
    /// The error returned by the cluster.
    fn query(&self, query: Query) -> impl Future<Output = Result<Reply, FsError>> + Send {
        async move { self.query_covered(query).await.value }
    }

    /// Reads metadata and returns the response in the type of the query.
    fn ask<A>(&self, query: TypedQuery<A>) -> impl Future<Output = Result<A, FsError>> + Send {
        let (query, take) = query.into_parts();
        let answer = self.query(query);
        async move { take_reply(take, answer.await?) }
    }
}

impl<Connected: Cluster + ?Sized> ClusterExt for Connected {}

/// Converts `answer` to the reply type of its query.
///
/// # Errors
/// [`FsError::Io`] if the reply has a different type.
pub fn take_reply<A>(take: TakeReply<A>, answer: Reply) -> Result<A, FsError> {
    take(answer).map_err(|_| {
        tracing::error!("the cluster responded to a different query than the one that was sent");
        FsError::Io
    })
}
