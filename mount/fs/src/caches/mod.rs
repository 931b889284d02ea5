//! The in-memory caches of a mount. Their entries may be evicted at any time. These modules do no I/O.

pub(crate) mod chunk_cache;
pub(crate) mod chunk_span;
pub mod extent_cache;
pub(crate) mod extras;
pub(crate) mod file_extents;
pub(crate) mod kernel_sizes;
pub(crate) mod known_names;
pub(crate) mod lease_view;
pub(crate) mod page_tail;
pub(crate) mod page_versions;

use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use quorumfs_proto::InodeNumber;

/// Creates a cache that keeps half of its `capacity` for new entries. By default, a full cache would evict
/// prefetched entries before their first use.
pub(crate) fn by_inode<V, W: Weighter<InodeNumber, V>>(
    capacity: usize,
    weighter: W,
) -> Cache<InodeNumber, V, W> {
    by_inode_bytes(capacity, 1, weighter)
}

/// Like [`by_inode`], for entries that weigh about `entry_bytes`.
pub(crate) fn by_inode_bytes<V, W: Weighter<InodeNumber, V>>(
    capacity: usize,
    entry_bytes: usize,
    weighter: W,
) -> Cache<InodeNumber, V, W> {
    let options = OptionsBuilder::new()
        .estimated_items_capacity(capacity / entry_bytes)
        .weight_capacity(capacity as u64)
        .hot_allocation(0.5)
        .build()
        .expect("both capacities are given");
    Cache::with_options(
        options,
        weighter,
        DefaultHashBuilder::default(),
        DefaultLifecycle::default(),
    )
}
