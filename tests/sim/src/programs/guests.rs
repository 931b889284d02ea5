//! Each mount has a disk image, to whose blocks it sends concurrent direct writes, as a guest does. Every
//! write learns its fate: a block has the last write that succeeded, or a later one whose outcome is unknown,
//! but never one that was refused (P1).

use std::collections::BTreeMap;

use futures::future::join_all;
use parking_lot::Mutex;
use rand::{random_bool, random_range};

use super::{Program, Work};
use crate::content::{self, unique};
use crate::files::{File, Mount, Outcome};
use crate::plan::one_of;
use crate::time::sleep_up_to;

const PATH: &str = "/guests";
const BLOCKS: usize = 8;

/// The values that a block may have. `None` stands for zeros.
type Allowed = Vec<Option<u32>>;

pub struct Guests {
    /// Groups of the larger blocks exceed what a command carries inline.
    block_bytes: usize,
    images: Mutex<BTreeMap<u32, [Allowed; BLOCKS]>>,
}

impl Guests {
    pub fn new(has_large_files: bool) -> Guests {
        Guests {
            block_bytes: if has_large_files {
                one_of(&[4096, 12_000, 40_000])
            } else {
                512
            },
            images: Mutex::default(),
        }
    }

    fn of<T>(&self, owner: u32, block: usize, change: impl FnOnce(&mut Allowed) -> T) -> T {
        change(&mut self.images.lock().get_mut(&owner).expect("it was created")[block])
    }

    async fn create(&self, mount: &Mount, path: &str) -> Outcome {
        let flags = if mount.stat(path, drop).await.is_ok() {
            0
        } else {
            libc::O_EXCL
        };
        let size = (BLOCKS * self.block_bytes) as u64;
        let sized = mount.with_file(path, libc::O_WRONLY | flags, async |file| {
            file.truncate(size).await?;
            file.fsync().await
        });
        sized.await?;
        self.images
            .lock()
            .insert(mount.number, std::array::from_fn(|_| vec![None]));
        Ok(())
    }

    async fn write(&self, owner: u32, file: &File<'_>, block: usize) -> Outcome {
        let value = unique();
        self.of(owner, block, |allowed| allowed.push(Some(value)));
        let written = file
            .write_at(block * self.block_bytes, content::of(value, self.block_bytes))
            .await;
        self.of(owner, block, |allowed| match written {
            Ok(()) => *allowed = vec![Some(value)],
            Err(error) if error.is_undecided() => {}
            Err(_) => drop(allowed.pop()),
        });
        written
    }

    /// Reads a block that nobody is writing.
    async fn check(&self, owner: u32, file: &File<'_>, block: usize) -> Outcome {
        let bytes = file.read_at(block * self.block_bytes, self.block_bytes).await?;
        let is_written = bytes.iter().any(|byte| *byte != 0);
        let found = is_written.then(|| content::values_in(PATH, &bytes)[0]);
        let allowed = self.of(owner, block, |allowed| allowed.clone());
        assert!(
            bytes.len() == self.block_bytes && allowed.contains(&found),
            "P1: block {block} of {PATH}/{owner} has {found:?}, and not one of {allowed:?}"
        );
        Ok(())
    }

    async fn use_block(&self, owner: u32, file: &File<'_>, block: usize) -> Outcome {
        for _ in 0..random_range(1..4) {
            if random_bool(0.3) {
                sleep_up_to(5).await;
                self.check(owner, file, block).await?;
            }
            self.write(owner, file, block).await?;
        }
        Ok(())
    }
}

impl Program for Guests {
    fn path(&self) -> &'static str {
        PATH
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(mount.mkdir(PATH))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let owner = mount.number;
            let path = format!("{PATH}/{}", mount.number);
            if !self.images.lock().contains_key(&owner) {
                self.create(mount, &path).await?;
            }
            let using = mount.with_file(&path, libc::O_RDWR | libc::O_DIRECT, async |file| {
                let outcomes = join_all((0..BLOCKS).map(|block| self.use_block(owner, file, block))).await;
                outcomes.into_iter().collect()
            });
            using.await
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let owners = Vec::from_iter(self.images.lock().keys().copied());
            for owner in owners {
                let path = format!("{PATH}/{owner}");
                let checking = mount.with_file(&path, libc::O_RDONLY, async |file| {
                    for block in 0..BLOCKS {
                        self.check(owner, file, block).await?;
                    }
                    Ok(())
                });
                checking.await?;
            }
            Ok(())
        })
    }
}
