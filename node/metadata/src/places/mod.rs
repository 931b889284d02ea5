//! Places, which lead from an inode to its names. They begin at [`crate::level::PLACES`].
//!
//! An inode's record has one [`InodePlace`](crate::tables::InodePlace), and the table `further_places` has
//! the others of a file with hard links. `apply` keeps both in step with the directory entries, and
//! `filling` adds those of older entries.
//!
//! Invariants:
//! - Each entry has a place, unless the filling has yet to reach it. Names of one file that have the same
//!   directory and cookie share theirs.
//! - Each place of a linked inode has an entry. An inode without a name keeps its last place.
//! - A file has rows in `further_places` only if its record has a place, which is not among them.
//! - Snapshots preserve the place in a record, but not the rows. A record that was saved before the filling
//!   has no place.

pub(crate) mod apply;
pub(crate) mod filling;
pub(crate) mod invariants;
mod queries;
pub(crate) mod tables;
