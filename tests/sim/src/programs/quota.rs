//! All mounts write below one tight quota: it is never exceeded without an eviction, and a successful close
//! is never dropped (P1).

use std::collections::VecDeque;

use parking_lot::Mutex;
use quorumfs_proto::FsError;
use quorumfs_proto::quota::QuotaLimits;
use rand::{random_bool, random_range};

use super::survivors::Survivors;
use super::{Program, Work};
use crate::bursts;
use crate::content::{some_length, unique};
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::risk::{Receipt, Risk};

pub const PATH: &str = "/quota";
const LIMITED: &str = "/quota/limited";

pub struct Quota {
    limits: QuotaLimits,
    /// All mounts that have written below the quota.
    writers: Mutex<Vec<&'static Risk>>,
    /// The files that were closed and not removed, with their values.
    files: Mutex<VecDeque<(String, u32, Receipt)>>,
    survivors: Survivors,
}

impl Quota {
    pub fn new() -> Quota {
        Quota {
            limits: QuotaLimits {
                bytes: Some(one_of(&[100_000, 400_000, 1_500_000])),
                inodes: one_of(&[None, Some(20), Some(80)]),
            },
            writers: Mutex::default(),
            files: Mutex::default(),
            survivors: Survivors::default(),
        }
    }

    /// Fills a fresh directory, which is made below the quota or moved there while it is empty.
    async fn write_burst(&self, mount: &Mount) -> Outcome {
        let name = unique();
        let directory = format!("{LIMITED}/{name}");
        if random_bool(0.3) {
            let outside = format!("{PATH}/{name}");
            mount.mkdir(&outside).await?;
            mount.rename(&outside, &directory).await?;
        } else {
            mount.mkdir(&directory).await?;
        }
        for _ in 0..random_range(1..=5) {
            let value = unique();
            let path = format!("{directory}/{value}");
            mount.create(&path, value, some_length()).await?;
            let receipt = mount.risk.receipt();
            self.survivors.closed(&path, value, receipt);
            self.files.lock().push_back((path, value, receipt));
        }
        bursts::note_end();
        Ok(())
    }

    /// Removes the oldest files, so that later bursts reach the limit again.
    async fn make_space(&self, mount: &Mount) -> Outcome {
        for _ in 0..3 {
            let oldest = self.files.lock().pop_front();
            let Some((path, value, receipt)) = oldest else {
                break;
            };
            self.survivors.release(value);
            match mount.remove(&path).await {
                Err(FsError::NotFound) => assert!(!receipt.is_binding(), "P1: a closed file is gone: {path}"),
                removed => removed?,
            }
        }
        Ok(())
    }

    fn check_limits(&self, bytes: u64, inodes: u64) {
        let is_within = self.limits.bytes.is_none_or(|limit| bytes <= limit)
            && self.limits.inodes.is_none_or(|limit| inodes <= limit);
        assert!(
            is_within || self.writers.lock().iter().any(|risk| risk.may_be_evicted()),
            "a quota is exceeded without an eviction: {bytes} bytes and {inodes} inodes in {:?}",
            self.limits
        );
    }

    async fn check_reported_use(&self, mount: &Mount) -> Outcome {
        let used = mount
            .on("use of", LIMITED, async |inode| {
                mount.fs.quota(inode).await.map(|quota| quota.used)
            })
            .await?;
        self.check_limits(used.bytes, used.inodes);
        Ok(())
    }
}

impl Program for Quota {
    fn path(&self) -> &'static str {
        PATH
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            mount.mkdir(PATH).await?;
            mount.mkdir(LIMITED).await?;
            mount
                .on("quota of", LIMITED, async |inode| {
                    mount.fs.set_quota(inode, Some(self.limits)).await
                })
                .await
        })
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            self.writers.lock().push(mount.risk);
            match self.write_burst(mount).await {
                Err(FsError::QuotaExceeded) => {
                    self.check_reported_use(mount).await?;
                    self.make_space(mount).await
                }
                written => written,
            }
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            self.survivors.check(mount, PATH).await?;
            // The files are counted here too, because the cluster's own count could be the bug.
            let (mut bytes, mut inodes) = (0, 0);
            for directory in mount.list(LIMITED).await? {
                inodes += 1;
                for name in mount.list(&format!("{LIMITED}/{directory}")).await? {
                    let path = format!("{LIMITED}/{directory}/{name}");
                    bytes += mount.stat(&path, |file| file.size).await?;
                    inodes += 1;
                }
            }
            self.check_limits(bytes, inodes);
            self.check_reported_use(mount).await
        })
    }
}
