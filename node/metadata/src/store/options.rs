//! Options of a metadata store.

/// The default size limit of the active overlay. Flushing an overlay of this size takes about a second.
const OVERLAY_BYTES_MAX: u64 = 64 << 20;
/// The default size of redb's page cache. The kernel also caches the file, so a miss usually costs only two cached reads and a
/// checksum.
const CACHE_BYTES: usize = 96 << 20;

/// Options of a metadata store.
#[derive(Clone, Copy, Debug)]
pub struct MetadataOptions {
    /// Above this many bytes of overlay, callers of [`Batch::apply`](crate::Batch::apply) should wait for a flush.
    pub overlay_bytes_max: u64,
    /// Memory for the database's page cache.
    pub cache_bytes: usize,
}

impl Default for MetadataOptions {
    fn default() -> MetadataOptions {
        MetadataOptions {
            overlay_bytes_max: OVERLAY_BYTES_MAX,
            cache_bytes: CACHE_BYTES,
        }
    }
}
