//! The replicated metadata state machine: names, inodes, extents and sessions. Its state is a function of the
//! Raft log.
//!
//! A command takes this path:
//!
//! 1. The consensus layer calls [`MetadataStore::begin`], and then [`Batch::apply`] for each committed entry.
//! 2. `apply` assigns the command's time and checks the session's lane, which returns the stored result for a
//!    retry. It then runs the operations in a `Transaction`, which either succeeds entirely or is rolled
//!    back.
//! 3. Rows are written to the active overlay, a set of sorted maps in memory. They are private to the batch
//!    until [`Batch::publish`] makes them visible to [`MetadataStore::view`] atomically.
//! 4. In the background, [`MetadataStore::freeze`] freezes the overlay, and [`MetadataStore::flush`] commits
//!    it to redb together with its log index. After a crash, later entries are replayed from the log.
//!
//! A query takes an immutable view with [`MetadataStore::view`], and calls [`View::answer`].
//!
//! Each feature has a directory with its queries, its rules in `apply`, and its own `tables`, if any. The
//! top-level `tables` defines the stored format, and the tables that features share. A feature's part of the
//! summary (usually `state`) and of a transaction has fields that are private to it, so other features go
//! through its methods.
//!
//! Invariants:
//!
//! - `apply` is deterministic: it uses no clock and no randomness, and iterates only in key order. All nodes
//!   have the same rows at the same log index.
//! - A rejection ([`quorumfs_proto::FsError`]) is a result and is stored. A [`StorageFault`] stops the node
//!   and never becomes a result.
//! - `chunks` counts exactly the extents that reference each chunk, in live files and in the snapshot
//!   history. At zero, the row is removed and the chunk is permanently dead.
//! - The work of a command is bounded by its own size and [`COMMAND_FREED_EXTENTS_MAX`]. Unlinks and large
//!   truncations free their data in later steps. A write that would replace too many extents returns
//!   [`ApplyResult::TooFragmented`], and the leader proposes it again after merging them.
//!
//! This crate is synchronous, and knows nothing about consensus or the network. It references chunks but does
//! not store their data.

mod apply;
pub mod backups;
mod command;
mod compaction;
mod content;
mod extras;
mod fates;
mod fault;
pub mod identities;
mod invariants;
mod journal;
mod limits;
mod lineage;
mod locks;
pub mod machines;
mod namespace;
mod objects;
mod omissions;
pub mod people;
mod places;
mod query_cost;
mod quotas;
mod sessions;
mod settings;
pub mod simulation;
mod snapshots;
mod store;
mod tables;
mod tokens;
mod unlinked;
mod view;

#[cfg(test)]
mod tests;

pub use command::{
    Applied, ApplyResult, Effects, InlineChunk, LeaseRecordChange, LogBody, LogCommand, Place, Relocation,
    SessionKey, TooFragmented, UnlinkedReply,
};
pub use compaction::fragments::{Run, Runs};
pub use compaction::survey::{Move, Plan, Prepared, Survey, SurveyCursor};
pub use fault::{Failure, StorageFault};
pub use journal::steps::{TrimPlan, TrimStep};
pub use journal::trimmer::JournalTrimmer;
pub use limits::{CALL_FREED_EXTENTS_MAX, COMMAND_FREED_EXTENTS_MAX, RECLAIM_WORK_MAX, level};
pub use lineage::{EntryKind, Lineage, LogPoint};
pub use namespace::names::{ChunkFiles, FileSearch, NamedFile};
pub use namespace::usage::{CountedTrees, Usage};
pub use sessions::mounts::AbsentMount;
pub use sessions::write_leases::RecordedLeases;
pub use snapshots::pruning::Garbage;
pub use snapshots::retained::{Retained, RetainingDirectory, SnapshotSpace};
pub use snapshots::retention::{ClockReading, ObservedClock, RetentionRecord, ScheduleState};
pub use store::check::{CheckCursor, Checked};
pub use store::raft_snapshot::{Installation, RaftSnapshot, Received, Row};
pub use store::summary::NamedChange;
pub use store::{Batch, MetadataOptions, MetadataStore};
pub use tables::{ChunkRecord, Position, Replicas, SessionRecord};
pub use tokens::anchor::Anchor;
pub use tokens::credential::{Credential, TokenReach};
pub use tokens::layouts::Token;
pub use tokens::link_targets::{LinkState, LinkTarget};
pub use tokens::links::Link;
pub use tokens::logins::EndedLogins;
pub use tokens::teams::TeamMount;
pub use tokens::{ClusterKey, MountToken, TokenId, TokenScope};
pub use unlinked::queries::{Freeing, UnlinkedPage};
pub use view::View;
