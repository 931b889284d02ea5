//! Errors that must reach an application through the real kernel: unstored writes, and directories that an
//! eviction has diverted.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{HANG, wait_for, wait_until};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{self, errno, sync_directory, write_synced};
use quorumfs_tests::{Cluster, Sandbox, shell};

#[test]
fn fsync_reports_unstored_pages() {
    const QUOTA: &str = "user.quorumfs.quota";
    let sandbox = Sandbox::light("lost-write");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount_with(MountOptions::options("durability=fsync"));
    let directory = mount.path("limited");
    let document = directory.join("document");
    let new = directory.join("new");
    fs::create_dir(&directory).expect("mkdir");
    write_synced(&document, b"old").expect("write");
    posix::set_xattr(&directory, QUOTA, b"bytes=20000", 0).expect("set the quota");
    wait_for("the quota is counted", HANG, || {
        !posix::get_xattr(&directory, QUOTA)
            .expect("quota")
            .ends_with(b"counting")
    });
    let mut file = File::create(&new).expect("create");
    assert_eq!(errno(file.write_all(&[7; 100_000])), libc::EDQUOT);
    file.set_len(100_000).expect("a hole needs no quota");
    // A store to a mapping cannot be refused, and the child ignores the errors of its closes.
    let store =
        "import mmap, os, sys; mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0).write(bytes([7]) * 100000)";
    shell(&format!("python3 -c '{store}' '{}'", new.display()));
    assert_eq!(errno(fs::rename(&new, &document)), libc::EDQUOT);
    let other = File::open(&new).expect("open");
    assert_eq!(errno(other.sync_all()), libc::EDQUOT);
    assert_eq!(errno(fs::rename(&new, &document)), libc::EDQUOT);
    assert_eq!(errno(file.sync_all()), libc::EDQUOT);
    assert_eq!(fs::read(&document).expect("read"), b"old");
    posix::set_xattr(&directory, QUOTA, b"bytes=200000", 0).expect("raise the quota");
    file.sync_all().expect("the same handle works again");
    assert_eq!(
        fs::read(cluster.mount().path("limited/new")).expect("read"),
        [7; 100_000]
    );
}

#[test]
fn diverted_directory_is_stale() {
    let sandbox = Sandbox::light("diverted");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    assert!(
        cluster
            .quorumfs(&[1], &["settings", "eviction_s=3"])
            .status
            .success()
    );
    let [paused, other] = [(); 2].map(|()| cluster.mount_with(MountOptions::options("durability=fsync")));
    let mut attempt = 0;
    // On a busy machine the creation may be committed before the mount is paused.
    let out = wait_until("both mounts create the directory", HANG, || {
        attempt += 1;
        let jobs = format!("jobs-{attempt}");
        fs::create_dir(paused.path(&jobs)).expect("mkdir");
        for name in ["first", "second"] {
            write_synced(&paused.path(&jobs).join(name), b"").expect("write");
        }
        fs::create_dir(paused.path(&jobs).join("out")).expect("mkdir");
        let out = File::open(paused.path(&jobs).join("out")).expect("open");
        paused.signal(Signal::SIGSTOP);
        let created = fs::create_dir(other.path(&jobs).join("out"));
        paused.signal(Signal::SIGCONT);
        created.is_ok().then_some(out)
    });
    let result = PathBuf::from(format!("/proc/self/fd/{}/result", out.as_raw_fd()));
    assert_eq!(errno(write_synced(&result, b"result")), libc::ESTALE);

    // An administrator can still use the directory, which does not revive it for the job.
    assert_eq!(errno(sync_directory(paused.directory())), libc::EIO);
    let recovered = paused.path("quorumfs-recovered");
    shell(&format!(
        "cd '{}'/*/jobs-*/out && echo seen >note",
        recovered.display()
    ));
    assert_eq!(errno(write_synced(&result, b"result")), libc::ESTALE);
}
