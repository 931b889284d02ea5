//! What a mount must remember about its files and its uncommitted changes. Unlike [`crate::caches`], this
//! state cannot be fetched again. These modules do no I/O, and know neither the cluster nor the handles.

pub(crate) mod base;
pub mod buffer;
pub(crate) mod drain_limit;
pub(crate) mod failures;
pub(crate) mod flights;
pub(crate) mod group;
pub(crate) mod pending;
pub(crate) mod queue;
pub(crate) mod recent_lookups;
pub(crate) mod space;
pub(crate) mod tenure;
pub(crate) mod unlinked;
pub(crate) mod writers;
