//! Ordinary programs and system calls in the mount.

use std::fs::{self, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::time::Duration;

use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::random::Content;
use quorumfs_tests::tree::{self, TreeSize};
use quorumfs_tests::{Cluster, Random, Sandbox, posix, shell};

#[test]
fn a_real_tree_is_copied_compared_and_still_there_after_remounting() {
    let sandbox = Sandbox::heavy("posix-tree");
    let mut random = Random::announced();
    let original = sandbox.path("original");
    tree::make(&original, TreeSize::promised(), &mut random);
    let cluster = Cluster::start_for_faults(&sandbox);
    // Use `durability=fsync`, as a user who extracts many files would. Everything that exists after the
    // unmount must be durable.
    let quick = || cluster.mount_with(MountOptions::options("durability=fsync"));
    let mount = quick();
    shell(&format!(
        "cp -a '{}' '{}'",
        original.display(),
        mount.path("copy").display()
    ));
    tree::assert_equal(&original, &mount.path("copy"));
    mount.unmount();
    let mount = cluster.mount();
    tree::assert_equal(&original, &mount.path("copy"));
    // Check again after all processes were killed at the same time.
    let mut mount = mount;
    cluster.kill_all();
    mount.kill();
    drop(mount);
    cluster.start_all();
    cluster.wait_ready();
    let mount = quick();
    tree::assert_equal(&original, &mount.path("copy"));
    shell(&format!("rm -r '{}'", mount.path("copy").display()));
    assert_eq!(fs::read_dir(mount.directory()).expect("list").count(), 0);
    mount.unmount();
}

#[test]
fn an_unlinked_file_lives_as_long_as_it_is_open() {
    let sandbox = Sandbox::light("posix-unlinked");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    let other = cluster.mount();
    let content = |n: u64| Content::new(n, 2_000_000);
    for (number, remover) in [(0, &mount), (1, &other)] {
        let name = format!("file-{number}");
        let open = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(mount.path(&name));
        let mut file = open.expect("create");
        std::io::copy(&mut content(number), &mut file).expect("write");
        file.sync_all().expect("fsync");
        fs::remove_file(remover.path(&name)).expect("unlink");
        // Wait long enough to expose a premature reclaim. The leader may change meanwhile.
        cluster.restart(cluster.leader());
        cluster.wait_ready();
        std::thread::sleep(Duration::from_secs(6));
        posix::drop_pages(&file);
        file.write_all_at(b"still writable", 2_000_000).expect("write");
        file.sync_all().expect("fsync");
        file.seek(SeekFrom::Start(0)).expect("seek");
        content(number).assert_equals((&file).take(2_000_000), &name);
        let mut end = [0; 14];
        file.read_exact_at(&mut end, 2_000_000).expect("read");
        assert_eq!(&end, b"still writable");
        assert_eq!(file.metadata().expect("fstat").nlink(), 0);
    }
    other.unmount();
    mount.unmount();
}

#[test]
fn statfs_reports_disk_space() {
    let sandbox = Sandbox::light("posix-statfs");
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount();
    let before = nix::sys::statvfs::statvfs(mount.directory()).expect("statfs");
    let disk = nix::sys::statvfs::statvfs(sandbox.folder()).expect("statfs");
    let bytes = |blocks: u64, unit: u64| blocks * unit;
    let capacity = bytes(before.blocks(), before.fragment_size());
    assert!(
        capacity > 0 && capacity <= bytes(disk.blocks(), disk.fragment_size()),
        "{capacity} bytes"
    );
    assert!(before.blocks_available() > 0 && before.blocks_available() <= before.blocks());
    assert_eq!(before.name_max(), 255);
    let output = shell(&format!("df -T '{}'", mount.directory().display()));
    assert!(output.contains("fuse.quorumfs"), "{output}");
    mount.unmount();
}
