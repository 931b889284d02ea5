//! What a mount keeps in memory: answers of the cluster, and changes that it holds back, of which there is no other copy.
//!
//! - [`attribute_changes`]: the rules of changes of attributes.
//! - [`chunk_cache`]: bytes of chunks. Chunks are immutable, so entries are never stale.
//! - [`extent_cache`]: the extents of one open file at one version of its content.
//! - [`held_changes`]: changes that took effect here, and that the cluster does not know yet.
//! - [`held_files`]: new files whose names the cluster does not know yet.
//! - [`known_names`]: the names of one directory, as far as they are known.
//! - [`lease_view`]: attributes, names and extents under the leases of this session.
//! - [`page_tail`]: the kernel's pages beyond the end of a file.
//! - [`page_versions`]: the content version of the kernel's pages of a file.
//!
//! These modules do no I/O: their callers ask the cluster and send the commands.

pub mod attribute_changes;
pub mod chunk_cache;
pub mod extent_cache;
pub mod held_changes;
pub mod held_files;
pub mod known_names;
pub mod lease_view;
pub mod page_tail;
pub mod page_versions;
