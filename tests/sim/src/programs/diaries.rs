//! Each mount changes its own directory (its *diary*), where it can defer changes, while other mounts read it
//! and quotas are set and removed. Every mount sees exactly the owner's changes. A crash leaves a prefix that
//! includes everything synced, and an eviction loses no file (P1, P5).

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorumfs_proto::FsError;
use quorumfs_proto::quota::QuotaLimits;
use rand::{random_bool, random_range};

use super::survivors::values_below;
use super::{Program, Work};
use crate::bursts;
use crate::content::{some_length, unique};
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::risk::{Receipt, Risk, next_sequence};
use crate::time::wait_until;

const PATH: &str = "/diaries";
const NAMES: u32 = 8;
/// These limits are never reached.
const LIMITS: QuotaLimits = QuotaLimits {
    bytes: Some(1 << 40),
    inodes: None,
};

/// The values in each file of a directory, by path.
type Files = BTreeMap<String, Vec<u32>>;

#[derive(Clone)]
struct Diary {
    risk: &'static Risk,
    /// The directory at first, and after each change that was begun.
    states: Vec<Files>,
    /// The changes that have returned, each with the index of its state.
    returned: Vec<(usize, Receipt)>,
    /// Whether a change has failed, which leaves the directory's state unknown.
    is_closed: bool,
}

impl Diary {
    /// Returns the states starting at the last change whose receipt satisfies `counts`.
    fn states_since(&self, counts: impl Fn(Receipt) -> bool) -> &[Files] {
        let last = self.returned.iter().rfind(|(_, receipt)| counts(*receipt));
        &self.states[last.map_or(0, |(index, _)| *index)..]
    }
}

pub struct Diaries {
    /// Whether this is the only workload. Nothing conflicts with a diary, so in that case no entry is
    /// rejected, even after an eviction.
    is_alone: bool,
    has_visitors: bool,
    has_quotas: bool,
    by_mount: Mutex<BTreeMap<u32, Diary>>,
}

fn some_path(owner: u32) -> String {
    format!("{PATH}/{owner}/{}", random_range(0..NAMES))
}

impl Diaries {
    pub fn new(is_alone: bool) -> Diaries {
        Diaries {
            is_alone,
            has_visitors: random_bool(0.5),
            has_quotas: random_bool(0.3),
            by_mount: Mutex::default(),
        }
    }

    fn of<T>(&self, owner: u32, look: impl FnOnce(&mut Diary) -> T) -> T {
        look(self.by_mount.lock().get_mut(&owner).expect("it was begun"))
    }

    /// Whether a rejected entry of another program may have stopped the diary's later removals and
    /// overwrites.
    fn may_have_gaps(&self, risk: &Risk) -> bool {
        risk.may_be_evicted() && risk.defers() && !self.is_alone
    }

    async fn sync(&self, mount: &Mount) -> Outcome {
        mount.sync_directory(&format!("{PATH}/{}", mount.number)).await
    }

    async fn begin(&self, mount: &Mount) -> Outcome {
        // The directory exists if an earlier attempt failed in its `fsync`.
        mount
            .mkdir_if_missing(&format!("{PATH}/{}", mount.number))
            .await?;
        self.sync(mount).await?;
        self.by_mount.lock().insert(
            mount.number,
            Diary {
                states: vec![Files::new()],
                risk: mount.risk,
                returned: Vec::new(),
                is_closed: false,
            },
        );
        Ok(())
    }

    async fn change(&self, mount: &Mount) -> Outcome {
        let owner = mount.number;
        let value = unique();
        let mut files = self.of(owner, |diary| diary.states.last().cloned().unwrap_or_default());
        let note = |files: &Files| self.of(owner, |diary| diary.states.push(files.clone()));
        let path = some_path(owner);
        let other = some_path(owner);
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
                if self.may_have_gaps(mount.risk) {
                    return Ok(());
                }
                assert!(length > 0, "P5: {path} is empty on the mount that wrote it");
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
        let receipt = mount.risk.receipt();
        self.of(owner, |diary| {
            diary.returned.push((diary.states.len() - 1, receipt))
        });
        if !mount.is_strict() && random_bool(0.05) {
            self.sync(mount).await?;
        }
        Ok(())
    }

    /// Makes a few changes, unless the state of the directory is no longer known.
    async fn write_burst(&self, mount: &Mount) -> Outcome {
        for _ in 0..random_range(1..=4) {
            if self.of(mount.number, |diary| diary.is_closed) || self.may_have_gaps(mount.risk) {
                return Ok(());
            }
            match self.change(mount).await {
                Ok(()) => {}
                Err(FsError::NotFound | FsError::Exists) if self.may_have_gaps(mount.risk) => {}
                Err(error) => {
                    self.of(mount.number, |diary| diary.is_closed = true);
                    return Err(error);
                }
            }
        }
        bursts::note_end();
        Ok(())
    }

    /// Reads a file of a diary. Every mount sees all changes that have returned, unless the owner has crashed
    /// or may be evicted.
    async fn visit(&self, mount: &Mount, owner: u32) -> Outcome {
        let began = next_sequence();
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
        let is_own_and_exact = owner == mount.number && !self.may_have_gaps(mount.risk);
        let counts =
            |receipt: Receipt| receipt.sequence < began && (is_own_and_exact || receipt.is_binding());
        let states = self.of(owner, |diary| diary.states_since(counts).to_vec());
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
            let owners = Vec::from_iter(self.by_mount.lock().keys().copied());
            if !owners.contains(&mount.number) {
                return self.begin(mount).await;
            }
            self.write_burst(mount).await?;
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

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let diaries = self.by_mount.lock().clone();
            let mut bytes = 0;
            for (owner, diary) in diaries {
                let mut files = Files::new();
                for name in mount.list(&format!("{PATH}/{owner}")).await? {
                    let path = format!("{PATH}/{owner}/{name}");
                    bytes += mount.stat(&path, |file| file.size).await?;
                    files.insert(path.clone(), mount.read(&path).await?);
                }
                let allowed = diary.states_since(Receipt::must_survive);
                if self.may_have_gaps(diary.risk) {
                    let found = values_below(mount, &format!("{PATH}/{owner}")).await?;
                    let is_kept = |value: &&u32| {
                        allowed
                            .iter()
                            .all(|files| files.values().flatten().any(|kept| kept == *value))
                    };
                    for value in allowed[0].values().flatten().filter(is_kept) {
                        assert!(
                            found.contains(value),
                            "P1: {PATH}/{owner} has lost {value} in an eviction"
                        );
                    }
                    continue;
                }
                assert!(
                    allowed.contains(&files),
                    "P1: {files:?} is not a prefix of what was done after {:?}",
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
