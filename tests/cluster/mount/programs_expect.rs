//! What cleaners, log servers and encrypting layers expect of access times, free space and calls that change
//! nothing.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::statvfs;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::posix::write_synced;
use quorumfs_tests::{Cluster, Random, Sandbox};

#[test]
fn read_from_the_page_cache_updates_the_access_time() {
    let sandbox = Sandbox::light("cached-atime");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let (mount, other) = (cluster.mount(), cluster.mount());
    write_synced(&mount.path("model"), &[1; 8192]).expect("write");
    let written = fs::metadata(mount.path("model"))
        .expect("stat")
        .modified()
        .expect("mtime");
    fs::read(mount.path("model")).expect("read");
    mount.unmount();
    assert!(
        fs::metadata(other.path("model"))
            .expect("stat")
            .accessed()
            .expect("atime")
            > written
    );
    other.unmount();
}

#[test]
fn deleted_files_are_free_at_once() {
    const FILE_BYTES: u64 = 4 << 20;
    let sandbox = Sandbox::light("df-at-once");
    let disk = sandbox.small_disk("disk", 600);
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .data_directory(1, disk)
        .start();
    let mount = cluster.mount_by_default();
    let mut random = Random::announced();
    let space = || statvfs(mount.directory()).expect("statfs");
    let used = || (space().blocks() - space().blocks_available()) * space().fragment_size();
    for number in 0..10 {
        let bytes = random.bytes(FILE_BYTES as usize);
        write_synced(&mount.path(number.to_string()), &bytes).expect("write");
    }
    wait_for("df shows the files", HANG, || used() >= 10 * FILE_BYTES);
    for left in (0..10).rev() {
        fs::remove_file(mount.path(left.to_string())).expect("unlink");
        let found = used();
        assert!(
            found < left * FILE_BYTES + FILE_BYTES / 2,
            "{found} bytes for {left} files"
        );
    }
    mount.unmount();
}

#[test]
fn calls_that_change_neither_data_nor_size_share_commits() {
    const CALLS: u64 = 300;
    let sandbox = Sandbox::light("idle-calls");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount_by_default();
    let mut file = File::create(mount.path("journal")).expect("create");
    file.write_all(&[1; 100]).expect("write");
    file.sync_all().expect("fsync");
    let applied = || {
        cluster.http(1).get("/status").json::<serde_json::Value>()["applied_index"]
            .as_u64()
            .expect("an index")
    };
    let before = applied();
    for size in (1..=CALLS).map(|number| 100 * number) {
        fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, size as i64 - 50, 150).expect("fallocate");
        file.write_all(&[1; 100]).expect("write");
        file.set_len(size + 100).expect("ftruncate");
    }
    file.sync_all().expect("fsync");
    let commands = applied() - before;
    assert!(commands < CALLS / 2, "{commands} commands");
    assert_eq!(file.metadata().expect("fstat").size(), 100 * (CALLS + 1));
    drop(file);
    mount.unmount();
}
