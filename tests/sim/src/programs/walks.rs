//! Mounts walk a small tree in order, as `ls -lR`, `grep -r`, `chmod -R` and `cp -r` do. That makes them
//! prefetch, take leases in batches and defer rewrites. No walk may see a stale name, mode, size or content
//! (P1, P5).

mod record;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use quorumfs_machines::elapsed;
use rand::{random_bool, random_range};

use self::record::{Record, Write, pieces_of};
use super::change::{Change, Look, excuse_rejection};
use super::names::Names;
use super::survivors::values_below;
use super::{Program, Work};
use crate::bursts;
use crate::content::{self, unique};
use crate::files::{File, Mount, Outcome};
use crate::plan::one_of;
use crate::time::{sleep_ms, sleep_up_to};

const PATH: &str = "/walks";
const DIRECTORIES: usize = 3;
const FILES_PER_DIRECTORY: usize = 7;
const FIRST_MODE: u32 = 0o644;
const SMALL_PIECE_BYTES: usize = 300;
/// One such piece is inlined in a command, and two are not.
const LARGE_PIECE_BYTES: usize = 17_000;
/// Bounds the CPU time of a long run: after so many changes of a directory's files, only a waiting fault gets
/// more.
const CHANGED_DIRECTORIES_MAX: usize = 30;

#[derive(Clone, Copy)]
enum Action {
    Stat,
    Read,
    Chmod,
    Rewrite,
}

pub struct Walks {
    directories: BTreeMap<String, Names>,
    /// By path.
    files: BTreeMap<String, Mutex<Record>>,
    /// The share of the walks that cover the whole tree. The others stay in one directory per mount, where it
    /// gets write leases.
    roaming_probability: f64,
    changed_directories: AtomicUsize,
}

/// Sometimes waits for so long that other mounts change what was prefetched, or that buffered changes are
/// committed.
async fn hesitate() {
    if random_bool(0.02) {
        sleep_up_to(2_500).await;
    }
}

impl Walks {
    pub fn new() -> Walks {
        let mut directories = BTreeMap::new();
        let mut files = BTreeMap::new();
        for name in (0..DIRECTORIES).map(|number| format!("d{number}")) {
            for number in 0..FILES_PER_DIRECTORY {
                let piece_bytes = if random_bool(0.1) {
                    LARGE_PIECE_BYTES
                } else {
                    SMALL_PIECE_BYTES
                };
                files.insert(
                    format!("{PATH}/{name}/f{number}"),
                    Mutex::new(Record::new(piece_bytes)),
                );
            }
            let names = Names::new(format!("{PATH}/{name}"), FILES_PER_DIRECTORY);
            directories.insert(name, names);
        }
        Walks {
            directories,
            files,
            roaming_probability: one_of(&[0.1, 0.3, 0.9]),
            changed_directories: AtomicUsize::new(0),
        }
    }

    async fn walk(&self, mount: &Mount, mut directories: Vec<String>, action: Action) -> Outcome {
        let is_sorted = random_bool(0.5);
        if is_sorted {
            directories.sort();
        }
        for directory in directories.iter().map(|name| &self.directories[name]) {
            // Like `git status`, some walks know the names without a listing.
            let mut names = Vec::from_iter((0..FILES_PER_DIRECTORY).map(|number| format!("f{number}")));
            if !is_sorted {
                names = directory.check_listing(mount).await?;
            }
            for name in names {
                let path = format!("{}/{name}", directory.path);
                match action {
                    Action::Stat => self.stat(mount, &path).await?,
                    Action::Read => self.read(mount, &path).await?,
                    Action::Chmod => self.chmod(mount, &path).await?,
                    Action::Rewrite => excuse_rejection(mount, self.rewrite(mount, &path).await)?,
                }
                hesitate().await;
                // An abandoned walk leaves unused prefetches behind.
                if random_bool(0.02) {
                    return Ok(());
                }
            }
            match (action, random_range(0..6)) {
                (Action::Stat | Action::Read, _) => {
                    directory.check_lookup(mount).await?;
                    directory.check_size(mount).await?;
                }
                (_, 0 | 1) => directory.create(mount).await?,
                (_, 2) => directory.remove(mount).await?,
                _ => {}
            }
        }
        Ok(())
    }

    async fn stat(&self, mount: &Mount, path: &str) -> Outcome {
        let (look, (mode, size)) = Look::take(mount, mount.stat(path, |file| (file.mode, file.size))).await?;
        if let Err(why) = self.files[path]
            .lock()
            .check_stat(look, mode.into(), size as usize)
        {
            panic!("P5: {path} has the mode {mode} and the size {size} for {look:?}: {why}");
        }
        Ok(())
    }

    async fn read(&self, mount: &Mount, path: &str) -> Outcome {
        let (look, values) = Look::take(mount, mount.read(path)).await?;
        if let Err(why) = self.files[path].lock().check_read(look, &values) {
            panic!("P5: {path} has {values:?} for {look:?}: {why}");
        }
        Ok(())
    }

    async fn chmod(&self, mount: &Mount, path: &str) -> Outcome {
        let record = &self.files[path];
        let (index, mode) = {
            let writes = &mut record.lock().mode.writes;
            // No mode is used twice.
            let value = FIRST_MODE ^ writes.len() as u32;
            (Write::begin(writes, mount, value), value as u16)
        };
        mount.chmod(path, mode).await?;
        record.lock().mode.writes[index].change.succeed(mount);
        Ok(())
    }

    async fn rewrite(&self, mount: &Mount, path: &str) -> Outcome {
        let record = &self.files[path];
        let value = unique();
        let index = Write::begin(&mut record.lock().content.writes, mount, value);
        let calls = async |file: &File<'_>| {
            file.empty(random_bool(0.3).then_some(file.handle)).await?;
            hesitate().await;
            self.fill(file, path, value).await?;
            hesitate().await;
            if random_bool(0.05) {
                file.allow_truncation();
                // Taken first, so that the `fsync` covers it.
                let receipt = mount.risk.receipt();
                file.fsync().await?;
                return Ok(Some(receipt));
            }
            Ok(None)
        };
        let synced = mount.with_file(path, libc::O_WRONLY, calls).await?;
        let receipt = synced.unwrap_or_else(|| mount.risk.receipt());
        record.lock().content.writes[index].change.returned = Some((elapsed(), receipt));
        Ok(())
    }

    async fn fill(&self, file: &File<'_>, path: &str, value: u32) -> Outcome {
        let piece = content::of(value, self.files[path].lock().piece_bytes);
        file.write_bytes(&value, piece.repeat(pieces_of(value)).into())
            .await
    }
}

impl Program for Walks {
    fn path(&self) -> &'static str {
        PATH
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            mount.mkdir(PATH).await?;
            for directory in self.directories.values() {
                mount.mkdir(&directory.path).await?;
            }
            for (path, record) in &self.files {
                let value = unique();
                let mut change = Change::begin(mount);
                let fill = async |file: &File<'_>| self.fill(file, path, value).await;
                mount.with_file(path, libc::O_WRONLY | libc::O_EXCL, fill).await?;
                change.succeed(mount);
                let mut record = record.lock();
                record.content.writes.push(Write { value, change });
                record.mode.writes.push(Write {
                    value: FIRST_MODE,
                    change,
                });
            }
            Ok(())
        })
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            sleep_up_to(1_500).await;
            let directories = if random_bool(self.roaming_probability) {
                mount.list(PATH).await?
            } else {
                vec![format!("d{}", mount.number as usize % DIRECTORIES)]
            };
            let may_change = self.changed_directories.load(Relaxed) < CHANGED_DIRECTORIES_MAX;
            if bursts::is_awaited() || (may_change && random_bool(0.4)) {
                self.changed_directories.fetch_add(directories.len(), Relaxed);
                let action = one_of(&[Action::Chmod, Action::Rewrite, Action::Rewrite]);
                self.walk(mount, directories.clone(), action).await?;
                if random_bool(0.2) {
                    mount.sync_directory(PATH).await?;
                }
                bursts::note_end();
                if random_bool(0.6) {
                    return Ok(());
                }
                // Calls at the same simulated time count as concurrent.
                sleep_ms(1).await;
            }
            self.walk(mount, directories, one_of(&[Action::Stat, Action::Read]))
                .await
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            for directory in self.directories.values() {
                directory.check_listing(mount).await?;
                directory.check_size(mount).await?;
            }
            let found = values_below(mount, PATH).await?;
            for (path, record) in &self.files {
                if let Some(value) = record.lock().survivor() {
                    assert!(found.contains(&value), "P1: {path} has lost {value}");
                }
                self.stat(mount, path).await?;
                self.read(mount, path).await?;
            }
            Ok(())
        })
    }
}
