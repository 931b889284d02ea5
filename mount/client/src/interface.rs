//! The operations of a cluster that the filesystem uses, as a trait, so that the filesystem can be tested with an
//! in-memory cluster. [`Client`] implements it for a real cluster.

use std::future::Future;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorumfs_flow::Activity;

use crate::chunk::FreshChunk;
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::lease::{RecalledInode, WriteLease, WriteTerms};
use quorumfs_proto::query::{Reply, TakeReply, TypedQuery};
use quorumfs_proto::{
    ChunkId, Command, FsError, InodeNumber, NewChunk, Outcome, Query, SessionId, Timestamp,
};

/// Returns those of the given unlinked inodes that this client does not have open.
pub type UnlinkedHandler = Box<dyn Fn(&[InodeNumber]) -> Vec<InodeNumber> + Send + Sync>;

/// Who keeps what was learned under leases. No call may block.
pub trait LeaseHolder: Send + Sync + 'static {
    /// Forgets what a change at this log index has made outdated, at once, so that later answers do not use it. The future
    /// resolves when nobody else uses it any more (the kernel), to the inodes of which no other name is known either.
    fn recall(&self, index: u64, inodes: &[RecalledInode]) -> BoxFuture<'static, Vec<InodeNumber>>;

    /// Forgets everything, at once. The future resolves to true when nobody else uses any of it; to false if that cannot be
    /// achieved before the leases lapse.
    fn forget_all(&self) -> BoxFuture<'static, bool>;

    /// Commits all that programs have written, so that a snapshot has it. Failures are told to these programs.
    fn commit_all(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Who holds changes back under write leases. No call may block.
pub trait WriteBackHolder: Send + Sync + 'static {
    /// Whether it holds back all kinds of changes, not only new files.
    fn holds_all_changes(&self) -> bool;
    /// Commits all that is held back, because write leases were given up. The future resolves when it is decided, however long that
    /// takes; the commit goes on if the future is dropped.
    fn commit(&self) -> BoxFuture<'static, ()>;
    /// Like [`WriteBackHolder::commit`], if only the leases on `idle` were given up, so that work elsewhere need not be disturbed.
    fn commit_for_idle(&self, idle: &[InodeNumber]) -> BoxFuture<'static, ()>;
}

/// Is told the files whose locks have changed: another session wants one, or one that this client waits for was granted or
/// refused. Must not block.
pub type LockHandler = Box<dyn Fn(&[InodeNumber]) + Send + Sync>;

/// An answer of the cluster, and how long the state may be kept that it shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Covered<T> {
    /// The answer.
    pub value: T,
    /// The log index of the state.
    pub as_of: u64,
    /// The state may be kept as long as the lease with this number is held and nothing of it is recalled; `None`: it may
    /// change at any time.
    pub lease: Option<u64>,
}

impl<T> Covered<T> {
    /// Wraps an answer that may not be kept.
    pub fn by_nothing(value: T) -> Covered<T> {
        Covered {
            value,
            as_of: 0,
            lease: None,
        }
    }

    /// Converts the answer.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Covered<U> {
        Covered {
            value: convert(self.value),
            as_of: self.as_of,
            lease: self.lease,
        }
    }
}

/// Content that no file refers to yet. While a value exists, the cluster does not delete its chunk.
pub trait FreshContent: Clone + Send + Sync + 'static {
    /// Returns the id of the chunk.
    fn id(&self) -> ChunkId;
    /// Returns how a command names the chunk after it was put.
    fn stored(&self) -> NewChunk;
    /// Returns how a command carries the content itself.
    fn inline(&self) -> NewChunk;
}

/// A cluster as used through one session.
pub trait Cluster: Send + Sync + 'static {
    /// Content that no file refers to yet.
    type Chunk: FreshContent;

    /// Applies `command` once and returns its outcome; waits while no leader can decide. `stored` are the chunks that
    /// it names as stored.
    ///
    /// # Errors
    /// The verdict of the cluster; [`FsError::ChunkDead`] if the chunks belong to an earlier session: create them
    /// again.
    fn mutate(
        &self,
        command: Command,
        stored: &[Self::Chunk],
    ) -> impl Future<Output = Result<Outcome, FsError>> + Send {
        async move { self.mutate_covered(command, stored).await.value }
    }

    /// Reads metadata.
    ///
    /// # Errors
    /// The verdict on the query.
    fn query(&self, query: Query) -> impl Future<Output = Result<Reply, FsError>> + Send {
        async move { self.query_covered(query).await.value }
    }

    /// Like [`Cluster::mutate`]; also returns how long the outcome may be kept.
    fn mutate_covered(
        &self,
        command: Command,
        stored: &[Self::Chunk],
    ) -> impl Future<Output = Covered<Result<Outcome, FsError>>> + Send;

    /// Like [`Cluster::query`]; also returns how long the answer may be kept.
    fn query_covered(&self, query: Query) -> impl Future<Output = Covered<Result<Reply, FsError>>> + Send;

    /// Reads metadata and returns the answer in the type of the query.
    fn ask<A>(&self, query: TypedQuery<A>) -> impl Future<Output = Result<A, FsError>> + Send {
        let (query, take) = query.into_parts();
        let answer = self.query(query);
        async move { take_reply(take, answer.await?) }
    }

    /// Assigns a chunk id to `payload`. Chunks that exist before an earlier one is put may be hashed together with it, which is faster.
    fn new_chunk(&self, payload: Bytes, place: Option<FilePlace>) -> Self::Chunk;

    /// Stores the content; returns when it is durable on f + 1 voters.
    ///
    /// # Errors
    /// [`FsError::ChunkDead`] if the session of the chunk has ended: create it again.
    fn put_chunk(&self, chunk: &Self::Chunk) -> impl Future<Output = Result<(), FsError>> + Send;

    /// Returns the record of when puts last made progress.
    fn put_progress(&self) -> Activity {
        Activity::default()
    }

    /// Returns exactly `length` bytes of a chunk from `offset` on, verified.
    ///
    /// # Errors
    /// [`FsError::Stale`] if no node has the chunk (any more).
    fn get_chunk(
        &self,
        id: ChunkId,
        offset: u32,
        length: u32,
    ) -> impl Future<Output = Result<Bytes, FsError>> + Send;

    /// Returns the remaining time of the leases of this session, and their number; `None` if it holds none.
    fn lease(&self) -> Option<(Duration, u64)> {
        None
    }

    /// Takes leases from now on; `holder` gives them back. Only the first call has an effect.
    fn take_leases(&self, _holder: Box<dyn LeaseHolder>) {}

    /// Takes write leases from now on, under which `holder` holds changes back. Only the first call has an effect.
    fn take_writes(&self, _holder: Box<dyn WriteBackHolder>) {}

    /// Returns this session's write lease on `inode`, and notes that it is in use.
    fn write_lease(&self, _inode: InodeNumber) -> Option<WriteLease> {
        None
    }

    /// Returns the terms under which write leases were granted last.
    fn write_terms(&self) -> Option<WriteTerms> {
        None
    }

    /// Sets who is told of changes of locks. Some changes are not told. Only the first call has an effect.
    fn on_changed_locks(&self, _handler: LockHandler) {}

    /// Returns the id of the present session.
    fn session(&self) -> SessionId;

    /// Returns the time of the cluster's clock; never before the stamp of an acknowledged change.
    fn now(&self) -> Timestamp {
        Timestamp::from(SystemTime::now())
    }

    /// Whether a mutation that ended without a verdict may still take effect. No later mutation is sent before that is
    /// decided.
    fn has_unsettled_changes(&self) -> bool {
        false
    }

    /// Sets the handler of questions about which unlinked inodes are open on this client.
    fn set_unlinked_handler(&self, handler: UnlinkedHandler);
}

/// Returns `answer` in the type of its query.
///
/// # Errors
/// [`FsError::Io`] if it has another.
pub fn take_reply<A>(take: TakeReply<A>, answer: Reply) -> Result<A, FsError> {
    take(answer).map_err(|_| {
        tracing::error!("the cluster answered a different query than the one that was sent");
        FsError::Io
    })
}

impl FreshContent for FreshChunk {
    fn id(&self) -> ChunkId {
        FreshChunk::id(self)
    }

    fn stored(&self) -> NewChunk {
        FreshChunk::stored(self)
    }

    fn inline(&self) -> NewChunk {
        FreshChunk::inline(self)
    }
}
