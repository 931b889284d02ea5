//! The mount options `dirsync` and `sync`: the effect of a completed call survives SIGKILL of the mount
//! process.

use std::fs::{self, File};
use std::io::{IoSlice, Write as _};
use std::path::Path;

use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Sandbox, posix};

/// Runs `calls` in a new directory `name` of a new mount with `option`. Kills the mount while the file that
/// `calls` returns is still open, so that no close commits anything. Each kind of call gets its own mount,
/// because a later call might commit it.
fn kill_after(cluster: &Cluster<'_>, option: &str, name: &str, calls: impl FnOnce(&Path) -> Option<File>) {
    let mut mount = cluster.mount_with(MountOptions::options(&format!("{option},durability=fsync")));
    let directory = mount.path(name);
    fs::create_dir(&directory).expect("mkdir");
    for name in ["old", "new"] {
        fs::write(directory.join(name), name).expect("write");
    }
    posix::sync_directory(&directory).expect("fsync");
    let open = calls(&directory);
    mount.kill();
    drop(open);
}

#[test]
fn p1_dirsync_survives_killed_mount() {
    let sandbox = Sandbox::light("sync-directories");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let observer = cluster.mount();
    for option in ["dirsync", "sync"] {
        kill_after(&cluster, option, &format!("{option}-names"), |directory| {
            fs::create_dir(directory.join("made")).expect("mkdir");
            fs::rename(directory.join("new"), directory.join("old")).expect("rename");
            None
        });
        kill_after(&cluster, option, &format!("{option}-create"), |directory| {
            Some(File::create(directory.join("created")).expect("create"))
        });
        let path = |below: &str| observer.path(format!("{option}-{below}"));
        assert!(path("names/made").is_dir(), "{option}: mkdir");
        assert_eq!(
            fs::read(path("names/old")).expect("read"),
            b"new",
            "{option}: rename"
        );
        assert!(path("create/created").is_file(), "{option}: open(O_CREAT)");
        let log = cluster.mount_with(MountOptions::options(option)).log();
        assert!(log.contains(&format!("durability=close, {option}: ")), "{log}");
    }
}

#[test]
fn p1_with_sync_writes_survive_a_kill_of_the_mount() {
    /// A request of this size may be the first part of a longer append, which the mount otherwise keeps in
    /// memory.
    const NEARLY_A_MEBIBYTE: usize = 1_000_000;
    let sandbox = Sandbox::light("sync-writes");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let observer = cluster.mount();
    let size = |name: &str| {
        fs::metadata(observer.path(name).join("file"))
            .expect("stat")
            .len() as usize
    };
    for (name, append, bytes) in [
        ("write", false, 100),
        ("append", true, 100),
        ("long", true, NEARLY_A_MEBIBYTE),
    ] {
        kill_after(&cluster, "sync", name, |directory| {
            let mut options = File::options();
            options.create(true).write(true).append(append);
            let mut file = options.open(directory.join("file")).expect("create");
            // The mount cannot see the length of a writev(2), so it does not know that nothing follows.
            let written = file.write_vectored(&[IoSlice::new(&vec![7; bytes])]);
            assert_eq!(written.expect("write"), bytes);
            Some(file)
        });
        assert_eq!(size(name), bytes, "{name}");
    }
    kill_after(&cluster, "sync", "copy", |directory| {
        let source = File::open(directory.join("old")).expect("open");
        let file = File::create(directory.join("file")).expect("create");
        // Between two files this is copy_file_range(2).
        std::io::copy(&mut &source, &mut &file).expect("copy");
        Some(file)
    });
    assert_eq!(size("copy"), 3);
}
