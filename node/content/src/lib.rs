//! The chunk store: immutable chunks in append-only segment files on this node's disk.
//!
//! - [`ContentStore::put`] queues a chunk for the I/O thread. The thread appends it to the active segment
//!   with one `pwritev`, updates the index, and flushes once for all waiting puts.
//! - [`ContentStore::read`] looks the chunk up in the index, and verifies its header and the requested
//!   blocks.
//! - [`ContentStore::discard`] removes chunks from the index, marks their records dead, flushes the marks,
//!   and only then punches holes.
//!
//! `record` defines the format, and `segment` manages one file. At startup, `saved_index` fills `index`,
//! whose map is in `places`. `scan` opens the remaining segments, and `salvage` handles unreadable ones.
//! `writer`, `direct` and `io_thread` append and flush, and `fault` remembers a failed flush. `store`,
//! `reclaim` and `rewrite` implement the public interface. `read_only` keeps a store readable when its
//! filesystem refuses writes.
//!
//! This crate does not read metadata. It frees a chunk only with a [permit](quorumfs_planner::gate::Discard),
//! or once it has written the same chunk again itself.
//!
//! Inline data of commands is stored here too, rather than in metadata rows. A row of 4 KiB would occupy
//! 8 KiB on every node, in a database file that never shrinks. Audits, integrity checks and Raft snapshots
//! would all have to read it, and on a full disk, the flush that allows the log to be purged would need space
//! for it. Rows would also be no faster, because this store postpones punching holes for small dead chunks
//! until their segment is sealed.

mod direct;
mod elevator;
mod error;
mod fault;
mod index;
mod io_thread;
mod options;
mod places;
mod quarantine;
mod read_only;
mod reading;
mod reclaim;
mod record;
mod rewrite;
mod salvage;
mod saved_index;
mod scan;
mod segment;
mod store;
#[cfg(test)]
mod tests;
mod writer;

pub use error::{ContentError, Stopped};
pub use options::{ContentOptions, Unlisted};
pub use reclaim::Quarantined;
pub use rewrite::{Activity, Rewritten};
pub use store::{ChunkPlace, ContentStore, FlushCounts, OpenReport};
pub use writer::{COMPACTION_COUNTER_MIN, Space};
