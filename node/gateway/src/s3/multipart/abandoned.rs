//! Removes uploads that have received no part for seven days.
//!
//! Invariant: an upload is removed only if two consecutive passes find it overdue and unchanged. A wrong date
//! therefore cannot end an upload that is making progress.

use std::collections::BTreeMap;
use std::time::Duration;

use quorumfs_proto::{InodeNumber, Timestamp};

use super::upload::{Upload, prune};
use crate::files::access::{Caller, if_exists};
use crate::files::{Gateway, Rights};
use crate::s3::syntax::error::S3Error;

const IDLE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The search for abandoned multipart uploads.
#[derive(Debug, Default)]
pub struct AbandonedUploads {
    /// The directories of the uploads that the last pass found overdue, with their versions.
    overdue: BTreeMap<InodeNumber, u64>,
}

impl AbandonedUploads {
    /// Makes one pass over `buckets`. Errors are logged, and later passes try again.
    #[quorumfs_macros::compiled_once]
    pub async fn pass(&mut self, gateway: &Gateway, buckets: Vec<InodeNumber>, now: Timestamp) {
        let before = std::mem::take(&mut self.overdue);
        for bucket in buckets {
            if let Err(error) = self.search(gateway, bucket, now, &before).await {
                tracing::warn!(%bucket, error = %error.message, "cannot remove abandoned S3 uploads");
            }
        }
    }

    async fn search(
        &mut self,
        gateway: &Gateway,
        bucket: InodeNumber,
        now: Timestamp,
        before: &BTreeMap<InodeNumber, u64>,
    ) -> Result<(), S3Error> {
        let access = Caller::internal(&gateway.0, Rights::unchecked(&[]))
            .access()
            .await?;
        let mut removals = Vec::new();
        Upload::for_each(&access, bucket, |upload| {
            let directory = &upload.directory;
            if directory.ctime.plus(IDLE_MAX) <= now {
                self.overdue.insert(directory.inode, directory.content_version);
                if before.get(&directory.inode) == Some(&directory.content_version) {
                    removals.push((vec![upload.unchanged(), upload.removal()], upload.key));
                }
            }
        })
        .await?;
        for (operations, key) in removals {
            if if_exists(access.apply(operations).await)?.is_some() {
                tracing::info!(%bucket, ?key, "removed an S3 upload that was idle for seven days");
            }
        }
        prune(&access, bucket).await;
        Ok(())
    }
}
