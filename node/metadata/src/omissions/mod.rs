//! Directories that are excluded from snapshots, and purged paths.

pub(crate) mod apply;
pub(crate) mod index;
mod queries;
pub(crate) mod tables;
