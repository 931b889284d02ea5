//! All mounts keep the same 200 files open, and write to alternating halves of them while they also defer
//! other changes. More commits then wait for write leases than a session has lanes, and the recalls must
//! still be answered (P6).

use super::{Program, Work};
use crate::content::{self, unique};
use crate::files::{File, Mount, Outcome};
use crate::time::{next_round, sleep_ms};

const PATH: &str = "/crowd";
const FILES: usize = 200;
const ROUNDS: u64 = 4;
/// Longer than written data waits for its commit, and shorter than an idle lease is kept after that.
const ROUND_MS: u64 = 1_000;
const BLOCK_BYTES: usize = 16;

pub struct Crowd;

/// Returns the place of this mount's block in each file.
fn offset_of(mount: &Mount) -> usize {
    mount.number as usize * BLOCK_BYTES
}

/// Keeps the write-back queue from being empty while the written data is committed.
async fn rename_repeatedly(mount: &Mount, directory: &str) -> Outcome {
    let names = [format!("{directory}/one"), format!("{directory}/other")];
    sleep_ms(ROUND_MS * 7 / 10).await;
    for turn in 0..60 {
        mount.rename(&names[turn % 2], &names[(turn + 1) % 2]).await?;
        sleep_ms(3).await;
    }
    Ok(())
}

async fn write_in_rounds(mount: &Mount, files: &[File<'_>]) -> Outcome {
    let value = unique();
    let directory = format!("{PATH}/own-{}", unique());
    let block = content::of(value, BLOCK_BYTES);
    mount.mkdir(&directory).await?;
    mount
        .create(&format!("{directory}/one"), value, BLOCK_BYTES)
        .await?;
    let mut half = 0;
    for _ in 0..ROUNDS {
        half = (next_round(ROUND_MS).await + u64::from(mount.number)) as usize % 2;
        for file in files.iter().skip(half).step_by(2) {
            file.write_at(offset_of(mount), block.clone()).await?;
        }
        rename_repeatedly(mount, &directory).await?;
    }
    files[half].fsync().await?;
    let found = files[half].read_at(offset_of(mount), BLOCK_BYTES).await?;
    assert_eq!(found, block, "P1: fsynced data is lost in {PATH}/{half}");
    Ok(())
}

impl Program for Crowd {
    fn path(&self) -> &'static str {
        PATH
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            mount.mkdir(PATH).await?;
            for number in 0..FILES {
                let path = format!("{PATH}/{number}");
                let flags = libc::O_WRONLY | libc::O_EXCL;
                mount.open(&path, flags).await?.close().await?;
            }
            Ok(())
        })
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let mut files = Vec::new();
            for number in 0..FILES {
                files.push(mount.open(&format!("{PATH}/{number}"), libc::O_RDWR).await?);
            }
            let mut outcome = write_in_rounds(mount, &files).await;
            for file in files {
                outcome = outcome.and(file.close().await);
            }
            outcome
        })
    }

    /// The steps check their own data, and every run checks pauses and evictions.
    fn check_result<'a>(&'a self, _mount: &'a Mount) -> Work<'a> {
        Box::pin(async { Ok(()) })
    }
}
