//! Mounts overwrite scattered blocks of an image that has a clone and a snapshot, which keeps compaction busy
//! during the faults.
//!
//! Each block is always written with the same bytes. Whichever writes survive, every read must therefore
//! return the original image.

use bytes::Bytes;
use quorumfs_proto::Name;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotKind};

use super::{Program, Work};
use crate::files::{Mount, Outcome};
use crate::time::sleep_up_to;

pub const PATH: &str = "/images";
/// The image, its clone, and the image in the snapshot.
const FILES: [&str; 3] = ["/images/disk", "/images/clone", "/images/.snapshots/images/disk"];
const BLOCK_BYTES: usize = 1024;
const BLOCKS: usize = 96;

pub struct Images(Bytes);

impl Images {
    pub fn new() -> Images {
        let words = 0..(BLOCKS * BLOCK_BYTES / 4) as u32;
        Images(words.flat_map(u32::to_le_bytes).collect())
    }

    async fn overwrite(&self, mount: &Mount, path: &str) -> Outcome {
        mount
            .with_file(path, libc::O_WRONLY, async |file| {
                for _ in 0..BLOCKS / 4 {
                    let at = rand::random_range(0..BLOCKS) * BLOCK_BYTES;
                    file.write_at(at, self.0.slice(at..at + BLOCK_BYTES)).await?;
                }
                file.fsync().await
            })
            .await
    }

    pub async fn check(&self, mount: &Mount, path: &str) -> Outcome {
        let bytes = mount
            .with_file(path, libc::O_RDONLY, async |file| file.bytes().await)
            .await?;
        assert!(bytes == self.0, "P1: {path} has wrong bytes");
        Ok(())
    }
}

impl Program for Images {
    fn path(&self) -> &'static str {
        PATH
    }

    fn may_conflict(&self) -> bool {
        true
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            mount.mkdir(PATH).await?;
            mount
                .with_file(FILES[0], libc::O_WRONLY | libc::O_EXCL, async |file| {
                    file.write_at(0, self.0.clone()).await
                })
                .await?;
            self.overwrite(mount, FILES[0]).await?;
            mount.copy(FILES[0], FILES[1]).await?;
            let action = SnapshotAction::Create(Name::new(&b"images"[..])?, SnapshotKind::Manual);
            mount.fs.snapshots().administer(action).await.map(drop)
        })
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            sleep_up_to(1_500).await;
            self.overwrite(mount, FILES[rand::random_range(0..2)]).await?;
            self.check(mount, FILES[rand::random_range(0..FILES.len())]).await
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            for path in FILES {
                self.check(mount, path).await?;
            }
            Ok(())
        })
    }
}
