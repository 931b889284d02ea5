//! P9: mounts in separate directories do not slow each other down, and unchanged files are read from the
//! cache. P5: where mounts overlap, cached state is recalled before another mount's change is acknowledged.
//!
//! The tests count calls to the cluster instead of measuring time, because the machine may be busy.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::{Cluster, Sandbox, Stopwatch};

/// The length of a mount's leases, which is how long a change waits for an unresponsive mount.
const LEASE: Duration = Duration::from_secs(2);

/// Returns the number of queries from mounts, summed over all nodes because the leader may change.
fn queries(cluster: &Cluster<'_>) -> u64 {
    let kinds = ["lookup", "getattr", "list", "getxattr", "listxattr", "extents"];
    let rows = cluster.operations();
    let counted = rows
        .iter()
        .filter(|row| row["origin"] == "mount" && kinds.iter().any(|kind| row["kind"] == *kind));
    counted.map(|row| row["count"].as_u64().expect("a number")).sum()
}

/// Lists the directory, stats and opens each file, and looks up a name that does not exist.
fn look_at_all(directory: &Path) {
    for entry in fs::read_dir(directory).expect("list") {
        let path = entry.expect("an entry").path();
        assert_eq!(path.symlink_metadata().expect("stat").len(), 1);
        drop(fs::File::open(&path).expect("open"));
        let mut absent = path.into_os_string();
        absent.push(".absent");
        assert!(!Path::new(&absent).exists());
    }
}

#[test]
fn p9_cached_reads_send_no_requests() {
    const FILES: u64 = 200;
    const ROUNDS: u64 = 20;
    let sandbox = Sandbox::light("p9-reading");
    let cluster = Cluster::start(&sandbox);
    let one = cluster.mount_by_default();
    let other = cluster.mount_by_default();
    fs::create_dir(one.path("read")).expect("mkdir");
    fs::create_dir(other.path("busy")).expect("mkdir");
    for file in 0..FILES {
        fs::write(one.path(format!("read/{file}")), "x").expect("write");
    }
    look_at_all(&one.path("read"));
    look_at_all(&other.path("read"));
    let stopped = AtomicBool::new(false);
    let (asked, changes) = std::thread::scope(|scope| {
        let changing = scope.spawn(|| {
            let mut changes = 0;
            while !stopped.load(Ordering::Relaxed) {
                fs::write(other.path(format!("busy/{changes}")), "x").expect("write");
                changes += 1;
            }
            changes
        });
        let before = queries(&cluster);
        for _ in 0..ROUNDS {
            look_at_all(&one.path("read"));
            look_at_all(&other.path("read"));
        }
        let asked = queries(&cluster) - before;
        stopped.store(true, Ordering::Relaxed);
        (asked, changing.join().expect("the other mount works"))
    });
    // Each change may cost a few queries of its own; the 24,000 calls that read cost none.
    let limit = 5 * changes + FILES;
    assert!(asked <= limit, "{asked} queries beside {changes} changes");
    one.unmount();
    other.unmount();
}

#[test]
fn p9_shared_directory_avoids_lease_waits() {
    const FILES: u64 = 100;
    let sandbox = Sandbox::light("p9-crossing");
    let cluster = Cluster::start(&sandbox);
    let mounts = [cluster.mount_by_default(), cluster.mount_by_default()];
    for file in 0..2 * FILES {
        fs::write(mounts[0].path(format!("{file}")), "x").expect("write");
    }
    // Both kernels cache all names, and then each mount removes half of them. Each removal needs the
    // directory's lock in the other kernel, where another removal is holding it.
    mounts.iter().for_each(|mount| look_at_all(mount.directory()));
    let slow = std::thread::scope(|scope| {
        let remove = |which: usize| {
            let mount = &mounts[which];
            let files = (0..FILES).map(move |file| 2 * file + which as u64);
            let mut slow = 0;
            for file in files {
                let began = Stopwatch::start();
                fs::remove_file(mount.path(format!("{file}"))).expect("unlink");
                fs::write(mount.path(format!("new-{file}")), "x").expect("write");
                slow += u64::from(began.elapsed() >= LEASE);
            }
            slow
        };
        let removing = [0, 1].map(|which| scope.spawn(move || remove(which)));
        removing.map(|thread| thread.join().expect("both succeed"))
    });
    // A stalled disk delays one call per mount, whereas mounts that wait for each other are delayed
    // repeatedly.
    assert!(slow.iter().all(|slow| *slow <= 1), "{slow:?}");
    for mount in &mounts {
        let names = fs::read_dir(mount.directory()).expect("list").count() as u64;
        assert_eq!(names, 2 * FILES);
    }
    mounts.into_iter().for_each(|mount| mount.unmount());
}

#[test]
fn p5_resumed_mount_sees_changes() {
    let sandbox = Sandbox::light("p5-stopped");
    let cluster = Cluster::start(&sandbox);
    let here = cluster.mount_by_default();
    let there = cluster.mount_by_default();
    let mut least = Duration::MAX;
    for round in 0..3 {
        let [changed, removed, made] = ["changed", "removed", "made"].map(|name| format!("{name}-{round}"));
        fs::write(here.path(&changed), "x").expect("write");
        fs::write(here.path(&removed), "x").expect("write");
        assert_eq!(there.path(&changed).metadata().expect("stat").len(), 1);
        assert!(there.path(&removed).exists() && !there.path(&made).exists());
        there.signal(Signal::SIGSTOP);
        let began = Stopwatch::start();
        let mode = fs::Permissions::from_mode(0o600 + round);
        fs::set_permissions(here.path(&changed), mode).expect("chmod");
        fs::remove_file(here.path(&removed)).expect("unlink");
        fs::write(here.path(&made), "x").expect("write");
        let took = began.elapsed();
        there.signal(Signal::SIGCONT);
        assert_eq!(
            there.path(&changed).metadata().expect("stat").mode() & 0o777,
            0o600 + round
        );
        assert!(!there.path(&removed).exists() && there.path(&made).exists());
        least = least.min(took);
    }
    // On a busy machine each call may take longer by itself.
    eprintln!("measured: three changes beside a mount that is stopped take {least:?} at best");
    assert!(least < 3 * LEASE, "each change waits for the leases");
    here.unmount();
    there.unmount();
}
