//! The deterministic rules for compaction and defragmentation.

pub(crate) mod relocation;
pub(crate) mod rewrite;
