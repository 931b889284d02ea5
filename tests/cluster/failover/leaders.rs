//! P6: without a leader, calls block instead of failing.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{Finally, HANG, pause_max, wait_for, wait_until};
use quorumfs_tests::healing::assert_same_metadata;
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::prober::Prober;
use quorumfs_tests::random::Content;
use quorumfs_tests::slow_link::SlowLink;
use quorumfs_tests::tree::{self, TreeSize};
use quorumfs_tests::{Cluster, Mount, Random, Sandbox, scaled, shell};

/// The interval between two failures, as stated in the guarantee.
const APART: Duration = Duration::from_secs(10);

/// Runs three realistic workloads concurrently in the mount while `fail` injects faults. Each checks its
/// results as it runs and again at the end. A command that fails, or merely prints an error, fails the test.
fn work_while(sandbox: &Sandbox, mount: &Mount, random: &mut Random, fail: impl FnOnce()) {
    let original = sandbox.path("original");
    tree::make(&original, TreeSize::SMALL, random);
    // tar skips sockets with a warning.
    fs::remove_file(original.join("oddities/special-socket")).expect("remove the socket");
    let archive = sandbox.path("tree.tar");
    shell(&format!(
        "tar --xattrs -S -cf '{}' -C '{}' .",
        archive.display(),
        original.display()
    ));
    let large = sandbox.path("large");
    let bytes = scaled(1 << 30);
    std::io::copy(
        &mut Content::new(random.number(), bytes),
        &mut fs::File::create(&large).expect("create"),
    )
    .expect("write the large file");
    let stop = sandbox.path("stop");
    let script = |body: &str| {
        format!(
            "original='{}' archive='{}' large='{}' stop='{}'; cd '{}'; n=0; {body}",
            original.display(),
            archive.display(),
            large.display(),
            stop.display(),
            mount.directory().display()
        )
    };
    let untar = script(
        r#"while [ ! -e "$stop" ] || [ $n = 0 ]; do n=$((n+1)); rm -rf tree; mkdir tree
             tar --warning=no-timestamp --xattrs -xf "$archive" -C tree
             diff -r --no-dereference -x 'special-*' "$original" tree; done; echo $n"#,
    );
    let copy = script(
        r#"while [ ! -e "$stop" ] || [ $n = 0 ]; do n=$((n+1))
             dd if="$large" of=large bs=1M conv=fsync status=none; cmp "$large" large; done; echo $n"#,
    );
    let names = script(
        r#"mkdir names; while [ ! -e "$stop" ]; do n=$((n+1)); mkdir names/a$n; mv names/a$n names/b$n
             echo $n >names/b$n/file; [ "$(cat names/b$n/file)" = $n ]; rm -r names/b$n; done; rmdir names; echo $n"#,
    );
    let prober = Prober::start(&mount.path("probe"));
    let start = Instant::now();
    std::thread::scope(|scope| {
        let workers = [("untar", &untar), ("dd", &copy), ("names", &names)]
            .map(|(what, script)| (what, scope.spawn(move || shell(script))));
        let tell_to_stop = Finally(|| fs::write(&stop, "").expect("tell the workers to stop"));
        fail();
        drop(tell_to_stop);
        for (what, worker) in workers {
            let rounds = worker
                .join()
                .unwrap_or_else(|cause| std::panic::resume_unwind(cause));
            eprintln!("{what}: {} rounds", rounds.trim());
        }
    });
    eprintln!(
        "worked for {:?}, {} MiB each time with dd",
        start.elapsed(),
        bytes >> 20
    );
    let pauses = prober.stop();
    tree::assert_equal(&original, &mount.path("tree"));
    pauses.assert_within(pause_max());
}

#[test]
fn p6_three_kills_of_the_leader_under_load_go_unnoticed() {
    let sandbox = match pause_max() < HANG {
        true => Sandbox::alone("p6-kill-leader"),
        false => Sandbox::heavy("p6-kill-leader"),
    };
    let mut random = Random::announced();
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    work_while(&sandbox, &mount, &mut random, || {
        for _ in 0..3 {
            std::thread::sleep(Duration::from_secs(3));
            let leader = cluster.leader();
            eprintln!("kill -9 of node {leader}, the leader");
            cluster.kill(leader);
            std::thread::sleep(Duration::from_secs(3));
            cluster.start_node(leader);
            std::thread::sleep(APART - Duration::from_secs(6));
        }
    });
    mount.unmount();
    cluster.wait_at_rest();
    assert_same_metadata(&cluster);
}

#[test]
fn p6_calls_wait_for_quorum() {
    let sandbox = Sandbox::light("p6-wait");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    fs::write(mount.path("before"), "before").expect("write");
    for slot in cluster.followers() {
        cluster.kill(slot);
    }
    std::thread::scope(|scope| {
        let path = mount.path("during");
        let writer = scope.spawn(move || fs::write(path, "during"));
        std::thread::sleep(Duration::from_secs(4));
        assert!(!writer.is_finished(), "a write was answered without a quorum");
        for slot in cluster.slots() {
            if !cluster.running().contains(&slot) {
                cluster.start_node(slot);
            }
        }
        writer
            .join()
            .expect("no panic")
            .expect("the write succeeds when the quorum is back");
    });
    assert_eq!(fs::read(mount.path("during")).expect("read"), b"during");
    assert_eq!(fs::read(mount.path("before")).expect("read"), b"before");
    mount.unmount();
}

#[test]
fn p6_timeout_fails_calls_until_quorum_returns() {
    let sandbox = Sandbox::light("p6-timeout");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount_with(MountOptions::options("timeout=2"));
    wait_for("a call is quick enough", HANG, || {
        fs::create_dir_all(mount.path("before")).is_ok()
    });
    cluster.kill_all();
    let start = Instant::now();
    let error = fs::create_dir(mount.path("during")).expect_err("nobody is there");
    let took = start.elapsed();
    assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}");
    assert!(took >= Duration::from_millis(1_500), "gave up after {took:?}");
    assert!(took <= HANG, "gave up only after {took:?}");
    cluster.start_all();
    cluster.wait_ready();
    wait_for("the mount recovers by itself", HANG, || {
        // An attempt that timed out may have taken effect.
        fs::create_dir_all(mount.path("after")).is_ok()
    });
    mount.unmount();
}

#[test]
fn p6_timeout_spares_slow_write() {
    let sandbox = Sandbox::light("p6-timeout-slow");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let link = SlowLink::start(&sandbox, cluster.grpc_address(1), 2_000_000);
    let options = MountOptions::options("durability=fsync,timeout=8");
    let slow = Mount::start(&sandbox, link.address(), options);
    // The link needs twice the timeout for this.
    let content = Random::announced().bytes(4 << 20);
    write_and_sync(&slow.path("large"), &content).expect("write");
    let other = cluster.mount_by_default();
    assert!(fs::read(other.path("large")).expect("read") == content);
}

/// A call that timed out must not take effect later. An application that saw the error and rewrote the file
/// must keep its new data.
#[test]
fn p6_timed_out_call_spares_later_write() {
    const ROUNDS: usize = 4;
    let sandbox = Sandbox::light("p6-overtaken");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount_with(MountOptions::options("timeout=2"));
    let overwritten = mount.path("overwritten");
    let cut = mount.path("cut");
    let moved = mount.path("moved");
    for round in 0..ROUNDS {
        let spare = mount.path("spare");
        // On a busy machine two seconds can be too short even now.
        for path in [&overwritten, &cut, &moved, &spare] {
            wait_for("the mount works", HANG, || fs::write(path, "before").is_ok());
        }
        let stopped = cluster.followers();
        for slot in &stopped {
            cluster.kill(*slot);
        }
        std::thread::scope(|scope| {
            // A write of one MiB of old data, a truncation and a replacement of a name all fail.
            scope.spawn(|| {
                let old = vec![b'o'; 1 << 20];
                assert!(
                    write_and_sync(&overwritten, &old).is_err(),
                    "synced without a quorum"
                );
            });
            scope.spawn(|| assert!(fs::File::create(&cut).is_err(), "truncated without a quorum"));
            scope.spawn(|| assert!(fs::rename(&spare, &moved).is_err(), "renamed without a quorum"));
        });
        for slot in &stopped {
            cluster.start_node(*slot);
        }
        let new = format!("new content of round {round}");
        for path in [&overwritten, &cut, &moved] {
            wait_for("the mount works again", HANG, || {
                write_and_sync(path, new.as_bytes()).is_ok()
            });
        }
        std::thread::sleep(Duration::from_secs(3));
        for path in [&overwritten, &cut, &moved] {
            let left = wait_until("it can be read", HANG, || fs::read(path).ok());
            assert!(
                left == new.as_bytes(),
                "round {round}: {} has {} bytes of something else",
                path.display(),
                left.len()
            );
        }
    }
    mount.unmount();
}

/// Overwrites the existing data, and only then truncates the file to the new length.
fn write_and_sync(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    file.write_all(content)?;
    file.sync_all()?;
    file.set_len(content.len() as u64)
}
