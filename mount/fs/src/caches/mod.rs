//! The in-memory caches of a mount. Their entries may be evicted at any time. These modules do no I/O.

pub(crate) mod cell;
pub(crate) mod chunk_cache;
pub mod extent_cache;
pub(crate) mod known_names;
pub(crate) mod lease_view;
pub(crate) mod page_tail;
pub(crate) mod page_versions;
