//! Each mount changes a directory of its own, where it may hold changes back, while others look in and quotas come and go. What is left is a
//! prefix of what it did, with all that was durable (P1).

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorumfs_proto::FsError;
use quorumfs_proto::quota::QuotaLimits;
use rand::{random_bool, random_range};

use super::{Program, Work};
use crate::content::{some_length, unique};
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::time::wait_until;

const PATH: &str = "/diaries";
const NAMES: u32 = 8;
/// Never reached.
const LIMITS: QuotaLimits = QuotaLimits {
    bytes: Some(1 << 40),
    inodes: None,
};

/// The values in each file of a directory, by path.
type Files = BTreeMap<String, Vec<u32>>;

#[derive(Clone, Default)]
struct Diary {
    /// The directory at first, and after each change that was begun.
    states: Vec<Files>,
    /// The last state that was promised to stay.
    durable: usize,
    /// A change has failed, so it is not known what follows.
    is_closed: bool,
}

pub struct Diaries {
    may_be_refused: bool,
    has_visitors: bool,
    has_quotas: bool,
    by_mount: Mutex<BTreeMap<u32, Diary>>,
}

fn some_path(owner: u32) -> String {
    format!("{PATH}/{owner}/{}", random_range(0..NAMES))
}

impl Diaries {
    pub fn new(may_be_refused: bool) -> Diaries {
        Diaries {
            may_be_refused,
            has_visitors: random_bool(0.5),
            has_quotas: random_bool(0.3),
            by_mount: Mutex::default(),
        }
    }

    fn of<T>(&self, owner: u32, look: impl FnOnce(&mut Diary) -> T) -> T {
        look(self.by_mount.lock().get_mut(&owner).expect("it was begun"))
    }

    async fn sync(&self, mount: &Mount) -> Outcome {
        mount
            .on("fsync", PATH, async |directory| {
                mount.fs.fsync_directory(directory).await
            })
            .await
    }

    async fn begin(&self, mount: &Mount) -> Outcome {
        mount.mkdir(&format!("{PATH}/{}", mount.number)).await?;
        self.sync(mount).await?;
        self.by_mount.lock().insert(
            mount.number,
            Diary {
                states: vec![Files::new()],
                ..Diary::default()
            },
        );
        Ok(())
    }

    async fn change(&self, mount: &Mount) -> Outcome {
        let (owner, value) = (mount.number, unique());
        let mut files = self.of(owner, |diary| diary.states.last().cloned().unwrap_or_default());
        let note = |files: &Files| self.of(owner, |diary| diary.states.push(files.clone()));
        let (path, other) = (some_path(owner), some_path(owner));
        match (files.remove(&path), random_range(0..3)) {
            (None, _) => {
                for values in [vec![], vec![value]] {
                    files.insert(path.clone(), values);
                    note(&files);
                }
                mount.create(&path, value, some_length()).await?;
            }
            (Some(values), 0) if path != other => {
                files.insert(other.clone(), values);
                note(&files);
                mount.rename(&path, &other).await?;
            }
            (Some(_), 1) => {
                let length = mount.stat(&path, |file| file.size).await? as usize;
                assert!(length > 0, "P5: {path} is empty for who wrote it");
                files.insert(path.clone(), vec![value]);
                note(&files);
                mount
                    .with_file(&path, libc::O_WRONLY, async |file| {
                        file.write(value, length).await
                    })
                    .await?;
            }
            (Some(_), _) => {
                note(&files);
                mount.remove(&path).await?;
            }
        }
        if !mount.is_strict() {
            if random_bool(0.95) {
                return Ok(());
            }
            self.sync(mount).await?;
        }
        self.of(owner, |diary| diary.durable = diary.states.len() - 1);
        Ok(())
    }

    /// Reads a file of a diary. Its own mount sees all that it did, others what is durable at least.
    async fn visit(&self, mount: &Mount, owner: u32) -> Outcome {
        let least = self.of(owner, |diary| {
            if owner == mount.number && !diary.is_closed {
                diary.states.len() - 1
            } else {
                diary.durable
            }
        });
        let path = some_path(owner);
        let found = match mount.read(&path).await {
            Err(FsError::NotFound) => None,
            found => Some(found?),
        };
        // The file may have been renamed and overwritten since it was opened.
        let explains = |files: &Files| match &found {
            Some(found) => files.values().any(|values| values == found),
            None => !files.contains_key(&path),
        };
        let states = self.of(owner, |diary| diary.states[least..].to_vec());
        assert!(
            states.iter().any(explains),
            "P5: {path} is {found:?}, which is older than {:?}",
            states[0]
        );
        Ok(())
    }
}

impl Program for Diaries {
    fn path(&self) -> &'static str {
        PATH
    }

    fn needs_session(&self) -> bool {
        true
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(mount.mkdir(PATH))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            // What was held back is refused by full disks, or ends with its session, and later changes go on without it.
            if self.may_be_refused && !mount.is_strict() {
                return Ok(());
            }
            let owners = Vec::from_iter(self.by_mount.lock().keys().copied());
            if !owners.contains(&mount.number) {
                return self.begin(mount).await;
            }
            for _ in 0..random_range(1..=4) {
                if !self.of(mount.number, |diary| diary.is_closed) {
                    self.change(mount)
                        .await
                        .inspect_err(|_| self.of(mount.number, |diary| diary.is_closed = true))?;
                }
            }
            if self.has_quotas && random_bool(0.1) {
                let limits = random_bool(0.5).then_some(LIMITS);
                match mount
                    .on(&format!("quota {limits:?} of"), PATH, async |inode| {
                        mount.fs.set_quota(inode, limits).await
                    })
                    .await
                {
                    Err(FsError::NoAttribute) if limits.is_none() => {}
                    set => set?,
                }
            }
            match random_range(0..6) {
                0 => self.visit(mount, mount.number).await,
                1 if self.has_visitors => self.visit(mount, one_of(&owners)).await,
                _ => Ok(()),
            }
        })
    }

    fn judge<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let (diaries, mut bytes) = (self.by_mount.lock().clone(), 0);
            for (owner, diary) in diaries {
                let mut files = Files::new();
                for name in mount.list(&format!("{PATH}/{owner}")).await? {
                    let path = format!("{PATH}/{owner}/{name}");
                    bytes += mount.stat(&path, |file| file.size).await?;
                    files.insert(path.clone(), mount.read(&path).await?);
                }
                let allowed = &diary.states[diary.durable..];
                assert!(
                    allowed.contains(&files),
                    "P1: {files:?} is no prefix of what was done after {:?}",
                    allowed[0]
                );
            }
            if self.has_quotas {
                mount
                    .on("quota of", PATH, async |inode| {
                        mount.fs.set_quota(inode, Some(LIMITS)).await
                    })
                    .await?;
                wait_until("the quota counts what is there", async || {
                    let quota = mount
                        .on("use of", PATH, async |inode| mount.fs.quota(inode).await)
                        .await?;
                    anyhow::ensure!(
                        !quota.is_counting && quota.used.bytes == bytes,
                        "{quota:?}, not {bytes} bytes"
                    );
                    Ok(())
                })
                .await;
            }
            Ok(())
        })
    }
}
