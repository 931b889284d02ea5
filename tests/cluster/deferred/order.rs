//! Deferred changes keep their order: other mounts see them in time, and a crash of the mount leaves a prefix
//! of them.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::concurrent::meanwhile;
use quorumfs_tests::environment::{Finally, HANG, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{self, sync_directory, write_closed, write_synced};
use quorumfs_tests::slow_link::SlowLink;
use quorumfs_tests::{Cluster, Mount, Random, Sandbox, Stopwatch};

/// Closes files on a mount behind a slow uplink; another mount must then find them all.
fn close_files_behind_uplink(megabits_per_second: u64) {
    const FILE_BYTES: usize = 30 << 10;
    let sandbox = Sandbox::light(&format!("deferred-uplink-{megabits_per_second}"));
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let link = SlowLink::start(&sandbox, cluster.grpc_address(1), megabits_per_second * 1_000_000);
    let slow = Mount::start(&sandbox, link.address(), MountOptions::by_default());
    let other = cluster.mount_by_default();
    // The link needs about 6 s for these files, three times the length of a read lease.
    let mut random = Random::announced();
    let files: Vec<Vec<u8>> = (0..25 * megabits_per_second)
        .map(|_| random.bytes(FILE_BYTES))
        .collect();
    fs::create_dir(slow.path("out")).expect("mkdir");
    write_synced(&slow.path("out/first"), b"").expect("write");
    for (number, content) in files.iter().enumerate() {
        write_closed(&slow.path(format!("out/{number}")), content).expect("write");
    }
    assert!(
        link.sent_bytes() >= (files.len() * FILE_BYTES / 2) as u64,
        "the queue holds more than the link carries in three seconds"
    );
    let listed = fs::read_dir(other.path("out")).expect("list").count();
    assert_eq!(listed, files.len() + 1, "closed files are missing");
    for (number, content) in files.iter().enumerate().rev() {
        let read = fs::read(other.path(format!("out/{number}"))).expect("read");
        assert!(read == *content, "file {number} has {} bytes", read.len());
    }
    sync_directory(&slow.path("out")).expect("fsync");
    assert!(
        link.sent_bytes() >= (files.len() * FILE_BYTES) as u64,
        "the mount bypassed the link"
    );
}

#[test]
fn p5_closed_files_are_visible_at_2_mbit() {
    close_files_behind_uplink(2);
}

#[test]
fn p5_closed_files_are_visible_at_10_mbit() {
    close_files_behind_uplink(10);
}

#[test]
fn p5_slow_mount_is_not_evicted() {
    // The slow link needs 20 s for these files.
    const FILES: usize = 100;
    const FILE_BYTES: usize = 50_000;
    let sandbox = Sandbox::light("deferred-slower");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    assert!(
        cluster
            .quorumfs(&[1], &["settings", "eviction_s=10"])
            .status
            .success()
    );
    let link = SlowLink::start(&sandbox, cluster.grpc_address(1), u64::MAX);
    let slow = Mount::start(&sandbox, link.address(), MountOptions::by_default());
    let other = cluster.mount_by_default();
    let mut random = Random::announced();
    // The mount measures the fast link, and lets its queue grow.
    for _ in 0..8 {
        write_synced(&slow.path("large"), &random.bytes(2 << 20)).expect("write");
    }
    fs::create_dir(slow.path("out")).expect("mkdir");
    link.set_bits_per_second(2_000_000);
    let content = random.bytes(FILE_BYTES);
    for number in 0..FILES {
        write_closed(&slow.path(format!("out/{number}")), &content).expect("write");
    }
    assert_eq!(fs::read_dir(other.path("out")).expect("list").count(), FILES);
    assert!(fs::read(other.path(format!("out/{}", FILES - 1))).expect("read") == content);
    assert!(!cluster.any_log_says("evicted a mount"));
}

#[test]
fn p5_link_survives_concurrent_unlink() {
    const RACE_TIME: Duration = Duration::from_secs(8);
    let sandbox = Sandbox::light("deferred-link");
    let cluster = Cluster::start(&sandbox);
    let linker = cluster.mount_by_default();
    let remover = cluster.mount_by_default();
    for name in ["shared", "kept"] {
        fs::create_dir(linker.path(name)).expect("mkdir");
    }
    let remove = |_, round: usize| {
        std::thread::sleep(Duration::from_millis(round as u64 % 10));
        if let Err(error) = fs::remove_file(remover.path("shared/current")) {
            assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        }
    };
    let create_and_link = |number: usize| {
        let mut file = File::create_new(linker.path("shared/current"))?;
        file.write_all(b"data")?;
        posix::close(file)?;
        fs::hard_link(
            linker.path("shared/current"),
            linker.path(format!("kept/{number}")),
        )
    };
    let mut links = 0;
    meanwhile(1, remove, || {
        let racing = Stopwatch::start();
        while racing.elapsed() < RACE_TIME {
            match create_and_link(links).map_err(|error| error.kind()) {
                Ok(()) => links += 1,
                Err(ErrorKind::AlreadyExists | ErrorKind::NotFound) => {
                    std::thread::sleep(Duration::from_millis(1))
                }
                Err(other) => panic!("create and link: {other}"),
            }
        }
    });
    let synced = sync_directory(&linker.path("kept"));
    let is_lost =
        |number: &usize| !fs::read(remover.path(format!("kept/{number}"))).is_ok_and(|read| read == b"data");
    let lost: Vec<usize> = (0..links).filter(is_lost).collect();
    assert!(links > 0, "no link succeeded");
    assert!(lost.is_empty(), "of {links} links these are lost: {lost:?}");
    synced.expect("fsync");
}

/// Closes the file `number`, and then overwrites the index with that number.
fn add_to_index(directory: &Path, number: usize) -> io::Result<()> {
    write_closed(&directory.join(number.to_string()), b"data")?;
    let mut index = File::options().write(true).open(directory.join("index"))?;
    index.write_all(format!("{number:06}").as_bytes())?;
    posix::close(index)
}

#[test]
fn p1_a_killed_mount_leaves_a_prefix_of_the_closed_files() {
    const KILLED_AFTER_FILES: [usize; 5] = [70, 130, 190, 250, 310];
    let sandbox = Sandbox::light("deferred-prefix");
    let cluster = Cluster::start(&sandbox);
    let observer = cluster.mount();
    for files in KILLED_AFTER_FILES {
        // The observer changes the root, so that no killed mount has a write lease that the next one would
        // wait for.
        fs::create_dir(observer.path(files.to_string())).expect("mkdir");
        let mount = cluster.mount_by_default();
        let directory = mount.path(format!("{files}/work"));
        fs::create_dir(&directory).expect("mkdir");
        write_synced(&directory.join("index"), b"000000").expect("write");
        let added = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            let _kill = Finally(|| mount.signal(Signal::SIGKILL));
            scope.spawn(|| {
                while add_to_index(&directory, added.load(Ordering::Relaxed) + 1).is_ok() {
                    added.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
            wait_for("the files are written", HANG, || {
                added.load(Ordering::Relaxed) >= files
            });
        });
    }
    let mut indexed = 0;
    for files in KILLED_AFTER_FILES {
        let directory = observer.path(format!("{files}/work"));
        let index = fs::read_to_string(directory.join("index")).expect("read");
        let index: usize = index.parse().expect("a number");
        let is_missing =
            |number: &usize| !fs::read(directory.join(number.to_string())).is_ok_and(|read| read == b"data");
        let missing: Vec<usize> = (1..=index).filter(is_missing).collect();
        assert!(
            missing.is_empty(),
            "the index says {index}, but these files are missing: {missing:?}"
        );
        indexed += index;
    }
    assert!(indexed > 0, "no index was committed, so nothing was checked");
}
