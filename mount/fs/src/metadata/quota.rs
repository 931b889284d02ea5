//! The free space that statfs(2) reports, taking directory quotas into account.
//!
//! Windows asks for the free space before it copies each file. So that the files still share their commits,
//! the query does not wait for the write-back queue, and its reply is reused until the queue has moved on.

use std::time::{Duration, Instant};

use futures::future::{FutureExt as _, join};
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::lease::Allowance;
use quorumfs_proto::query::Space;
use quorumfs_proto::quota::Quota;
use quorumfs_proto::{FsError, InodeNumber, Query};

use super::Metadata;
use crate::kernel::interrupt::interruptible;
use crate::state::queue::Entry;

/// The cluster's last reply about the free space.
#[derive(Clone, Debug)]
pub(super) struct RecentSpace {
    /// The inode whose quotas it includes, and the last entry of the queue that it includes.
    basis: (InodeNumber, u64),
    at: Instant,
    space: Space,
    quotas: Vec<Quota>,
}

impl Metadata {
    /// Returns the space that is free for `inode` once the deferred changes are committed.
    pub(crate) async fn free_space(&self, inode: InodeNumber) -> Result<FreeSpace, FsError> {
        let basis = {
            let queue = &self.mount.leases.lock().queue;
            // A new inode does not exist in the cluster yet, but the directory of its quota does.
            let counted_in = match self.write_back.own_quota(queue, inode) {
                Some(quota) => Some(quota.unwrap_or(self.mount.options.root)),
                None => (!queue.creates(inode)).then_some(inode),
            };
            counted_in
                .filter(|_| queue.only_adds())
                .map(|inode| (inode, queue.decided()))
        };
        // The query of quotas fails for an inode that is gone, but the disks still have space to report.
        let Some(basis) = basis else {
            let (space, quotas) = futures::join!(self.ask(Query::space()), self.ask(Query::quotas(inode)));
            return Ok(FreeSpace::of(space?, &quotas.unwrap_or_default()));
        };
        let age_max = Duration::from_millis(self.mount.options.dirty_age_ms);
        let growth = self.queued_growth();
        let recent = self.recent_space.lock().clone();
        let RecentSpace {
            mut space,
            mut quotas,
            ..
        } = match recent.filter(|recent| recent.basis == basis && recent.at.elapsed() < age_max) {
            Some(recent) => recent,
            None => {
                let cluster = &self.mount.cluster;
                let queries = join(cluster.ask(Query::space()), cluster.ask(Query::quotas(basis.0)));
                let (space, quotas) = interruptible(queries.map(Ok)).await?;
                let reply = RecentSpace {
                    basis,
                    at: Instant::now(),
                    space: space?,
                    quotas: quotas.unwrap_or_default(),
                };
                self.recent_space.lock().insert(reply).clone()
            }
        };
        for (innermost, growth) in growth {
            space.available_bytes = space.available_bytes.saturating_sub(growth.bytes);
            space.inodes += growth.inodes;
            for quota in quotas
                .iter_mut()
                .skip_while(|quota| Some(quota.directory) != innermost)
            {
                quota.used.bytes += growth.bytes;
                quota.used.inodes += growth.inodes;
            }
        }
        Ok(FreeSpace::of(space, &quotas))
    }

    /// Returns what each entry of the queue adds, with the innermost quota that counts it.
    fn queued_growth(&self) -> Vec<(Option<InodeNumber>, Allowance)> {
        let queue = &self.mount.leases.lock().queue;
        let growth = queue.entries().iter().filter_map(|(_, entry)| match entry {
            Entry::Change(change) => Some((change.created?.1, Allowance { bytes: 0, inodes: 1 })),
            Entry::Content { file, bytes, .. } => {
                let quota = self.write_back.own_quota(queue, file.inode).flatten();
                Some((
                    quota,
                    Allowance {
                        bytes: *bytes,
                        inodes: 0,
                    },
                ))
            }
        });
        growth.collect()
    }
}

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
    fn of(space: Space, quotas: &[Quota]) -> FreeSpace {
        let mut free = FreeSpace {
            capacity_bytes: space.capacity_bytes,
            free_bytes: space.available_bytes,
            available_bytes: space.available_bytes,
            inodes: space.inodes,
            free_inodes: None,
        };
        quotas.iter().for_each(|quota| free.limit(quota));
        free
    }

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
