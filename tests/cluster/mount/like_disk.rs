//! Checks what lies between a mount and the kernel's caches: long-lived handles, `fcntl` flags, ACLs and
//! calls that fail. The same random calls run on tmpfs, which supplies the expected results.
//!
//! Each episode has its own files and ends at its first violation, so that one fault does not hide another.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{self, File, Permissions};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{Finally, HANG, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{self, write_synced};
use quorumfs_tests::{Cluster, Mount, Sandbox, Stopwatch};

use super::twins::{Driver, Twins, difference_of};
use crate::databases::fences::listed;

/// Longer than a lease.
const PAUSE: Duration = Duration::from_secs(3);
const PAGE_BYTES: u64 = 4096;

const USERS: [u32; 2] = [1234, 1235];
/// The group of the files with ACLs. It has no members.
const GROUP: u32 = 4000;
const ACL: &str = "system.posix_acl_access";
const QUOTA: &str = "user.quorumfs.quota";

/// The rule that a result breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    /// `lseek` and `fstat` give the current size.
    Size,
    /// A mapping of that size causes no SIGBUS.
    Mapping,
    /// Reads return what was written.
    Content,
    /// The flags at the time of a write decide whether it appends, and whether it is durable.
    Flags,
    /// The current ACL decides.
    Acl,
    /// A write that has failed changes nothing.
    FailedWrite,
}

type Outcome = Result<(), (Rule, String)>;

fn same<T: PartialEq + Debug>(rule: Rule, what: &str, found: T, expected: T) -> Outcome {
    if found == expected {
        return Ok(());
    }
    Err((rule, format!("{what}: {found:?} instead of {expected:?}")))
}

fn same_bytes(rule: Rule, what: &str, found: io::Result<Vec<u8>>, expected: &[u8]) -> Outcome {
    let found = found.map_err(|error| (rule, format!("{what}: {error}")))?;
    difference_of(&found, expected).map_or(Ok(()), |difference| Err((rule, format!("{what}: {difference}"))))
}

fn open(path: &Path, flags: i32) -> File {
    let opened = File::options()
        .read(true)
        .write(true)
        .custom_flags(flags)
        .open(path);
    opened.unwrap_or_else(|error| panic!("open {}: {error}", path.display()))
}

fn read_start(file: &File, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}

fn seek_end(mut file: &File) -> u64 {
    file.seek(SeekFrom::End(0)).expect("lseek")
}

/// Encodes an ACL that gives [`USERS`] these permissions. Its mask is always `rw-`, so the mode is the same.
fn acl(permissions: [u16; 2]) -> Vec<u8> {
    let named = USERS.into_iter().zip(permissions).filter(|(_, bits)| *bits != 0);
    let mut entries: Vec<(u16, u16, u32)> = vec![(0x01, 6, u32::MAX)];
    entries.extend(named.map(|(user, bits)| (0x02, bits, user)));
    entries.extend([(0x04, 0, u32::MAX), (0x10, 6, u32::MAX), (0x20, 0, u32::MAX)]);
    let mut value = 2u32.to_le_bytes().to_vec();
    for (tag, bits, id) in entries {
        value.extend(tag.to_le_bytes());
        value.extend(bits.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value
}

/// One mount's view of a file that both keep open.
struct Sharer {
    handles: Twins<File>,
    appends: bool,
    /// Whether the other mount has truncated the file since this one asked for the size.
    is_cut: bool,
    /// Whether data may have changed without the size. That need not be visible before the next `open`.
    is_stale: bool,
}

/// The reason why writes fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shortage {
    Quota,
    Disk,
}

struct Judge<'a> {
    cluster: &'a Cluster<'a>,
    driver: Driver,
    /// The file that fills the node's disk.
    filler: PathBuf,
    violations: BTreeMap<Rule, Vec<String>>,
}

impl Judge<'_> {
    /// Runs `episode` in the new directory `name`.
    fn run(&mut self, name: &str, episode: impl FnOnce(&mut Self, &str) -> Outcome) {
        self.driver.trace.clear();
        let mount = self.driver.any_mount();
        self.driver.on_both(mount, |root| fs::create_dir(root.join(name)));
        let start = Stopwatch::start();
        if let Err((rule, text)) = episode(self, name) {
            let calls = self.driver.recent_calls();
            eprintln!("VIOLATION of {rule:?} in {name}: {text}, after\n  {calls}");
            self.violations
                .entry(rule)
                .or_default()
                .push(format!("{name}: {text}"));
        }
        eprintln!("{name} took {:?}", start.elapsed());
    }

    /// Small writes are inlined in commands, and larger ones are stored as chunks.
    fn any_bytes(&mut self) -> Vec<u8> {
        let most = [20, 200, 5000, 70_000][self.driver.random.below(4) as usize];
        let length = self.driver.random.below(most) as usize + 1;
        self.driver.random.bytes(length)
    }

    fn any_pages(&mut self, most: u64) -> Vec<u8> {
        let length = (self.driver.random.below(most) + 1) * PAGE_BYTES;
        self.driver.random.bytes(length as usize)
    }

    fn pause(&mut self, time: Duration) {
        self.driver.trace.push(format!("idle for {time:?}"));
        std::thread::sleep(time);
    }

    /// Creates a file in `directory`, and returns its path from the root.
    fn create(&mut self, directory: &str, content: &[u8]) -> String {
        let path = format!("{directory}/file");
        let mount = self.driver.any_mount();
        self.driver
            .on_both(mount, |root| write_synced(&root.join(&path), content));
        path
    }

    fn expected(&self, path: &str) -> Vec<u8> {
        fs::read(self.driver.local.join(path)).expect("read from tmpfs")
    }

    fn further_mount(&self) -> Mount {
        self.cluster
            .mount_with(MountOptions::options("durability=fsync,restart=never"))
    }

    /// Compares `path` on both mounts and on a fresh one.
    fn same_everywhere(&self, rule: Rule, path: &str) -> Outcome {
        let expected = self.expected(path);
        let fresh = self.further_mount();
        let mounts = [
            ("a fresh mount", &fresh),
            ("mount 0", &self.driver.mounts[0]),
            ("mount 1", &self.driver.mounts[1]),
        ];
        let outcome = mounts
            .into_iter()
            .try_for_each(|(what, mount)| same_bytes(rule, what, fs::read(mount.path(path)), &expected));
        fresh.unmount();
        outcome
    }

    /// Both mounts keep a file open, and take turns. Each write is followed by `fsync`.
    fn take_turns(&mut self, directory: &str, pauses: bool) -> Outcome {
        const STEPS: u64 = 80;
        let content = self.any_bytes();
        let path = self.create(directory, &content);
        let mut sharers = [0, 1].map(|mount: usize| Sharer {
            handles: self.driver.try_on_both(mount, |root| open(&root.join(&path), 0)),
            appends: false,
            is_cut: false,
            is_stale: false,
        });
        let pause_at = pauses.then(|| self.driver.random.below(STEPS));
        for step in 0..STEPS {
            if pause_at == Some(step) {
                self.pause(PAUSE);
            }
            let mount = self.driver.any_mount();
            let [first, second] = &mut sharers;
            let (own, other) = if mount == 0 {
                (first, second)
            } else {
                (second, first)
            };
            self.take_turn(&path, mount, own, other)?;
        }
        self.same_everywhere(Rule::Content, &path)
    }

    fn take_turn(&mut self, path: &str, mount: usize, own: &mut Sharer, other: &mut Sharer) -> Outcome {
        let size = own.handles.local.metadata().expect("fstat").len();
        let bytes = self.any_bytes();
        let length = bytes.len();
        match self.driver.random.below(16) {
            0..=4 => {
                self.driver
                    .trace
                    .push(format!("{mount}: seek to the end, {size}, and write {length}"));
                same(
                    Rule::Size,
                    "lseek",
                    seek_end(&own.handles.here),
                    seek_end(&own.handles.local),
                )?;
                own.handles
                    .on_both(|mut file| file.write_all(&bytes).and_then(|()| file.sync_all()));
                own.is_cut = false;
                other.is_stale |= other.is_cut;
            }
            5..=9 => {
                let seeks = self.driver.random.below(2) == 0;
                let maps = self.driver.random.below(3) != 0;
                let query = if seeks { "lseek" } else { "fstat" };
                let access = if maps { "map" } else { "read" };
                self.driver
                    .trace
                    .push(format!("{mount}: {query}, and {access} {size}"));
                let found = match seeks {
                    true => seek_end(&own.handles.here),
                    false => own.handles.here.metadata().expect("fstat").len(),
                };
                same(Rule::Size, query, found, size)?;
                own.is_cut = false;
                let found = if maps {
                    let mapped = posix::read_mapped(&own.handles.here, size as usize);
                    let readable = mapped.as_ref().map(Vec::len).map_err(ToString::to_string);
                    same(Rule::Mapping, "bytes before SIGBUS", readable, Ok(size as usize))?;
                    mapped
                } else {
                    read_start(&own.handles.here, size as usize)
                };
                if !own.is_stale {
                    same_bytes(Rule::Content, access, found, &self.expected(path))?;
                }
            }
            10 | 11 => {
                let new_size = self.driver.random.below(size + size / 2 + 1);
                self.driver
                    .trace
                    .push(format!("{mount}: truncate from {size} to {new_size}"));
                own.handles.on_both(|file| file.set_len(new_size));
                own.is_stale |= own.is_cut;
                other.is_stale |= other.is_cut && new_size > size;
                other.is_cut |= new_size < size;
            }
            12 | 13 => {
                // With O_APPEND, Linux ignores the offset.
                let offset = self.driver.random.below(size + 2 * PAGE_BYTES);
                self.driver
                    .trace
                    .push(format!("{mount}: write {length} at {offset} of {size}"));
                own.handles
                    .on_both(|file| file.write_all_at(&bytes, offset).and_then(|()| file.sync_all()));
                own.is_stale |= own.is_cut;
                if own.appends && !own.is_stale {
                    // The kernel has cached the bytes where it believed the file to end.
                    let mut found = vec![0; length];
                    let mut expected = self.expected(path);
                    let read = own.handles.here.read_at(&mut found, 0).expect("pread");
                    found.truncate(read);
                    expected.truncate(read);
                    same_bytes(Rule::Content, "the start after an append", Ok(found), &expected)?;
                }
                other.is_stale |= other.is_cut || (!own.appends && offset < size);
            }
            14 => {
                own.appends = !own.appends;
                self.driver
                    .trace
                    .push(format!("{mount}: O_APPEND is {}", own.appends));
                let flags = if own.appends { libc::O_APPEND } else { 0 };
                own.handles.on_both(|file| posix::set_status_flags(file, flags));
            }
            _ => {
                self.driver
                    .trace
                    .push(format!("{mount}: read {size} through a new handle"));
                let found = fs::read(self.driver.mounts[mount].path(path));
                same_bytes(Rule::Content, "a new handle", found, &self.expected(path))?;
                own.is_cut = false;
                own.is_stale = false;
            }
        }
        Ok(())
    }

    /// Changes O_DIRECT and O_APPEND between writes, and calls `fsync` only after writes that are not direct.
    /// The last write is direct, and its mount is killed immediately.
    fn change_flags(&mut self, directory: &str, at_open: i32) -> Outcome {
        const PAGES: u64 = 16;
        const STEPS: usize = 20;
        let content = self.driver.random.bytes((PAGES * PAGE_BYTES) as usize);
        let path = self.create(directory, &content);
        let mut doomed = self.further_mount();
        let here = open(&doomed.path(&path), at_open);
        let local = open(&self.driver.local.join(&path), 0);
        for step in 1..=STEPS {
            // Appends can be durable for other reasons.
            let is_direct = step == STEPS || self.driver.random.below(2) == 0;
            let appends = step != STEPS && self.driver.random.below(3) == 0;
            let append = if appends { libc::O_APPEND } else { 0 };
            let direct = if is_direct { libc::O_DIRECT } else { 0 };
            posix::set_status_flags(&here, append | direct).expect("fcntl");
            posix::set_status_flags(&local, append).expect("fcntl");
            let offset = self.driver.random.below(PAGES) * PAGE_BYTES;
            let bytes = self.any_pages(4);
            let length = bytes.len();
            self.driver.trace.push(format!(
                "write {length} at {offset}, direct: {is_direct}, append: {appends}"
            ));
            for file in [&local, &here] {
                file.write_all_at(&bytes, offset).expect("pwrite");
            }
            if step == STEPS {
                break;
            }
            if !is_direct {
                here.sync_all().expect("fsync");
            }
            let expected = self.expected(&path);
            match self.driver.random.below(3) {
                0 => {
                    let mount = self.driver.any_mount();
                    let found = fs::read(self.driver.mounts[mount].path(&path));
                    same_bytes(Rule::Flags, "another mount", found, &expected)?;
                }
                1 => same_bytes(
                    Rule::Flags,
                    "the handle",
                    read_start(&here, expected.len()),
                    &expected,
                )?,
                _ => {}
            }
        }
        doomed.kill_with_guard();
        self.driver.trace.push("kill -9 of the mount".to_string());
        self.same_everywhere(Rule::Flags, &path)
    }

    /// Changes the ACLs of files that users have opened on both mounts, and gives most files new names.
    fn change_acls(&mut self, directory: &str) -> Outcome {
        const FILES: usize = 24;
        let mut paths = Vec::from_iter((0..FILES).map(|file| format!("{directory}/{file}")));
        for path in &paths {
            let value = self.any_acl();
            self.driver.on_both(0, |root| {
                let path = root.join(path);
                write_synced(&path, b"confidential")?;
                chown(&path, None, Some(GROUP))?;
                fs::set_permissions(&path, Permissions::from_mode(0o660))?;
                posix::set_xattr(&path, ACL, &value, 0)
            });
        }
        // The leader still sends recalls for a while after a lease has expired.
        for (round, pause) in [PAUSE, Duration::ZERO, 10 * PAUSE].into_iter().enumerate() {
            self.same_access(0, &paths)?;
            self.same_access(1, &paths)?;
            self.pause(pause);
            // The other mount stays idle until all changes are made.
            let mount = self.driver.any_mount();
            let places = ["found", "listed"].map(|how| format!("{directory}/{how}-{round}"));
            for place in &places {
                self.driver
                    .on_both(mount, |root| fs::create_dir(root.join(place)));
            }
            for (file, path) in paths.iter_mut().enumerate() {
                let old = path.clone();
                let value = self.any_acl();
                let removes = self.driver.random.below(4) == 0;
                self.driver.on_both(mount, |root| {
                    let path = root.join(&old);
                    if removes && posix::get_xattr(&path, ACL).is_ok() {
                        posix::remove_xattr(&path, ACL)
                    } else {
                        posix::set_xattr(&path, ACL, &value, 0)
                    }
                });
                let new = format!("{}/{file}", places[self.driver.random.below(2) as usize]);
                match self.driver.random.below(5) {
                    0 => continue,
                    1 | 2 => self
                        .driver
                        .on_both(mount, |root| fs::rename(root.join(&old), root.join(&new))),
                    _ => self
                        .driver
                        .on_both(mount, |root| fs::hard_link(root.join(&old), root.join(&new))),
                }
                *path = new;
            }
            posix::sync_directory(self.driver.mounts[mount].directory()).expect("fsync");
            self.driver
                .trace
                .push(format!("{mount}: new ACLs and names in round {round}"));
            let listing = fs::read_dir(self.driver.mounts[1 - mount].path(&places[1])).expect("list");
            listing.for_each(|entry| drop(entry.expect("list")));
            self.same_access(1 - mount, &paths)?;
        }
        Ok(())
    }

    fn any_acl(&mut self) -> Vec<u8> {
        acl(USERS.map(|_| [0, 0, 4, 6][self.driver.random.below(4) as usize]))
    }

    fn same_access(&self, mount: usize, paths: &[String]) -> Outcome {
        for (file, path) in paths.iter().enumerate() {
            // Most files are only read, because a writer's lease could be recalled instead of expiring.
            let writes = file.is_multiple_of(3);
            for user in USERS {
                let [found, expected] = [self.driver.mounts[mount].path(path), self.driver.local.join(path)]
                    .map(|path| {
                        let opened =
                            posix::as_user(user, || File::options().read(true).write(writes).open(path));
                        opened.map(drop).map_err(|error| error.kind())
                    });
                let what = format!("user {user} opens {path} on mount {mount}, for writing: {writes}");
                same(Rule::Acl, &what, found, expected)?;
            }
        }
        Ok(())
    }

    /// Writes into a sparse file until several writes have failed. Tmpfs gets the bytes that `write` accepts.
    fn run_short(&mut self, directory: &str, mount: usize, shortage: Shortage) -> Outcome {
        const FILE_BYTES: u64 = 4 << 20;
        const FAILURES: usize = 6;
        let limited = self.driver.mounts[mount].path(directory);
        let set_quota = |value: &[u8]| posix::set_xattr(&limited, QUOTA, value, 0).expect("set a quota");
        if shortage == Shortage::Quota {
            set_quota(b"bytes=1MiB");
        }
        let path = self.create(directory, b"image");
        let here = open(&self.driver.mounts[mount].path(&path), 0);
        let local = open(&self.driver.local.join(&path), 0);
        for file in [&here, &local] {
            file.set_len(FILE_BYTES).expect("ftruncate");
        }
        let same_in_handle = |expected: Vec<u8>| {
            let found = read_start(&here, expected.len());
            same_bytes(Rule::FailedWrite, "the handle", found, &expected)
        };
        // This fills the page cache.
        same_in_handle(self.expected(&path))?;
        let code = match shortage {
            Shortage::Quota => libc::EDQUOT,
            Shortage::Disk => {
                posix::fill_disk(&self.filler, 8 << 20);
                libc::ENOSPC
            }
        };
        let start = Stopwatch::start();
        let mut failures = 0;
        let mut outcome = Ok(());
        while failures < FAILURES && outcome.is_ok() {
            assert!(start.elapsed() < HANG, "writes do not fail: {shortage:?}");
            // Some of the writes extend the file.
            let offset = self.driver.random.below(FILE_BYTES + FILE_BYTES / 8);
            let (offset, bytes) = match self.driver.random.below(2) {
                0 => (offset - offset % PAGE_BYTES, self.any_pages(64)),
                _ => (offset, self.any_bytes()),
            };
            let written = here.write_at(&bytes, offset);
            self.driver
                .trace
                .push(format!("{mount}: write {} at {offset}: {written:?}", bytes.len()));
            let accepted = written.unwrap_or_else(|error| {
                assert_eq!(error.raw_os_error(), Some(code), "{error}");
                0
            });
            local.write_all_at(&bytes[..accepted], offset).expect("pwrite");
            if accepted < bytes.len() {
                failures += 1;
                // After the last failure, only new handles read.
                if failures < FAILURES {
                    outcome = same_in_handle(self.expected(&path));
                }
            } else if let Err(error) = here.sync_all() {
                // The mount keeps accepted data until there is space.
                assert_eq!(error.raw_os_error(), Some(libc::ENOSPC), "{error}");
            }
        }
        match shortage {
            Shortage::Quota => set_quota(b"bytes=100MiB"),
            Shortage::Disk => fs::remove_file(&self.filler).expect("unlink"),
        }
        let probe = limited.join("probe");
        wait_for("there is space again", HANG, || {
            here.sync_all().is_ok() && write_synced(&probe, &[1; 100_000]).is_ok()
        });
        outcome?;
        self.same_everywhere(Rule::FailedWrite, &path)?;
        let bytes = self.any_pages(64);
        wait_for("the handle works again", HANG, || {
            here.write_all_at(&bytes, 0)
                .and_then(|()| here.sync_all())
                .is_ok()
        });
        local.write_all_at(&bytes, 0).expect("pwrite");
        self.same_everywhere(Rule::Content, &path)
    }

    /// Writes through a handle whose lock another mount has taken over.
    fn lose_lock(&mut self, directory: &str) -> Outcome {
        let content = self.any_pages(32);
        let path = self.create(directory, &content);
        let absent = self.further_mount();
        let [session, _] = listed(self.cluster, &absent);
        let fenced = open(&absent.path(&path), 0);
        fenced.lock().expect("flock");
        same_bytes(
            Rule::Content,
            "the handle",
            read_start(&fenced, content.len()),
            &content,
        )?;
        {
            absent.signal(Signal::SIGSTOP);
            let _resume = Finally(|| absent.signal(Signal::SIGCONT));
            self.cluster
                .http(1)
                .delete(&format!("/mounts/{session}"))
                .expect(&[204]);
            let mount = self.driver.any_mount();
            let bytes = self.any_bytes();
            self.driver.on_both(mount, |root| {
                let file = open(&root.join(&path), 0);
                file.lock()?;
                file.write_all_at(&bytes, 0)?;
                file.sync_all()
            });
        }
        let expected = self.expected(&path);
        // The mount has returned when it shows the other's write. Its kernel then has these pages.
        wait_for("the mount has returned", HANG, || {
            fs::read(absent.path(&path)).is_ok_and(|found| found == expected)
        });
        for _ in 0..6 {
            let offset = self.driver.random.below(content.len() as u64 / PAGE_BYTES) * PAGE_BYTES;
            let bytes = if self.driver.random.below(2) == 0 {
                self.any_pages(8)
            } else {
                self.any_bytes()
            };
            let written = fenced
                .write_all_at(&bytes, offset)
                .and_then(|()| fenced.sync_all());
            self.driver.trace.push(format!(
                "write {} at {offset} and fsync: {written:?}",
                bytes.len()
            ));
            let code = written.map_err(|error| error.raw_os_error());
            same(Rule::FailedWrite, "a fenced handle", code, Err(Some(libc::EIO)))?;
        }
        drop(fenced);
        same_bytes(
            Rule::FailedWrite,
            "its own mount",
            fs::read(absent.path(&path)),
            &expected,
        )?;
        self.same_everywhere(Rule::FailedWrite, &path)
    }
}

#[test]
fn mounts_behave_like_a_disk() {
    let sandbox = Sandbox::light("like-disk");
    let disk = sandbox.small_disk("disk", 400);
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .data_directory(1, disk)
        .start();
    let mut judge = Judge {
        cluster: &cluster,
        driver: Driver::new(&sandbox, [cluster.mount(), cluster.mount_by_default()]),
        filler: sandbox.path("disk/filler"),
        violations: BTreeMap::new(),
    };
    for number in 0..8 {
        judge.run(&format!("turns-{number}"), |judge, at| {
            judge.take_turns(at, number < 2)
        });
    }
    for (number, at_open) in [0, libc::O_DIRECT, libc::O_APPEND].into_iter().enumerate() {
        judge.run(&format!("flags-{number}"), |judge, at| {
            judge.change_flags(at, at_open)
        });
    }
    judge.run("acls", |judge, at| judge.change_acls(at));
    judge.run("fenced", |judge, at| judge.lose_lock(at));
    for mount in 0..2 {
        judge.run(&format!("quota-{mount}"), |judge, at| {
            judge.run_short(at, mount, Shortage::Quota)
        });
    }
    let mount = judge.driver.any_mount();
    judge.run("full", |judge, at| judge.run_short(at, mount, Shortage::Disk));
    assert!(judge.violations.is_empty(), "{:#?}", judge.violations);
    judge.driver.unmount();
}
