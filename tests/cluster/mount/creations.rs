//! P5 for new files: a mount commits their names later, but applications cannot observe the delay.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorumfs_tests::environment::wait_for;
use quorumfs_tests::{Cluster, Random, Sandbox};

#[test]
fn p5_exclusive_create_survives_leader_kills() {
    const FILES: usize = 400;
    /// The number of files that one mount creates before the other's turn: enough for it to start deferring
    /// creations.
    const RUN: usize = 10;
    let sandbox = Sandbox::light("p5-exclusive");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mounts = [cluster.mount(), cluster.mount()];
    fs::create_dir(mounts[0].path("locks")).expect("mkdir");
    let begun = [AtomicUsize::new(0), AtomicUsize::new(0)];
    let winners = std::thread::scope(|scope| {
        let create = |which: usize| {
            let mut created = Vec::new();
            let mut open = Vec::new();
            for file in 0..FILES {
                if file % RUN == 0 {
                    begun[which].store(file, Ordering::Relaxed);
                    wait_for("the other mount comes as far", Duration::from_secs(60), || {
                        begun[1 - which].load(Ordering::Relaxed) >= file
                    });
                    // The mounts take turns at going first.
                    if file / RUN % 2 != which {
                        std::thread::sleep(Duration::from_millis(3));
                    }
                }
                match File::create_new(mounts[which].path(format!("locks/{file}"))) {
                    Ok(lock) => {
                        created.push(file);
                        // It stays open, as a lock file does.
                        open.push(lock);
                    }
                    Err(error) => assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{file}: {error}"),
                }
                if open.len() > 2 * RUN {
                    open.clear();
                }
                if which == 0 && file % 150 == 75 {
                    cluster.restart(cluster.leader());
                }
            }
            begun[which].store(FILES, Ordering::Relaxed);
            created
        };
        [0, 1]
            .map(|which| scope.spawn(move || create(which)))
            .map(|thread| thread.join().expect("every call is answered"))
    });
    let mut all = winners.concat();
    all.sort_unstable();
    assert_eq!(all, (0..FILES).collect::<Vec<_>>(), "each file was created once");
    eprintln!("created: {} and {}", winners[0].len(), winners[1].len());
    for mount in &mounts {
        assert_eq!(fs::read_dir(mount.path("locks")).expect("list").count(), FILES);
    }
    mounts.into_iter().for_each(|mount| mount.unmount());
}

#[test]
fn p5_rmdir_spares_concurrent_creation() {
    const ROUNDS: usize = 80;
    let sandbox = Sandbox::light("p5-removed-full");
    let cluster = Cluster::start(&sandbox);
    let mounts = [cluster.mount(), cluster.mount()];
    let mut random = Random::announced();
    let mut made = 0;
    for round in 0..ROUNDS {
        let [one, other] = [0, 1].map(|which: usize| mounts[which].path(format!("{round}")));
        fs::create_dir_all(one.join("from")).expect("mkdir");
        fs::create_dir(one.join("to")).expect("mkdir");
        fs::metadata(other.join("to")).expect("stat");
        // The mount defers creations there from now on.
        for name in ["a", "b"] {
            File::create(one.join("to").join(name)).expect("create");
            fs::remove_file(one.join("to").join(name)).expect("unlink");
        }
        let from = File::open(one.join("from")).expect("open");
        let inside = PathBuf::from(format!("/proc/self/fd/{}/new", from.as_raw_fd()));
        let pauses = [0; 3].map(|_| Duration::from_micros(random.below(8_000)));
        let is_made = std::thread::scope(|scope| {
            scope.spawn(|| {
                std::thread::sleep(pauses[0]);
                // This fails if the other mount has removed the target, or the target is not empty.
                let _ = fs::rename(one.join("from"), one.join("to"));
            });
            scope.spawn(|| {
                std::thread::sleep(pauses[1]);
                let _ = fs::remove_dir(other.join("to"));
            });
            std::thread::sleep(pauses[2]);
            fs::write(&inside, "x").is_ok()
        });
        made += usize::from(is_made);
        let is_there = ["from", "to"]
            .iter()
            .any(|directory| other.join(directory).join("new").exists());
        assert!(
            is_there || !is_made,
            "round {round}: the file is gone with its directory"
        );
    }
    assert!(made > 0, "no file could be made");
    mounts.into_iter().for_each(|mount| mount.unmount());
}
