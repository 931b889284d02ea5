//! Inodes without a name, until their data is freed.

pub(crate) mod apply;
pub(crate) mod queries;
