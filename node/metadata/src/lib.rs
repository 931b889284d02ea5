//! The replicated metadata state machine: names, inodes, extents and sessions. Its state is a function of the Raft log.
//!
//! A command takes this path:
//!
//! 1. The consensus layer calls [`MetadataStore::begin`], and then [`Batch::apply`] for each committed entry.
//! 2. `apply` assigns the command's time and checks the session's lane, which returns the stored result for a retry. It then runs
//!    the operations in a `Transaction`, which either succeeds entirely or is rolled back.
//! 3. Rows are written to the active overlay, a set of sorted maps in memory. They are private to the batch until
//!    [`Batch::publish`] makes them visible to [`MetadataStore::view`] atomically.
//! 4. In the background, [`MetadataStore::freeze`] freezes the overlay, and [`MetadataStore::flush`] commits it to redb together
//!    with its log index. After a crash, later entries are replayed from the log.
//!
//! A query takes an immutable view with [`MetadataStore::view`], and calls [`View::answer`].
//!
//! Invariants:
//!
//! - `apply` is deterministic: it uses no clock and no randomness, and iterates only in key order. All nodes have the same rows at
//!   the same log index.
//! - A rejection ([`quorumfs_proto::FsError`]) is a result and is stored. A [`StorageFault`] stops the node and never becomes a
//!   result.
//! - `chunks` counts exactly the extents that reference each chunk, in live files and in the snapshot history. At zero, the row is
//!   removed and the chunk is permanently dead.
//! - The work of a command is bounded by its own size and [`COMMAND_FREED_EXTENTS_MAX`]. Unlinks and large truncations free their
//!   data in later steps. A write that would replace too many extents returns [`ApplyResult::TooFragmented`], and the leader
//!   proposes it again after merging them.
//!
//! This crate is synchronous, and knows nothing about consensus or the network. It references chunks but does not store their data.

mod apply;
mod check;
mod command;
mod database;
mod digest;
mod extents;
mod fault;
mod files;
mod fragments;
mod key_listing;
mod limits;
mod marks;
mod names;
mod objects;
mod omission_index;
mod omissions;
mod options;
mod overlay;
mod past;
mod presence;
mod pruning;
mod query_cost;
mod quotas;
mod relocation;
mod retained;
mod retention;
mod scope_index;
mod scopes;
mod snapshot;
mod snapshot_directories;
mod snapshot_locks;
mod state;
mod store;
mod summary;
mod survey;
mod tables;
mod tokens;
mod unlinked;
mod usage;
mod versions;
mod view;
mod write_leases;

#[cfg(test)]
mod tests;

pub use check::{CheckCursor, Checked};
pub use command::{
    Applied, ApplyResult, Effects, InlineChunk, LeaseRecordChange, LogBody, LogCommand, Place, Relocation,
    SessionKey, TooFragmented, UnlinkedReply,
};
pub use fault::{Failure, StorageFault};
pub use fragments::{Run, Runs};
pub use limits::{COMMAND_FREED_EXTENTS_MAX, level};
pub use names::{ChunkFiles, NamedFile};
pub use options::MetadataOptions;
pub use pruning::Garbage;
pub use retained::{Retained, RetainingDirectory, SnapshotSpace};
pub use retention::{ClockReading, ObservedClock, RetentionRecord, ScheduleState};
pub use snapshot::{Installation, RaftSnapshot, Received, Row};
pub use store::{Batch, MetadataStore};
pub use summary::{NamedChange, Position};
pub use survey::{Move, Plan, Prepared, Survey, SurveyCursor};
pub use tables::{ChunkRecord, Replicas, SessionRecord};
pub use tokens::{ClusterKey, MountToken, Token, TokenId, TokenScope};
pub use unlinked::{Freeing, UnlinkedPage};
pub use usage::{CountedTrees, Usage};
pub use view::View;
pub use write_leases::RecordedLeases;
