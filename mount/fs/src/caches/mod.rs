//! What a mount keeps in memory: copies, each of which may be dropped at any time.
//!
//! - [`chunk_cache`]: bytes of chunks. Chunks are immutable, so entries are never stale.
//! - [`extent_cache`]: the extents of one open file at one version of its content.
//! - [`known_names`]: the names of one directory, as far as they are known.
//! - [`lease_view`]: attributes, names and extents under the leases of this session.
//! - [`page_tail`]: the kernel's pages beyond the end of a file.
//! - [`page_versions`]: the content version of the kernel's pages of a file.
//!
//! These modules do no I/O: their callers ask the cluster and send the commands.

pub(crate) mod chunk_cache;
pub mod extent_cache;
pub(crate) mod known_names;
pub(crate) mod lease_view;
pub(crate) mod page_tail;
pub(crate) mod page_versions;
