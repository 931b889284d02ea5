//! Write leases while the cluster has no quorum or changes its leader.

use std::fs::{self, File};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{Finally, HANG, pause_max, wait_for};
use quorumfs_tests::posix::{self, sync_directory, write_closed, write_synced};
use quorumfs_tests::prober::Prober;
use quorumfs_tests::{Cluster, Sandbox, Stopwatch};

#[test]
fn p5_quorum_pause_keeps_write_lease() {
    /// Whether the followers are restarted instead of paused, for how many seconds, and whether the holder is
    /// paused meanwhile too. The first outage is longer than a read lease, and the others are longer than the
    /// eviction time.
    const OUTAGES: [(bool, u64, bool); 3] = [(true, 3, false), (false, 16, false), (false, 16, true)];
    /// The holder resumes this long after the quorum, so that it cannot win by being faster than the other
    /// mount. This exceeds the eviction time of 2 s for a holder whose process has exited.
    const HEAD_START: Duration = Duration::from_secs(6);
    const FILES: usize = 40;
    let sandbox = Sandbox::light("deferred-quorum");
    let cluster = Cluster::start_for_faults(&sandbox);
    let holder = cluster.mount_by_default();
    let other = cluster.mount_by_default();
    let content = vec![b'x'; 20_000];
    for (round, (restarts, seconds, pauses_holder)) in OUTAGES.into_iter().enumerate() {
        cluster.wait_ready();
        let followers = cluster.followers();
        let here = holder.path(round.to_string());
        let there = other.path(round.to_string());
        fs::create_dir(&here).expect("mkdir");
        write_synced(&here.join("first"), b"").expect("write");
        fs::metadata(other.directory()).expect("stat");
        for number in 0..FILES {
            write_closed(&here.join(number.to_string()), &content).expect("write");
        }
        posix::close(File::create_new(here.join("lock")).expect("create")).expect("close");
        if pauses_holder {
            holder.signal(Signal::SIGSTOP);
        }
        for slot in &followers {
            if restarts {
                cluster.kill(*slot);
            } else {
                cluster.signal(*slot, Signal::SIGSTOP);
            }
        }
        let second = std::thread::scope(|scope| {
            let second = scope.spawn(|| File::create_new(there.join("lock")));
            std::thread::sleep(Duration::from_secs(seconds));
            holder.signal(Signal::SIGSTOP);
            for slot in &followers {
                if restarts {
                    cluster.start_node(*slot);
                } else {
                    cluster.signal(*slot, Signal::SIGCONT);
                }
            }
            std::thread::sleep(HEAD_START);
            holder.signal(Signal::SIGCONT);
            second.join().expect("no panic")
        });
        assert!(second.is_err(), "round {round}: O_EXCL succeeded on both mounts");
        assert_eq!(posix::errno(second), libc::EEXIST);
        sync_directory(&here).expect("fsync");
        for number in 0..FILES {
            assert!(fs::read(there.join(number.to_string())).expect("read") == content);
        }
    }
}

#[test]
fn p6_dead_mount_blocks_only_its_directory() {
    /// Clearly more than an election and a read lease take, and clearly less than the eviction time of 15 s.
    const BEFORE_EVICTION: Duration = Duration::from_secs(10);
    let sandbox = Sandbox::light("deferred-dead-machine");
    let cluster = Cluster::start_for_faults(&sandbox);
    let busy = cluster.mount_by_default();
    let other = cluster.mount();
    for name in ["busy", "elsewhere"] {
        fs::create_dir(other.path(name)).expect("mkdir");
    }
    let work = busy.path("busy/work");
    fs::create_dir(&work).expect("mkdir");
    write_synced(&work.join("synced"), b"synced").expect("write");
    let written = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let _end_writer = Finally(|| busy.signal(Signal::SIGKILL));
        scope.spawn(|| {
            while write_closed(&work.join(written.load(Ordering::Relaxed).to_string()), b"x").is_ok() {
                written.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let prober = Prober::start(&other.path("elsewhere/probe"));
        wait_for("the mount is busy", HANG, || {
            written.load(Ordering::Relaxed) > 200
        });
        // A machine that loses power closes no connections, like a stopped process and unlike a killed one.
        let leader = cluster.leader();
        busy.signal(Signal::SIGSTOP);
        cluster.signal(leader, Signal::SIGSTOP);
        let since_death = Stopwatch::start();
        write_synced(&other.path("busy/work/taken-over"), b"other").expect("write");
        let blocked = since_death.elapsed();
        prober.stop().assert_within(pause_max().min(BEFORE_EVICTION));
        assert!(
            (BEFORE_EVICTION..HANG).contains(&blocked),
            "the directory of the dead mount was blocked for {blocked:?}"
        );
    });
    assert_eq!(fs::read(other.path("busy/work/synced")).expect("read"), b"synced");
}
