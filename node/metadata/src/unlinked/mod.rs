//! Inodes without a name, until their data is freed.

pub(crate) mod apply;
mod dormant;
mod marks;
pub(crate) mod queries;
pub(crate) mod state;
