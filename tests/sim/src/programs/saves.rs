//! Editors save documents by rename, below a quota that some versions exceed. Either a call fails, or the new
//! version is in place, and a version that has lost data never replaces an intact one (P1).

use futures::FutureExt as _;
use quorumfs_proto::FsError;
use quorumfs_proto::quota::QuotaLimits;
use rand::random_bool;

use super::{Program, Work};
use crate::content::{some_length, unique, values_in};
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::processes::killable;
use crate::time::sleep_ms;

const PATH: &str = "/saves";
/// Marks a new file whose length is set before it is written, as Windows does.
const ANNOUNCED: &str = "-announced";
const QUOTA_BYTES: usize = 400_000;

/// The order of a save's calls after the write.
#[derive(Clone, Copy)]
enum Method {
    SyncCloseRename,
    RenameClose,
    /// As `echo >new && sync new && mv new old` in a shell, which ignores the result of `close`.
    CloseSyncRename,
}

pub struct Saves {
    /// Whether some versions exceed the quota. They are too large for a slow uplink.
    pub has_large_files: bool,
}

impl Saves {
    async fn save(&self, mount: &Mount, new: &str, document: &str, value: u32) -> Outcome {
        let is_large = self.has_large_files && random_bool(0.3);
        let length = if is_large { QUOTA_BYTES + 1 } else { some_length() };
        let method = one_of(&[
            Method::SyncCloseRename,
            Method::RenameClose,
            Method::CloseSyncRename,
        ]);
        let file = mount.open(new, libc::O_WRONLY | libc::O_EXCL).await?;
        let written = async {
            if new.ends_with(ANNOUNCED) {
                file.truncate(length as u64).await?;
            }
            file.write(value, length).await?;
            if random_bool(0.3) {
                // The data is committed in the background meanwhile.
                sleep_ms(1_200).await;
            }
            match method {
                Method::SyncCloseRename => file.fsync().await,
                Method::RenameClose => mount.rename(new, document).await,
                Method::CloseSyncRename => Ok(()),
            }
        };
        let written = written.await;
        let closed = file.close().await;
        written?;
        match method {
            Method::RenameClose => return Ok(()),
            Method::SyncCloseRename => closed?,
            Method::CloseSyncRename => {
                let syncing = mount.with_file(new, libc::O_RDONLY, async |file| file.fsync().await);
                syncing.await?;
            }
        }
        mount.rename(new, document).await
    }
}

impl Program for Saves {
    fn path(&self) -> &'static str {
        PATH
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            mount.mkdir(PATH).await?;
            let limits = QuotaLimits {
                bytes: Some(QUOTA_BYTES as u64),
                inodes: None,
            };
            let limit = async |inode| mount.fs.set_quota(inode, Some(limits)).await;
            mount.on("quota of", PATH, limit).await
        })
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let value = unique();
            let suffix = if random_bool(0.3) { ANNOUNCED } else { "" };
            let new = format!("{PATH}/new-{value}{suffix}");
            let document = format!("{PATH}/document-{}", mount.number);
            let saved = killable(self.save(mount, &new, &document, value).boxed_local()).await;
            if saved == Some(Ok(())) {
                let found = mount.read(&document).await;
                // After an eviction, a deferred save may be rejected.
                assert!(
                    found == Ok(vec![value]) || mount.risk.may_be_evicted(),
                    "P1: {value} was saved without an error, but {document} has {found:?}"
                );
                return Ok(());
            }
            match mount.remove(&new).await {
                Ok(()) | Err(FsError::NotFound) => {}
                Err(error) => return Err(error),
            }
            saved
                .filter(|saved| *saved != Err(FsError::QuotaExceeded))
                .unwrap_or(Ok(()))
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            for name in mount.list(PATH).await? {
                let path = format!("{PATH}/{name}");
                let bytes = mount.with_file(&path, libc::O_RDONLY, async |file| file.bytes().await);
                let bytes = bytes.await?;
                // A save that was cut short may leave its zeros, but never in the document.
                if name.ends_with(ANNOUNCED) && bytes.iter().all(|byte| *byte == 0) {
                    continue;
                }
                let found = values_in(&path, &bytes);
                assert!(
                    found.len() == 1 || name.starts_with("new-"),
                    "P1: {PATH}/{name} was replaced by a file with {found:?}"
                );
            }
            Ok(())
        })
    }
}
