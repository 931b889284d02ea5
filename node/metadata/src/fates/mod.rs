//! Remembers the permissions and the directory with which an inode was deleted, for as long as a snapshot has
//! it, and reports its [fate](quorumfs_proto::fate). It begins at [`crate::level::PLACES`].
//!
//! The *last state* of an inode comes from the first of these that exists:
//!
//! 1. Its record, while that has links.
//! 2. Its row in `last_states`.
//! 3. Its record without links, until it is freed.
//! 4. The newest of its records that snapshots have.
//!
//! Most files are deleted as the snapshots show them, and need no row. The others get theirs when they are
//! freed, or when a new version replaces them.
//!
//! Invariant: a row in `last_states` belongs to an inode that has a record, live or in the history.

pub(crate) mod apply;
mod queries;
pub(crate) mod saves;
pub(crate) mod succession;
pub(crate) mod tables;
