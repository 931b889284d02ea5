//! Checks the kernel's caches while another mount is at work, which `like_disk.rs` never does.
//!
//! Each byte that is written says which write it came from, and is never 0. Readers use new and old handles,
//! `sendfile` and mappings. `QUORUMFS_TEST_RACE_S` sets the length of each race.

use std::fs::{self, File};
use std::io::{Seek as _, SeekFrom, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::Duration;

use quorumfs_tests::environment::{Finally, HANG, wait_for};
use quorumfs_tests::posix::{self, write_synced};
use quorumfs_tests::{Cluster, Mount, Random, Sandbox, Stopwatch};

const BYTES_MAX: u64 = 300_000;

/// Reads once, and returns a violation if it finds one.
type Reader<'a> = &'a (dyn Fn(&mut Random) -> Option<String> + Sync);

fn race_time() -> Duration {
    let seconds = std::env::var("QUORUMFS_TEST_RACE_S").map_or(15, |text| text.parse().expect("seconds"));
    Duration::from_secs(seconds)
}

fn with_two_mounts(name: &str, test: impl FnOnce(&[Mount; 2], Random)) {
    let sandbox = Sandbox::light(name);
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mounts = [cluster.mount(), cluster.mount_by_default()];
    test(&mounts, Random::announced());
    mounts.into_iter().for_each(Mount::unmount);
}

/// Copies what `file` has from `offset` on with sendfile(2), which takes the kernel's size.
fn sent(file: &File, offset: u64) -> Vec<u8> {
    let copy = tempfile::tempfile().expect("a file");
    let mut offset = offset as i64;
    // SAFETY: both descriptors are open, and the offset outlives the call.
    let count = unsafe { libc::sendfile(copy.as_raw_fd(), file.as_raw_fd(), &raw mut offset, 1 << 20) };
    let mut bytes = vec![0; usize::try_from(count).expect("sendfile")];
    copy.read_exact_at(&mut bytes, 0).expect("read");
    bytes
}

fn pread(file: &File, offset: u64) -> Vec<u8> {
    let mut bytes = vec![0; BYTES_MAX as usize];
    let count = file.read_at(&mut bytes, offset).expect("pread");
    bytes.truncate(count);
    bytes
}

fn pause(random: &mut Random, most_ms: u64) {
    sleep(Duration::from_millis(
        [0, 1, most_ms / 3, most_ms][random.below(4) as usize],
    ));
}

/// Runs `change` again and again, and the `readers` meanwhile. Fails if one of them returns a violation.
fn race(random: &mut Random, mut change: impl FnMut(&mut Random), readers: &[Reader<'_>]) {
    let (is_over, reads, violations) = (AtomicBool::new(false), AtomicU64::new(0), Mutex::new(Vec::new()));
    scope(|threads| {
        let _end = Finally(|| is_over.store(true, SeqCst));
        for reader in readers {
            let mut random = Random::seeded(random.number());
            let (is_over, reads, violations) = (&is_over, &reads, &violations);
            threads.spawn(move || {
                while !is_over.load(SeqCst) {
                    let violation = reader(&mut random);
                    violations.lock().expect("no panic").extend(violation);
                    reads.fetch_add(1, SeqCst);
                    pause(&mut random, 10);
                }
            });
        }
        let began = Stopwatch::start();
        while began.elapsed() < race_time() && violations.lock().expect("no panic").is_empty() {
            change(random);
            // A long pause lets the reader's mount lease the file again.
            let most_ms = if random.below(30) == 0 { 1_200 } else { 30 };
            pause(random, most_ms);
        }
    });
    eprintln!("{reads:?} reads");
    assert_eq!(*violations.lock().expect("no panic"), Vec::<String>::new());
}

#[test]
fn p5_reads_beside_rewrites_return_only_written_bytes() {
    with_two_mounts("at-once-rewrites", |mounts, mut random| {
        let writing = random.below(2) as usize;
        let (written, read) = (mounts[writing].path("status"), mounts[1 - writing].path("status"));
        write_synced(&written, b"\x01").expect("write");
        let held = File::open(&read).expect("open");
        let judge = |how: &str, bytes: Vec<u8>| {
            let zeros = bytes.iter().filter(|byte| **byte == 0).count();
            (zeros > 0).then(|| format!("{how} has returned {} bytes with {zeros} zeros", bytes.len()))
        };
        let mut pattern = 1;
        let rewrite = |random: &mut Random| {
            pattern = pattern % 255 + 1;
            let most = [100, 5_000, 30_000, BYTES_MAX][random.below(4) as usize];
            let bytes = vec![pattern; random.below(most) as usize];
            fs::write(&written, bytes).expect("write");
        };
        let reopen = |_: &mut Random| judge("a new handle", fs::read(&read).expect("read"));
        let reread = |random: &mut Random| judge("an old handle", pread(&held, random.below(2) * 9_000));
        race(
            &mut random,
            rewrite,
            &[&reopen, &reopen, &reopen, &reread, &reread],
        );
    });
}

#[test]
fn p5_growing_file_shows_its_bytes_in_every_way() {
    with_two_mounts("at-once-growth", |mounts, mut random| {
        let byte_at = |offset: u64| (offset % 251) as u8 + 1;
        let mut log = File::create(mounts[0].path("log")).expect("create");
        log.sync_all().expect("fsync");
        let (held, size) = (
            File::open(mounts[1].path("log")).expect("open"),
            AtomicU64::new(0),
        );
        let judge = |how: &str, from: u64, bytes: Vec<u8>| {
            let wrong = (from..)
                .zip(bytes)
                .find(|(offset, byte)| *byte != byte_at(*offset));
            wrong.map(|(offset, byte)| format!("{how} has returned {byte} at {offset}"))
        };
        let mut append = |random: &mut Random| {
            let range = size.load(SeqCst)..size.load(SeqCst) + 1 + random.below(700);
            log.write_all(&Vec::from_iter(range.clone().map(byte_at)))
                .expect("write");
            log.sync_all().expect("fsync");
            size.store(range.end, SeqCst);
        };
        let tail = || size.load(SeqCst).saturating_sub(5_000);
        let read = |_: &mut Random| {
            let from = tail();
            judge("pread", from, pread(&held, from))
        };
        let send = |_: &mut Random| {
            let from = tail();
            judge("sendfile", from, sent(&held, from))
        };
        let map = |_: &mut Random| {
            let mapped = posix::read_mapped(&held, held.metadata().expect("fstat").len() as usize);
            let (mut bytes, from) = (mapped.expect("no SIGBUS"), tail());
            judge("a mapping", from, bytes.split_off(bytes.len().min(from as usize)))
        };
        race(&mut random, &mut append, &[&read, &send, &map]);
        for rereads in [false, true] {
            let from = size.load(SeqCst);
            append(&mut random);
            if rereads {
                sent(&held, 0);
            }
            wait_for("sendfile alone delivers the append", HANG, || {
                from + sent(&held, from).len() as u64 == size.load(SeqCst)
            });
        }
    });
}

#[test]
fn p5_seek_to_the_end_follows_truncations_beside_readers() {
    with_two_mounts("at-once-seeks", |mounts, mut random| {
        write_synced(&mounts[0].path("file"), b"").expect("write");
        let writer = posix::open_to_lock(&mounts[0].path("file"));
        let held = File::open(mounts[1].path("file")).expect("open");
        let resize = |random: &mut Random| {
            let size = random.below(BYTES_MAX);
            writer.set_len(size).expect("ftruncate");
            assert_eq!((&held).seek(SeekFrom::End(0)).expect("lseek"), size);
        };
        let read = |random: &mut Random| {
            pread(&held, random.below(BYTES_MAX));
            None
        };
        race(&mut random, resize, &[&read, &read, &read]);
    });
}

/// Adds 1 to the number at the start of `path` under a lock, `steps` times, through one mapping. It is
/// another process, because a page fault in this one would hold up its other threads.
fn count_in_mapping(path: &Path, lock: &str, steps: u64) {
    let script = format!(
        "import fcntl, mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
page = memoryview(mmap.mmap(file, 4096)).cast('Q')
for _ in range({steps}):
    fcntl.{lock}(file, fcntl.LOCK_EX)
    page[0] += 1
    fcntl.{lock}(file, fcntl.LOCK_UN)
    os.sched_yield()"
    );
    let status = std::process::Command::new("python3")
        .args(["-c", &script])
        .arg(path)
        .status();
    assert!(status.expect("python3").success());
}

#[test]
fn p5_lock_covers_mappings() {
    with_two_mounts("at-once-counters", |mounts, mut random| {
        for lock in ["lockf", "flock"] {
            write_synced(&mounts[0].path(lock), &[0; 4096]).expect("write");
            let steps = [0, 1, 0, 1].map(|mount| (mount, 20 + random.below(10 * race_time().as_secs())));
            scope(|threads| {
                for (mount, steps) in steps {
                    let path = mounts[mount].path(lock);
                    threads.spawn(move || count_in_mapping(&path, lock, steps));
                }
            });
            let page = fs::read(mounts[0].path(lock)).expect("read");
            let count = u64::from_ne_bytes(*page.first_chunk().expect("a page"));
            assert_eq!(
                count,
                steps.iter().map(|(_, steps)| steps).sum::<u64>(),
                "with {lock}"
            );
        }
    });
}
