//! Capacity and free space of the chunk store's disk.

/// Space for data, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Size of the filesystem; under a quota, the space that the store occupies plus the free space.
    pub capacity_bytes: u64,
    /// Free space of the filesystem, or of its quota.
    pub available_bytes: u64,
    /// Space that the store would use for data: the free space less the reserve, plus unused preallocations.
    pub space_bytes: u64,
}
