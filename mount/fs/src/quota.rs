//! Quotas of directories, and the space that programs are told of.

use quorumfs_proto::quota::{Quota, QuotaLimits};
use quorumfs_proto::{FsError, InodeNumber, Operation, Query};

use super::{Cluster, Filesystem};

/// The space that a directory has, as statfs(2) tells it: what its quotas permit, or else that of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeSpace {
    /// Bytes of content that there can be.
    pub capacity_bytes: u64,
    /// Bytes of it that are not used.
    pub free_bytes: u64,
    /// Bytes that can be written: never more than the disks have.
    pub available_bytes: u64,
    /// Inodes in use.
    pub inodes: u64,
    /// Inodes that can be created, if that is limited.
    pub free_inodes: Option<u64>,
}

impl FreeSpace {
    /// Reduces the room to what `quota` permits.
    fn limit(&mut self, quota: &Quota) {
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

impl<C: Cluster> Filesystem<C> {
    /// Returns the quota of a directory.
    ///
    /// # Errors
    /// [`FsError::NoAttribute`] if it has none of its own.
    pub async fn quota(&self, directory: InodeNumber) -> Result<Quota, FsError> {
        let quotas = self.ask(Query::quotas(directory)).await?;
        let innermost = quotas.into_iter().next();
        innermost
            .filter(|quota| quota.directory == directory)
            .ok_or(FsError::NoAttribute)
    }

    /// Limits what a directory may hold, or no longer.
    ///
    /// # Errors
    /// [`FsError::NotDirectory`]; [`FsError::NoAttribute`] if there is no quota to remove; [`FsError::NoSpace`] if there are
    /// too many.
    pub async fn set_quota(
        &self,
        directory: InodeNumber,
        limits: Option<QuotaLimits>,
    ) -> Result<(), FsError> {
        self.writable()?;
        let set = Operation::SetQuota { directory, limits };
        self.mutate(set).await.map(|_| ())
    }

    /// Returns the space that an inode and its neighbours have.
    pub async fn room(&self, inode: InodeNumber) -> Result<FreeSpace, FsError> {
        let (space, quotas) = futures::join!(self.ask(Query::space()), self.ask(Query::quotas(inode)));
        let space = space?;
        let mut room = FreeSpace {
            capacity_bytes: space.capacity_bytes,
            free_bytes: space.available_bytes,
            available_bytes: space.available_bytes,
            inodes: space.inodes,
            free_inodes: None,
        };
        // A leader of an earlier version does not know the question.
        let quotas = quotas.unwrap_or_default();
        quotas.iter().for_each(|quota| room.limit(quota));
        Ok(room)
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::quota::QuotaUse;

    use super::*;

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
