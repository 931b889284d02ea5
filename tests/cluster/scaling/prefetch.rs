//! Prefetching saves requests in any order, and what it fetches in vain costs little.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorumfs_tests::environment::tool;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};

use crate::scaling::team::{cost, shell_in};

/// The limit for 400 files.
const REQUESTS_MAX: u64 = 120;

/// Starts one node, and runs `script` on a mount that then ends.
pub(super) fn start_with<'a>(sandbox: &'a Sandbox, script: &str) -> Cluster<'a> {
    let cluster = Cluster::builder(sandbox).nodes(1).start();
    cluster.wait_feature_level();
    let writer = cluster.mount_by_default();
    shell_in(&cluster, &writer)(&format!("{script}; sync ."));
    writer.unmount();
    cluster
}

/// Runs `script` on a new mount, and checks its requests. The cheapest of a few runs counts, because a busy
/// machine looks like a slow link, which gets smaller batches.
#[track_caller]
fn assert_cost(cluster: &Cluster<'_>, script: &str, limit: u64) {
    let is_cheap = (0..3).any(|_| {
        let mount = cluster.mount_by_default();
        let requests = cost(shell_in(cluster, &mount), ".", script);
        mount.unmount();
        requests <= limit
    });
    assert!(is_cheap, "more than {limit} requests: {script}");
}

/// Returns the bytes that the connections of `mount` have received.
pub(super) fn received(mount: &Mount) -> u64 {
    let sockets = shell(&format!("ss -HOtinp | grep pid={},", mount.process_id()));
    let counts = sockets
        .split_whitespace()
        .filter_map(|word| word.strip_prefix("bytes_received:"));
    counts.map(|count| count.parse::<u64>().expect("a number")).sum()
}

#[test]
fn any_order_is_cheap() {
    // The scenarios in `round_trips.rs` have the limits for readers in order.
    let sandbox = Sandbox::alone("prefetch-orders");
    let cluster = start_with(
        &sandbox,
        "mkdir flat tree; for d in $(seq 10 29); do mkdir tree/$d; for n in $(seq 10 29); do
            printf %2000s $d$n >flat/$d$n; printf %2000s $d$n >tree/$d/$n; done; done",
    );
    for files in ["flat/*", "tree/*/*"] {
        assert_cost(&cluster, &format!("cat $(ls -r {files})"), REQUESTS_MAX);
        assert_cost(
            &cluster,
            &format!("echo {files} | xargs -P4 -n100 cat"),
            REQUESTS_MAX,
        );
    }
    assert_cost(
        &cluster,
        "cat $(ls flat/* | shuf --random-source=/bin/sh)",
        REQUESTS_MAX,
    );
}

/// rsync opens each file that it replaces, and reads none. A mount that has slept also misses only the
/// extents.
#[test]
fn rsync_over_existing_files_is_cheap() {
    if tool("rsync").is_none() {
        return;
    }
    let sandbox = Sandbox::light("prefetch-rsync");
    let cluster = start_with(
        &sandbox,
        "mkdir copy ../source; for n in $(seq 400); do echo old >copy/$n; echo new $n >../source/$n; done",
    );
    assert_cost(
        &cluster,
        "rsync -a --ignore-times ../source/ copy; sync .",
        REQUESTS_MAX,
    );
    shell_in(&cluster, &cluster.mount_by_default())("diff -r ../source copy");
}

#[test]
fn skipped_files_are_not_fetched() {
    let sandbox = Sandbox::light("prefetch-skipped");
    let cluster = start_with(
        &sandbox,
        "mkdir mixed sparse; for n in $(seq 100); do printf %500s $n >mixed/$n.txt; printf %40000s $n >mixed/$n.jpg; done
        for n in $(seq 1000 1999); do printf %8000s $n >sparse/$n; done",
    );
    // The images take 4 MB, and the skipped files that resemble the wanted ones take 8 MB.
    for (files, limit) in [("mixed/*.txt", 400_000), ("sparse/*[05]0", 1_500_000)] {
        let mount = cluster.mount_by_default();
        let before = received(&mount);
        shell_in(&cluster, &mount)(&format!("cat {files}"));
        let bytes = received(&mount) - before;
        eprintln!("{bytes} bytes: {files}");
        assert!((50_000..limit).contains(&bytes), "{bytes} bytes: {files}");
        mount.unmount();
    }
}

#[test]
fn prefetched_leases_block_nobody() {
    /// Shorter than an eviction, which would also unblock the reader.
    const READ_TIME_MAX: Duration = Duration::from_secs(6);
    let sandbox = Sandbox::light("prefetch-leases");
    let cluster = start_with(
        &sandbox,
        "for d in build code music photos; do mkdir -p $d team/$d; echo text | tee $d/file team/$d/file; done",
    );
    // Below the root nothing is prefetched. Elsewhere, the prefetched leases go back although the writer is
    // busy for longer than an idle lease lasts.
    for (parent, rounds) in [(".", 3), ("team", 30)] {
        let laptop = cluster.mount_by_default();
        let reader = cluster.mount_by_default();
        shell_in(&cluster, &laptop)(&format!(
            "cd {parent}; for n in $(seq {rounds}); do echo >code/$n; echo >build/$n; sleep 0.1; done"
        ));
        laptop.signal(Signal::SIGSTOP);
        let began = Instant::now();
        let read = ["music", "photos"].map(|name| fs::read(reader.path(format!("{parent}/{name}/file"))));
        let time = began.elapsed();
        laptop.signal(Signal::SIGCONT);
        assert!(read.iter().all(Result::is_ok), "{read:?}");
        assert!(time < READ_TIME_MAX, "{time:?} to read in {parent}");
        laptop.unmount();
        reader.unmount();
    }
}

/// Reads 4 KiB of a listing through a new handle, as an NFS server does.
fn list_piece(directory: &Path, offset: u64) {
    let mut handle = File::open(directory).expect("open");
    handle.seek(SeekFrom::Start(offset)).expect("seek");
    let mut buffer = [0_u8; 4096];
    // SAFETY: The descriptor is open, and the length is that of the buffer.
    let length = unsafe {
        libc::syscall(
            libc::SYS_getdents64,
            handle.as_raw_fd(),
            buffer.as_mut_ptr(),
            buffer.len(),
        )
    };
    assert!(length > 0, "the piece is empty");
}

#[test]
fn reopened_listing_starts_small() {
    let sandbox = Sandbox::light("prefetch-pieces");
    let cluster = start_with(
        &sandbox,
        "mkdir large; cd large; for n in $(seq 3000); do : >$n; done",
    );
    let [piece, whole] = [true, false].map(|is_piece| {
        let mount = cluster.mount_by_default();
        let before = received(&mount);
        let directory = mount.path("large");
        if is_piece {
            list_piece(&directory, 3);
        } else {
            assert_eq!(fs::read_dir(directory).expect("list").count(), 3000);
        }
        received(&mount) - before
    });
    assert!(
        piece < whole / 3,
        "{piece} bytes for a piece, and {whole} for all"
    );
}
