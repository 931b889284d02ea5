//! Snapshots, their history and their retention.

pub(crate) mod apply;
pub(crate) mod directories;
pub(crate) mod locks;
pub(crate) mod past;
pub(crate) mod presence;
pub(crate) mod pruning;
mod renames;
pub(crate) mod retained;
pub(crate) mod retention;
pub(crate) mod state;
pub(crate) mod tables;
mod versions;
