//! The free space that statfs(2) reports, taking directory quotas into account.

use quorumfs_proto::quota::Quota;

/// The space of a directory: that of the cluster, reduced to the limits of its quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeSpace {
    /// The total capacity for file data.
    pub capacity_bytes: u64,
    /// The unused part of the capacity.
    pub free_bytes: u64,
    /// Bytes that can be written: never more than the disks have.
    pub available_bytes: u64,
    /// Inodes in use.
    pub inodes: u64,
    /// Inodes that can be created, if that is limited.
    pub free_inodes: Option<u64>,
}

impl FreeSpace {
    pub(crate) fn limit(&mut self, quota: &Quota) {
        if let Some(limit) = quota.limits.bytes.filter(|limit| *limit < self.capacity_bytes) {
            self.capacity_bytes = limit;
            self.free_bytes = limit.saturating_sub(quota.used.bytes);
            self.available_bytes = self.available_bytes.min(self.free_bytes);
        }
        if let Some(limit) = quota.limits.inodes {
            let free = limit.saturating_sub(quota.used.inodes);
            if self.free_inodes.is_none_or(|known| free < known) {
                self.free_inodes = Some(free);
                self.inodes = quota.used.inodes;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::quota::{QuotaLimits, QuotaUse};

    use super::*;
    use quorumfs_proto::InodeNumber;

    fn quota(bytes: (u64, u64), inodes: (u64, u64)) -> Quota {
        Quota {
            directory: InodeNumber::ROOT,
            limits: QuotaLimits {
                bytes: Some(bytes.1),
                inodes: Some(inodes.1),
            },
            used: QuotaUse {
                bytes: bytes.0,
                inodes: inodes.0,
            },
            is_counting: false,
        }
    }

    #[test]
    fn the_narrowest_quota_counts() {
        let cluster = FreeSpace {
            capacity_bytes: 1000,
            free_bytes: 50,
            available_bytes: 50,
            inodes: 77,
            free_inodes: None,
        };
        let mut room = cluster;
        room.limit(&quota((10, 100), (3, 10)));
        room.limit(&quota((20, 5000), (9, 11)));
        let expected = FreeSpace {
            capacity_bytes: 100,
            free_bytes: 90,
            available_bytes: 50,
            inodes: 9,
            free_inodes: Some(2),
        };
        assert_eq!(room, expected);
    }
}
