//! Mounts increment a counter file under a lock. No value is issued twice and the counter never decreases,
//! even if a lock holder's session ends (P5).

use std::collections::BTreeSet;

use parking_lot::Mutex;
use quorumfs_proto::Query;
use rand::{random_bool, random_range};

use super::{Program, Work};
use crate::files::{File, Mount, Outcome};
use crate::time::{sleep_up_to, wait_until};

pub const PATH: &str = "/counter";
const LENGTH_BYTES: usize = 100;

/// The numbers whose `fsync` has succeeded.
#[derive(Default)]
pub struct Counter(Mutex<BTreeSet<u32>>);

impl Counter {
    async fn count(&self, file: &File<'_>) -> Outcome {
        let least = self.0.lock().last().copied().unwrap_or(0);
        file.lock().await?;
        let found = file.read().await?[0];
        assert!(found >= least, "P5: {PATH} went back from {least} to {found}");
        sleep_up_to(100).await;
        file.write(found + 1, LENGTH_BYTES).await?;
        sleep_up_to(300).await;
        if random_bool(0.5) {
            file.fsync().await?;
        }
        file.unlock().await?;
        sleep_up_to(300).await;
        file.fsync().await?;
        assert!(
            self.0.lock().insert(found + 1),
            "P5: two holders of the lock on {PATH} counted on from {found}"
        );
        Ok(())
    }
}

impl Program for Counter {
    fn path(&self) -> &'static str {
        PATH
    }

    fn needs_session(&self) -> bool {
        true
    }

    fn may_be_rejected(&self) -> bool {
        false
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(mount.create(PATH, 0, LENGTH_BYTES))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(mount.with_file(PATH, libc::O_RDWR, async |file| {
            for _ in 0..random_range(1..=3) {
                self.count(file).await?;
            }
            Ok(())
        }))
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            wait_until("no lock is left", async || {
                let locks = mount
                    .on("locks of", PATH, async |inode| {
                        mount.fs.metadata().ask(Query::locks(inode)).await
                    })
                    .await?;
                anyhow::ensure!(
                    locks.held.is_empty() && locks.queue.is_empty() && locks.delegate.is_none(),
                    "{locks:?}"
                );
                Ok(())
            })
            .await;
            self.step(mount).await
        })
    }
}
