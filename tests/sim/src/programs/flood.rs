//! Writes enough inline data to rotate and purge the log, so that a new or lagging node needs a Raft snapshot
//! (P7, P8).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI32, Ordering::Relaxed};
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::join_all;
use parking_lot::Mutex;
use quorumfs_machines::elapsed;
use quorumfs_proto::limits::INLINE_BYTES_MAX;

use super::{Program, Work};
use crate::content::unique;
use crate::files::{Mount, Outcome};
use crate::linearizable::History;

const PATH: &str = "/flood";
const FILES: usize = 8;
const LENGTH_BYTES: usize = INLINE_BYTES_MAX as usize;
/// Enough to fill six log files on the simulated disks.
const WRITES: i32 = 1_500;

#[derive(Default)]
pub struct Flood {
    writes_begun: AtomicI32,
    files: Mutex<BTreeMap<String, History>>,
}

impl Flood {
    /// Records that `write` writes `value`.
    async fn noted(&self, path: &str, value: u32, write: impl Future<Output = Outcome>) -> Outcome {
        let began = elapsed();
        self.files
            .lock()
            .entry(path.to_owned())
            .or_default()
            .begin_write(value, began);
        write.await.inspect(|()| self.returned(path, value, began))
    }

    fn returned(&self, path: &str, value: u32, began: Duration) {
        let verdict = self
            .files
            .lock()
            .entry(path.to_owned())
            .or_default()
            .returned(value, began, elapsed());
        assert_eq!(verdict, Ok(()), "P1: {path} has lost a write");
    }
}

async fn for_all_files(work: impl AsyncFn(String) -> Outcome) -> Outcome {
    join_all((0..FILES).map(|number| work(format!("{PATH}-{number}"))))
        .await
        .into_iter()
        .collect()
}

impl Program for Flood {
    fn path(&self) -> &'static str {
        PATH
    }

    fn may_conflict(&self) -> bool {
        true
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(for_all_files(async |path| {
            self.noted(&path, 0, mount.create(&path, 0, LENGTH_BYTES)).await
        }))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(for_all_files(async |path| {
            mount
                .with_file(&path, libc::O_WRONLY, async |file| {
                    while self.writes_begun.fetch_add(1, Relaxed) < WRITES {
                        let value = unique();
                        self.noted(
                            &path,
                            value,
                            file.write(value, LENGTH_BYTES).and_then(|()| file.fsync()),
                        )
                        .await?;
                    }
                    Ok(())
                })
                .await
        }))
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(for_all_files(async |path| {
            let began = elapsed();
            self.returned(&path, mount.read(&path).await?[0], began);
            Ok(())
        }))
    }
}
