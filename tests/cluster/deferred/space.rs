//! Deferred changes when a disk or a quota is full: applications get an error, and nothing that succeeded is
//! lost.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::Duration;

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::posix::{self, sync_directory, write_closed, write_synced};
use quorumfs_tests::{Cluster, Mount, Random, Sandbox};

const CONTENT: &[u8] = b"the only copy";
const FILES: usize = 300;

fn start_on_small_disks(sandbox: &Sandbox) -> Cluster<'_> {
    let mut builder = Cluster::builder(sandbox).for_faults();
    for slot in 1..=3 {
        builder = builder.data_directory(
            slot,
            sandbox.small_disk(&format!("disk-{slot}"), 400).join("data"),
        );
    }
    builder.start()
}

fn write_sources(mount: &Mount) {
    fs::create_dir(mount.path("logs")).expect("mkdir");
    for number in 0..FILES {
        write_closed(&mount.path(format!("logs/{number}")), CONTENT).expect("write");
    }
    sync_directory(&mount.path("logs")).expect("fsync");
}

/// Copies each file and removes its source, as gzip does, until a call fails. `exhaust_space` runs after the
/// first files.
fn compress_until_full(mount: &Mount, exhaust_space: impl FnOnce() + Send) {
    let compress = |number: usize| {
        let source = mount.path(format!("logs/{number}"));
        write_closed(&source.with_extension("gz"), &fs::read(&source)?)?;
        // Slow enough that files are left when the nodes notice the lack of space.
        std::thread::sleep(Duration::from_millis(20));
        fs::remove_file(&source)
    };
    assert_eq!(fs::read_dir(mount.path("logs")).expect("list").count(), FILES);
    (0..20).try_for_each(compress).expect("there is space");
    let compressed = std::thread::scope(|scope| {
        scope.spawn(exhaust_space);
        (20..FILES).try_for_each(compress)
    });
    // Let the queued commits hit the full disks before the test frees space.
    let synced = sync_directory(&mount.path("logs"));
    eprintln!("compressing ended with {compressed:?}, and fsync with {synced:?}");
    if let Err(error) = compressed {
        assert_eq!(error.raw_os_error(), Some(libc::ENOSPC), "{error}");
    }
}

fn assert_each_file_has_a_copy(mount: &Mount, other: &Mount) {
    wait_for("there is space again", HANG, || {
        write_synced(&mount.path("logs/again"), CONTENT).is_ok()
    });
    let is_whole = |name: String| fs::read(other.path("logs").join(name)).is_ok_and(|read| read == CONTENT);
    let is_lost = |number: &usize| !is_whole(number.to_string()) && !is_whole(format!("{number}.gz"));
    let lost: Vec<usize> = (0..FILES).filter(is_lost).collect();
    assert!(lost.is_empty(), "both source and copy are gone: {lost:?}");
}

#[test]
fn p1_source_survives_competition_for_space() {
    let sandbox = Sandbox::heavy("deferred-space-taken");
    let cluster = start_on_small_disks(&sandbox);
    let mount = cluster.mount_by_default();
    let other = cluster.mount();
    fs::create_dir(other.path("images")).expect("mkdir");
    write_sources(&mount);
    compress_until_full(&mount, || posix::fill_disk(&other.path("images/image"), 20 << 20));
    fs::remove_file(other.path("images/image")).expect("unlink");
    assert_each_file_has_a_copy(&mount, &other);
}

#[test]
fn p1_source_survives_full_and_dead_nodes() {
    let sandbox = Sandbox::heavy("deferred-space-dead");
    let cluster = start_on_small_disks(&sandbox);
    let mount = cluster.mount_by_default();
    let other = cluster.mount();
    write_sources(&mount);
    let followers = cluster.followers();
    let full = followers[0];
    let dead = followers[1];
    let foreign = sandbox.path(format!("disk-{full}/foreign"));
    posix::fill_disk(&foreign, 2 << 20);
    compress_until_full(&mount, || cluster.kill(dead));
    fs::remove_file(foreign).expect("unlink");
    cluster.start_node(dead);
    assert_each_file_has_a_copy(&mount, &other);
}

#[test]
fn nothing_is_deferred_without_room_for_the_queues() {
    const DIRECTORIES: u64 = 100;
    /// Enough for ordinary changes, and less than the nodes keep free for the queues.
    const LEFT_BYTES: u64 = 88 << 20;
    let sandbox = Sandbox::heavy("deferred-space-reserve");
    let disk = sandbox.small_disk("disk", 600);
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .data_directory(1, disk.join("data"))
        .start();
    let mount = cluster.mount_by_default();
    posix::fill_disk(&disk.join("foreign"), LEFT_BYTES);
    wait_for("the node has noticed the full disk", HANG, || {
        let space = nix::sys::statvfs::statvfs(mount.directory()).expect("statvfs");
        space.blocks_available() * space.fragment_size() <= LEFT_BYTES
    });
    let before = cluster.entries_flushed(1);
    for number in 0..DIRECTORIES {
        fs::create_dir(mount.path(number.to_string())).expect("mkdir");
    }
    let logged = cluster.entries_flushed(1) - before;
    assert!(logged >= DIRECTORIES, "{DIRECTORIES} calls took {logged} entries");
}

#[test]
fn a_program_that_only_writes_gets_enospc_from_write() {
    const DISK_MEBIBYTES: u64 = 300;
    let sandbox = Sandbox::heavy("deferred-space-write");
    let disk = sandbox.small_disk("disk", DISK_MEBIBYTES);
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .data_directory(1, disk)
        .start();
    let mount = cluster.mount_by_default();
    let mut file = File::create(mount.path("recording")).expect("create");
    let mebibyte = Random::announced().bytes(1 << 20);
    // The mount buffers 64 MiB, so the error is due long before the end.
    let written = (0..2 * DISK_MEBIBYTES).try_for_each(|_| file.write_all(&mebibyte));
    assert!(written.is_err(), "twice the size of the disk was accepted");
    assert_eq!(posix::errno(written), libc::ENOSPC);
}

#[test]
fn quota_covers_moved_directory() {
    const INODES_MAX: usize = 10;
    let sandbox = Sandbox::light("deferred-quota");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount_by_default();
    let other = cluster.mount();
    fs::create_dir(mount.path("limited")).expect("mkdir");
    let quota = format!("bytes=1MiB inodes={INODES_MAX}");
    posix::set_xattr(&mount.path("limited"), "user.quorumfs.quota", quota.as_bytes(), 0)
        .expect("set a quota");
    fs::create_dir(mount.path("work")).expect("mkdir");
    write_synced(&mount.path("work/large"), &vec![1; 2 << 20]).expect("write");
    fs::create_dir(mount.path("work/moved")).expect("mkdir");
    sync_directory(&mount.path("work")).expect("fsync");
    // The mount has just created both directories, so it got their write leases while no quota was above
    // them.
    for (name, entries) in [("work", 2), ("work/moved", 0)] {
        assert_eq!(fs::read_dir(mount.path(name)).expect("list").count(), entries);
    }
    let moved = mount.path("limited/moved");
    fs::rename(mount.path("work/moved"), &moved).expect("rename");

    let renamed = fs::rename(mount.path("work/large"), moved.join("large"));
    assert!(renamed.is_err(), "2 MiB were moved below a quota of 1 MiB");
    assert_eq!(posix::errno(renamed), libc::EDQUOT);
    let mkdir = |number: usize| fs::create_dir(moved.join(number.to_string()));
    let made = (0..10 * INODES_MAX)
        .take_while(|number| mkdir(*number).is_ok())
        .count();
    assert!((1..=INODES_MAX).contains(&made), "{made} directories were made");
    assert_eq!(posix::errno(mkdir(made)), libc::EDQUOT);
    sync_directory(&moved).expect("fsync");
    assert_eq!(
        fs::read_dir(other.path("limited/moved")).expect("list").count(),
        made
    );
    assert!(other.path("work/large").is_file());
}

#[test]
fn a_rename_that_exceeds_a_quota_leaves_its_source_visible() {
    let sandbox = Sandbox::light("deferred-rename-quota");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount_by_default();
    for name in ["limited", "work"] {
        fs::create_dir(mount.path(name)).expect("mkdir");
    }
    posix::set_xattr(&mount.path("limited"), "user.quorumfs.quota", b"bytes=1MiB", 0).expect("set a quota");
    let names = || fs::read_dir(mount.path("work")).expect("list").count();
    write_synced(&mount.path("work/large"), &vec![1; 2 << 20]).expect("write");
    // Several rounds, because nothing is deferred while the new quota is being counted.
    for round in 1..=10 {
        std::thread::sleep(Duration::from_millis(300));
        // In a shared directory the rename is sent in one command with the content of the last file, and the
        // leader drops it there.
        cluster.http(1).get("/files?dir=work").expect(&[200]);
        assert_eq!(names(), round);
        write_closed(&mount.path(format!("work/note-{round}")), b"small").expect("write");
        let renamed = fs::rename(mount.path("work/large"), mount.path("limited/large"));
        assert_eq!(posix::errno(renamed), libc::EDQUOT);
        assert_eq!(names(), round + 1);
    }
}
