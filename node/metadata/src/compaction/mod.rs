//! Compaction and defragmentation.

pub(crate) mod apply;
pub(crate) mod fragments;
mod relocation;
pub(crate) mod survey;
pub(crate) mod tables;
