//! The journal of changes, from [`crate::level::JOURNAL`] on. [`quorumfs_proto::journal`] has its terms.
//!
//! Invariants:
//! - A log entry has at most one row of events, and a rejected command has none.
//! - `journal_segments` has all [`segments::segment_keys`] of each row.
//! - Each actor that a row, an act or a gap names has a row in `journal_actors`.
//! - Snapshots preserve none of these tables.

pub(crate) mod apply;
pub(crate) mod gaps;
pub(crate) mod invariants;
pub(crate) mod purge;
mod queries;
pub(crate) mod segments;
mod start;
pub(crate) mod state;
pub(crate) mod steps;
pub(crate) mod tables;
pub(crate) mod topics;
mod trim;
pub(crate) mod trimmer;
