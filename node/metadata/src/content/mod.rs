//! The extents of files.

pub(crate) mod apply;
mod extents;
