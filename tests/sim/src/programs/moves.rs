//! Moves files in bursts while other mounts make conflicting changes. No fault may lose a file or destroy
//! fsynced data (P1, P5).
//!
//! A *job* has a fresh directory, so its owner can defer its operations. The owner writes and syncs the
//! source files, runs one burst without `fsync`, and never returns to the directory. Later one other mount,
//! the *rival*, may do conflicting work there, preferably while the owner is away. Since the rival starts
//! after the burst has returned, the burst never removes the rival's data deliberately.

use futures::future::join_all;
use parking_lot::Mutex;
use quorumfs_proto::{FsError, InodeNumber};
use rand::{random_bool, random_range};

use super::survivors::{Survivors, values_in_trees};
use super::{Program, Work};
use crate::bursts;
use crate::content::{some_length, unique};
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::processes::Process;
use crate::risk::Receipt;

pub const PATH: &str = "/moves";
/// Maximum number of jobs that an owner runs, or that a rival conflicts with, in one step.
const JOBS_TOGETHER_MAX: usize = 4;

/// The burst of a job. `file` is its first source file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Burst {
    /// Makes `out`, copies each source into it, and unlinks the source.
    CopyThenUnlink,
    /// Writes a temporary file, perhaps under `flock`, and renames it over `file`.
    WriteThenRename,
    /// Links `file` into `out`, and perhaps unlinks it.
    LinkThenUnlink,
    /// Renames `file` to a free name.
    Rename,
    Overwrite,
    Unlink,
    /// Removes the empty directory `out`.
    Rmdir,
}

const BURSTS: [Burst; 9] = [
    Burst::CopyThenUnlink,
    Burst::CopyThenUnlink,
    Burst::WriteThenRename,
    Burst::WriteThenRename,
    Burst::LinkThenUnlink,
    Burst::Rename,
    Burst::Overwrite,
    Burst::Unlink,
    Burst::Rmdir,
];

struct Job {
    burst: Burst,
    directory: String,
    /// All files of a job have this length, so that one write replaces a whole file.
    length: usize,
    /// The values of the source files; the first one is in `file`.
    sources: Vec<u32>,
    /// The value that the burst writes to `file`, if it writes one.
    new: u32,
    inode: InodeNumber,
    /// Paths after the burst, each with its value, or `None` if it is gone.
    expected: Vec<(String, Option<u32>)>,
}

impl Job {
    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.directory)
    }

    fn source(&self, index: usize) -> String {
        if index == 0 {
            self.path("file")
        } else {
            self.path(&format!("file-{index}"))
        }
    }
}

#[derive(Default)]
pub struct Moves {
    /// Jobs whose burst has returned and that have had no rival, oldest first.
    finished: Mutex<Vec<(Job, Receipt)>>,
    survivors: Survivors,
    /// The directory and the sources of each job that copies. A source must stay unless its copy has taken
    /// its place.
    copied: Mutex<Vec<(String, Vec<u32>)>>,
}

async fn create_and_sync(mount: &Mount, path: &str, value: u32, length: usize) -> Outcome {
    mount
        .with_file(path, libc::O_WRONLY | libc::O_EXCL, async |file| {
            file.write(value, length).await?;
            file.fsync().await
        })
        .await
}

/// Checks that `mount` sees the result of a burst at `path`.
async fn check_visible(mount: &Mount, (path, value): &(String, Option<u32>), burst: Receipt) -> Outcome {
    let found = match mount.read(path).await {
        Err(FsError::NotFound) => None,
        // The rmdir has not taken effect. An empty list matches no expected value.
        Err(FsError::IsDirectory) => Some(Vec::new()),
        found => Some(found?),
    };
    assert!(
        found == value.map(|value| vec![value]) || !burst.is_binding(),
        "P5: a burst is not visible: {path} is {found:?}, not {value:?}"
    );
    Ok(())
}

impl Moves {
    async fn write_sources(&self, mount: &Mount) -> Outcome<Job> {
        let burst = one_of(&BURSTS);
        let new = unique();
        let count = if burst == Burst::CopyThenUnlink {
            random_range(1..=3)
        } else {
            1
        };
        let mut job = Job {
            burst,
            directory: format!("{PATH}/{new}-{burst:?}"),
            length: some_length(),
            sources: Vec::from_iter((0..count).map(|_| unique())),
            new,
            inode: InodeNumber::ROOT,
            expected: Vec::new(),
        };
        mount.mkdir(&job.directory).await?;
        if matches!(burst, Burst::Rmdir | Burst::LinkThenUnlink) {
            mount.mkdir(&job.path("out")).await?;
        }
        for (index, value) in job.sources.iter().enumerate() {
            create_and_sync(mount, &job.source(index), *value, job.length).await?;
        }
        job.inode = mount.stat(&job.source(0), |file| file.inode).await?;
        Ok(job)
    }

    async fn run_burst(&self, mount: &Mount, job: &mut Job) -> Outcome {
        let file = job.source(0);
        let old = job.sources[0];
        let new = job.new;
        match job.burst {
            Burst::CopyThenUnlink => {
                for (index, value) in job.sources.iter().enumerate() {
                    self.survivors.moving(&job.source(index), &[*value]);
                }
                self.copied
                    .lock()
                    .push((job.directory.clone(), job.sources.clone()));
                mount.mkdir_if_missing(&job.path("out")).await?;
                // Unlike a copy, this file has no source that could stand in for it. It is small, so that it
                // starts no commit.
                mount.create(&job.path("out/log"), new, 100).await?;
                self.survivors
                    .closed(&job.path("out/log"), new, mount.risk.receipt());
                for (index, value) in job.sources.clone().into_iter().enumerate() {
                    let source = job.source(index);
                    let copy = job.path(&format!("out/{index}"));
                    mount.create(&copy, value, job.length).await?;
                    mount.remove(&source).await?;
                    job.expected.extend([(source, None), (copy, Some(value))]);
                }
            }
            Burst::WriteThenRename => {
                self.survivors.moving(&file, &[old, new]);
                let temporary = job.path("temporary");
                mount
                    .with_file(&temporary, libc::O_WRONLY | libc::O_EXCL, async |open| {
                        if random_bool(0.4) {
                            open.lock().await?;
                        }
                        open.write(new, job.length).await
                    })
                    .await?;
                self.survivors.closed(&temporary, new, mount.risk.receipt());
                mount.rename(&temporary, &file).await?;
                job.expected.extend([(temporary, None), (file, Some(new))]);
            }
            Burst::LinkThenUnlink => {
                self.survivors.moving(&file, &[old]);
                let link = job.path("out/0");
                mount.link(job.inode, &link).await?;
                job.expected.push((link, Some(old)));
                if random_bool(0.5) {
                    mount.remove(&file).await?;
                    job.expected.push((file, None));
                }
            }
            Burst::Rename => {
                self.survivors.moving(&file, &[old]);
                let target = job.path("target");
                mount.rename(&file, &target).await?;
                job.expected.extend([(file, None), (target, Some(old))]);
            }
            Burst::Overwrite => {
                self.survivors.moving(&file, &[old, new]);
                mount
                    .with_file(&file, libc::O_WRONLY, async |open| {
                        open.write(new, job.length).await
                    })
                    .await?;
                self.survivors.closed(&file, new, mount.risk.receipt());
                job.expected.push((file, Some(new)));
            }
            Burst::Unlink => {
                mount.remove(&file).await?;
                job.expected.push((file, None));
            }
            Burst::Rmdir => {
                self.survivors.synced(&file, old);
                mount.remove(&job.path("out")).await?;
                job.expected.push((job.path("out"), None));
            }
        }
        Ok(())
    }

    /// Prepares `count` jobs, and then runs all their bursts, so that they share one queue.
    async fn own_jobs(&self, mount: &Mount, count: usize) -> Outcome {
        let mut jobs = Vec::new();
        for _ in 0..count {
            let written = self.write_sources(mount).await;
            // Nothing conflicts with new files in a new directory, so not even an eviction may fail them.
            assert!(
                !matches!(written, Err(FsError::Io | FsError::Stale)),
                "P6: an unrelated new file in {PATH} got {:?}",
                written.err()
            );
            jobs.push(written?);
        }
        // A link is not deferred, and would commit the bursts before it.
        jobs.sort_by_key(|job| job.burst != Burst::LinkThenUnlink);
        let mut finished = Vec::new();
        for mut job in jobs {
            self.run_burst(mount, &mut job).await?;
            finished.push((job, mount.risk.receipt()));
        }
        self.finished.lock().extend(finished);
        bursts::note_end();
        Ok(())
    }

    /// Takes the latest jobs of mounts that are away. If there are none, occasionally takes a job of any
    /// other mount.
    fn take_jobs_of_others(&self, mount: &Mount) -> Vec<(Job, Receipt)> {
        let mut finished = self.finished.lock();
        let mut take_latest = |must_be_away: bool| {
            let index = finished.iter().rposition(|(_, burst)| {
                !std::ptr::eq(burst.risk, mount.risk) && (burst.risk.is_away() || !must_be_away)
            });
            Some(finished.remove(index?))
        };
        let mut jobs = Vec::from_iter((0..JOBS_TOGETHER_MAX).map_while(|_| take_latest(true)));
        if jobs.is_empty() && random_bool(0.25) {
            jobs.extend(take_latest(false));
        }
        jobs
    }

    /// Creates a file that must survive, with or without `fsync`.
    async fn add_file(&self, mount: &Mount, path: &str, length: usize) -> Outcome {
        let value = unique();
        if random_bool(0.6) {
            create_and_sync(mount, path, value, length).await?;
            self.survivors.synced(path, value);
        } else {
            mount.create(path, value, length).await?;
            self.survivors.closed(path, value, mount.risk.receipt());
        }
        Ok(())
    }

    /// Puts fsynced data into `file`, in place or by a rename.
    async fn replace_file(&self, mount: &Mount, job: &Job, burst: Receipt) -> Outcome {
        let file = job.source(0);
        let value = unique();
        self.survivors.release(job.sources[0]);
        if random_bool(0.3) {
            self.survivors.release(job.new);
            let temporary = job.path("rival");
            create_and_sync(mount, &temporary, value, job.length).await?;
            self.survivors.synced(&temporary, value);
            mount.rename(&temporary, &file).await?;
            return mount.sync_directory(&job.directory).await;
        }
        mount
            .with_file(&file, libc::O_RDWR, async |open| {
                // A late rename cannot change the file that is open here, but a late overwrite can.
                if job.burst == Burst::Overwrite || open.read().await? == [job.new] {
                    self.survivors.release(job.new);
                }
                open.write(value, job.length).await?;
                open.fsync().await
            })
            .await?;
        // A late unlink or rename between the open and the fsync leaves the data in a file without a name, as
        // on any filesystem.
        if mount.read(&file).await? == [value] {
            self.survivors.synced(&file, value);
        } else {
            assert!(!burst.is_binding(), "P5: {file} lacks what was just fsynced");
        }
        Ok(())
    }

    async fn conflict_with(&self, mount: &Mount, job: &Job, burst: Receipt) -> Outcome {
        let file = job.source(0);
        let old = job.sources[0];
        match job.burst {
            Burst::CopyThenUnlink | Burst::Rmdir => {
                mount.mkdir_if_missing(&job.path("out")).await?;
                self.add_file(mount, &job.path("out/rival"), job.length).await?;
                if job.burst == Burst::CopyThenUnlink && random_bool(0.5) {
                    self.take_name(mount, &job.path("out/0"), job, burst).await?;
                }
                Ok(())
            }
            Burst::Rename => self.take_name(mount, &job.path("target"), job, burst).await,
            Burst::LinkThenUnlink => {
                // From here on only the owner's link keeps the data.
                self.survivors.release(old);
                self.survivors.closed(&job.path("out/0"), old, burst);
                match mount.remove(&file).await {
                    Err(FsError::NotFound) => Ok(()),
                    removed => removed,
                }
            }
            Burst::Unlink if random_bool(0.4) => {
                // Link by inode number, as the kernel does after a lookup that preceded the unlink. The two
                // calls overlap then, so either may come first; a link that succeeds must keep the data.
                let link = format!("{}.link", job.directory);
                match mount.link(job.inode, &link).await {
                    Err(FsError::NotFound | FsError::Stale) => return Ok(()),
                    linked => linked?,
                }
                self.survivors.closed(&link, old, mount.risk.receipt());
                Ok(())
            }
            Burst::Unlink => match self.replace_file(mount, job, burst).await {
                Err(FsError::NotFound) => self.add_file(mount, &file, job.length).await,
                replaced => replaced,
            },
            Burst::WriteThenRename | Burst::Overwrite => self.replace_file(mount, job, burst).await,
        }
    }

    /// Tries O_EXCL on a name that the burst has made.
    async fn take_name(&self, mount: &Mount, path: &str, job: &Job, burst: Receipt) -> Outcome {
        match self.add_file(mount, path, job.length).await {
            Err(FsError::Exists) => Ok(()),
            made => made.inspect(|()| assert!(!burst.is_binding(), "P5: two mounts have made {path}")),
        }
    }

    async fn be_rival(&self, mount: &Mount, job: Job, burst: Receipt) -> Outcome {
        if random_bool(0.3) {
            check_visible(mount, &one_of(&job.expected), burst).await?;
        }
        match self.conflict_with(mount, &job, burst).await {
            // The evicted owner's late operations have removed a name between two calls of the rival.
            Err(FsError::NotFound | FsError::Stale) if !burst.is_binding() => Ok(()),
            // Both mounts made one name, and the rival was evicted before its close.
            Err(FsError::Io) if !burst.is_binding() && mount.risk.may_be_evicted() => Ok(()),
            outcome => outcome,
        }
    }
}

impl Program for Moves {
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
        if bursts::is_awaited() {
            return Box::pin(self.own_jobs(mount, random_range(1..=JOBS_TOGETHER_MAX)));
        }
        let jobs = self.take_jobs_of_others(mount);
        if jobs.is_empty() {
            return Box::pin(self.own_jobs(mount, 1));
        }
        // Run the rivals concurrently, because each may block until the owner is evicted, and the owner
        // returns soon after that.
        let rivals = jobs
            .into_iter()
            .map(|(job, burst)| Process::start().run(self.be_rival(mount, job, burst)));
        Box::pin(async { join_all(rivals).await.into_iter().collect() })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            self.survivors.check(mount, PATH).await?;
            let copied = std::mem::take(&mut *self.copied.lock());
            for (directory, sources) in copied {
                let found = values_in_trees(mount, vec![directory.clone()]).await?;
                assert!(
                    sources.iter().all(|value| found.contains(value)),
                    "P1: a source in {directory} was removed although its copy was rejected"
                );
            }
            let without_rival = std::mem::take(&mut *self.finished.lock());
            for (job, burst) in without_rival {
                for expected in &job.expected {
                    check_visible(mount, expected, burst).await?;
                }
            }
            Ok(())
        })
    }
}
