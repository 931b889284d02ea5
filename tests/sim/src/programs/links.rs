//! One mount links a new file into a directory of its own while the others unlink that file: a link that
//! succeeds keeps the data (P1, P5).

use std::collections::BTreeSet;

use parking_lot::Mutex;
use quorumfs_proto::FsError;

use super::survivors::Survivors;
use super::{Program, Work};
use crate::bursts;
use crate::content::unique;
use crate::files::{Mount, Outcome};
use crate::time::{next_round, sleep_up_to};

const PATH: &str = "/links";
const ROUND_MS: u64 = 500;
const LENGTH_BYTES: usize = 100;
const UNLINK_ATTEMPTS: usize = 6;

#[derive(Default)]
pub struct Links {
    /// The rounds that have a linker, which is the first mount to arrive.
    rounds: Mutex<BTreeSet<u64>>,
    survivors: Survivors,
}

impl Links {
    async fn link(&self, mount: &Mount, source: &str) -> Outcome {
        let value = unique();
        let directory = format!("{PATH}/{}", mount.number);
        mount.mkdir_if_missing(&directory).await?;
        let link = format!("{directory}/{value}");
        mount.create(source, value, LENGTH_BYTES).await?;
        let inode = mount.stat(source, |file| file.inode).await?;
        mount.link(inode, &link).await?;
        self.survivors.closed(&link, value, mount.risk.receipt());
        bursts::note_end();
        Ok(())
    }
}

async fn unlink(mount: &Mount, source: &str) -> Outcome {
    for _ in 0..UNLINK_ATTEMPTS {
        sleep_up_to(30).await;
        match mount.remove(source).await {
            Err(FsError::NotFound) => {}
            removed => return removed,
        }
    }
    Ok(())
}

impl Program for Links {
    fn path(&self) -> &'static str {
        PATH
    }

    fn needs_session(&self) -> bool {
        true
    }

    fn may_conflict(&self) -> bool {
        true
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(mount.mkdir(PATH))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let round = next_round(ROUND_MS).await;
            let source = format!("{PATH}/source-{round}");
            let is_linker = self.rounds.lock().insert(round);
            if !is_linker {
                return unlink(mount, &source).await;
            }
            match self.link(mount, &source).await {
                // The unlink came first.
                Err(FsError::NotFound | FsError::Stale) => Ok(()),
                linked => linked,
            }
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(self.survivors.check(mount, PATH))
    }
}
