//! Behaviour with corrupt or full disks.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use quorumfs_tests::damage::{bad_sectors_library, files_below};
use quorumfs_tests::environment::{HANG, wait_for, wait_until};
use quorumfs_tests::healing::{
    SeededFile, ask, assert_same_metadata, assert_served, content_directory, upload,
};
use quorumfs_tests::random::Content;
use quorumfs_tests::{Cluster, Random, Sandbox, posix, shell};

fn write_synced(path: &Path, seed: u64, bytes: u64) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    std::io::copy(&mut Content::new(seed, bytes), &mut file)?;
    file.sync_all()?;
    posix::close(file)
}

#[test]
fn full_disks_are_enospc_and_deleting_makes_room_again() {
    const FILE_BYTES: u64 = 8 << 20;
    let sandbox = Sandbox::heavy("bad-full-disks");
    let builder = Cluster::builder(&sandbox);
    let cluster = (1..=3)
        .fold(builder, |builder, slot| {
            builder.data_directory(slot, sandbox.small_disk(&format!("disk-{slot}"), 1024))
        })
        .start();
    let ids: Vec<i32> = cluster.slots().map(|slot| cluster.process_id(slot)).collect();
    let mount = cluster.mount();
    let at = |number: u64| mount.path(format!("file-{number}"));
    let mut kept = 0u64;
    let error = loop {
        assert!(kept < 200, "1 GiB was never full");
        match write_synced(&at(kept), kept, FILE_BYTES) {
            Ok(()) => kept += 1,
            Err(error) => break error,
        }
    };
    eprintln!("full after {} MiB: {error}", (kept * FILE_BYTES) >> 20);
    assert_eq!(error.raw_os_error(), Some(libc::ENOSPC), "{error}");
    assert!(kept >= 20, "full after {kept} files of 8 MiB on a disk of 1 GiB");
    // REST also returns a proper error: 507 Insufficient Storage.
    cluster
        .http(2)
        .post("/upload/too-much", vec![1; FILE_BYTES as usize])
        .expect(&[507]);
    for slot in cluster.slots() {
        assert!(
            cluster.ended(slot).is_none(),
            "node {slot} ended: {}",
            cluster.log(slot)
        );
    }
    for number in 0..kept {
        let name = format!("file-{number}");
        Content::new(number, FILE_BYTES).assert_equals(posix::open_uncached(&at(number)), &name);
    }
    // Every node reports the lack of space, whichever is the leader. Nodes that shorten their logs have room
    // for a little more.
    let mut fillers = 1000..;
    for slot in cluster.slots() {
        wait_for(
            &format!("node {slot} says that nothing can be written"),
            HANG,
            || {
                let _ = fillers
                    .next()
                    .map(|number| write_synced(&at(number), number, 1 << 20));
                cluster.http(slot).get("/readyz").status == 503
                    && cluster.status(slot).is_ok_and(|status| !status.writable)
            },
        );
    }
    // The remains of the failed write can be deleted too. A new client can also delete.
    let _ = fs::remove_file(at(kept));
    let newcomer = cluster.mount();
    for number in 0..kept / 2 {
        fs::remove_file(newcomer.path(format!("file-{number}"))).expect("deleting works on a full disk");
    }
    newcomer.unmount();
    wait_for("there is room again", Duration::from_secs(60), || {
        write_synced(&mount.path("again"), 77, FILE_BYTES).is_ok()
    });
    for slot in cluster.slots() {
        wait_for(&format!("node {slot} is ready again"), HANG, || {
            cluster.http(slot).get("/readyz").status == 200
        });
    }
    Content::new(77, FILE_BYTES).assert_equals(File::open(mount.path("again")).expect("open"), "again");
    for number in kept / 2..kept {
        Content::new(number, FILE_BYTES)
            .assert_equals(File::open(at(number)).expect("open"), "a file that was kept");
    }
    assert_eq!(
        ids,
        cluster
            .slots()
            .map(|slot| cluster.process_id(slot))
            .collect::<Vec<_>>(),
        "no node was restarted"
    );
    mount.unmount();
    cluster.wait_at_rest();
}

#[test]
fn one_full_disk_stops_nobody() {
    let sandbox = Sandbox::heavy("bad-one-full-disk");
    let cluster = Cluster::builder(&sandbox)
        .data_directory(3, sandbox.small_disk("disk", 512))
        .start();
    let mount = cluster.mount();
    // Write more data than the node has space for.
    for number in 0..80u64 {
        write_synced(&mount.path(format!("{number}")), number, 8 << 20).expect("the others have room");
    }
    assert!(
        cluster.ended(3).is_none(),
        "the node with the full disk stays up: {}",
        cluster.log(3)
    );
    let disk = sandbox.path("disk");
    shell(&format!("mount -o remount,size=2048m '{}'", disk.display()));
    cluster.wait_at_rest();
    let recovery = cluster.recovery_status(3).expect("recovery status");
    assert!(
        recovery.held_chunks >= recovery.referenced_chunks && recovery.referenced_chunks > 0,
        "{recovery:?}"
    );
    mount.unmount();
}

#[test]
fn disk_full_of_small_files_recovers() {
    const LARGE_BYTES: u64 = 8 << 20;
    const LARGE_FILES: u64 = 48;
    // These files are inlined in commands. They total twice the former in-memory backlog, and more than the
    // log has space for.
    const SMALL_BYTES: u64 = 32 << 10;
    const SMALL_FILES: u64 = 6_000;
    const WRITERS: u64 = 4;
    const KEPT: u64 = 50;
    let sandbox = Sandbox::heavy("bad-small-follower");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .data_directory(3, sandbox.small_disk("disk", 512))
        .start();
    let mount = cluster.mount();
    let large = |number: u64| mount.path(format!("large-{number}"));
    let small = |number: u64| mount.path(format!("small-{number}"));
    for number in 0..LARGE_FILES {
        write_synced(&large(number), number, LARGE_BYTES).expect("the others have room");
    }
    let write_small = |from: u64, to: u64| {
        std::thread::scope(|threads| {
            for writer in 0..WRITERS {
                threads.spawn(move || {
                    for number in (from..to).filter(|number| number % WRITERS == writer) {
                        write_synced(&small(number), number, SMALL_BYTES).expect("the others have room");
                    }
                });
            }
        });
    };
    write_small(0, SMALL_FILES / 2);
    assert!(cluster.ended(3).is_none(), "{}", cluster.log(3));
    // After a restart, the node recovers the data that exists only in its log.
    cluster.restart(3);
    write_small(SMALL_FILES / 2, SMALL_FILES);
    let missing = wait_until("the disk was full", HANG, || {
        Some(cluster.recovery_status(3).ok()?.missing_chunks).filter(|missing| *missing > 0)
    });
    eprintln!("{missing} chunks found no room");
    let is_kept = |number: &u64| number.is_multiple_of(KEPT);
    for number in (0..SMALL_FILES).filter(|number| !is_kept(number)) {
        fs::remove_file(small(number)).expect("deleting works");
    }
    for number in 1..LARGE_FILES {
        fs::remove_file(large(number)).expect("deleting works");
    }
    // The node recovers without intervention. Removed files are kept until the killed node's session has
    // ended.
    wait_for("what is left is held by all", Duration::from_secs(150), || {
        cluster.slots().all(|slot| {
            cluster
                .recovery_status(slot)
                .is_ok_and(|status| status.missing_chunks == 0 && status.referenced_chunks < LARGE_FILES * 8)
        })
    });
    cluster.wait_at_rest();
    wait_for("the small disk has room", Duration::from_secs(60), || {
        cluster.http(3).get("/status").json::<serde_json::Value>()["space"]["has_space"] == true
    });
    assert!(cluster.ended(3).is_none(), "{}", cluster.log(3));
    assert_same_metadata(&cluster);
    let kept = (0..SMALL_FILES)
        .filter(is_kept)
        .map(|number| (format!("small-{number}"), number, SMALL_BYTES));
    let kept: Vec<SeededFile> = kept.chain([("large-0".to_string(), 0, LARGE_BYTES)]).collect();
    for slot in cluster.slots() {
        assert_served(&cluster, slot, &kept);
    }
    let recovery = cluster.recovery_status(3).expect("recovery status");
    assert!(recovery.held_chunks >= recovery.referenced_chunks, "{recovery:?}");
    mount.unmount();
}

#[test]
fn with_one_node_dead_and_another_full_writes_are_enospc() {
    const FILE_BYTES: u64 = 8 << 20;
    let sandbox = Sandbox::heavy("bad-dead-and-full");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .data_directory(2, sandbox.small_disk("disk", 512))
        .start();
    let mount = cluster.mount();
    let at = |number: u64| mount.path(format!("file-{number}"));
    for number in 0..60 {
        write_synced(&at(number), number, FILE_BYTES).expect("two have room");
    }
    cluster.kill(3);
    let began = std::time::Instant::now();
    let error = (60..).find_map(|number| write_synced(&at(number), number, FILE_BYTES).err());
    let error = error.expect("nobody takes a second copy");
    eprintln!("after {:?}: {error}", began.elapsed());
    assert_eq!(error.raw_os_error(), Some(libc::ENOSPC), "{error}");
    assert!(began.elapsed() < Duration::from_secs(60), "{:?}", began.elapsed());
    for number in 0..40 {
        fs::remove_file(at(number)).expect("deleting works");
    }
    wait_for("there is room again", Duration::from_secs(120), || {
        write_synced(&mount.path("again"), 77, FILE_BYTES).is_ok()
    });
    cluster.start_node(3);
    cluster.wait_ready();
    cluster.wait_at_rest();
    mount.unmount();
}

/// How long a node takes from its start until it serves.
fn time_to_start(cluster: &Cluster, slot: usize) -> Duration {
    let began = Instant::now();
    cluster.start_node(slot);
    wait_for(&format!("node {slot} serves"), Duration::from_secs(60), || {
        assert!(cluster.ended(slot).is_none(), "{}", cluster.log(slot));
        cluster
            .http(slot)
            .try_get("/readyz")
            .is_ok_and(|reply| reply.status == 200)
    });
    began.elapsed()
}

#[test]
fn node_repairs_unreadable_sectors_after_start() {
    const SLOT: usize = 2;
    let sandbox = Sandbox::light("bad-sectors");
    let mut random = Random::announced();
    let library = bad_sectors_library(&sandbox);
    let list = sandbox.path("bad-sectors");
    fs::write(&list, "").expect("write the list");
    let text = |path: &Path| path.to_str().expect("UTF-8").to_string();
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .variable(SLOT, "LD_PRELOAD", &text(&library))
        .variable(SLOT, "QUORUMFS_TEST_BAD_SECTORS", &text(&list))
        .start();
    let files = upload(&cluster, 1, "sectors", (0..12).map(|_| 2 << 20), &mut random);
    cluster.wait_at_rest();
    let incarnation = cluster.status(SLOT).expect("status").node.incarnation;
    // A segment gets its footer when it is reopened.
    cluster.kill(SLOT);
    let healthy = time_to_start(&cluster, SLOT);
    cluster.wait_at_rest();
    cluster.kill(SLOT);
    let mut segments = files_below(&content_directory(&cluster, SLOT));
    segments.sort_by_key(|path| path.metadata().expect("stat").len());
    let segment = segments.pop().expect("a segment");
    let end = segment.metadata().expect("stat").len();
    let path = segment.display();
    let middle = end / 2 / 4096 * 4096;
    let last = end - 1;
    let bad = format!(
        "{path} 0 4096\n{path} {middle} {}\n{path} {last} {end}\n",
        middle + 4096
    );
    fs::write(&list, bad).expect("write the list");
    let took = time_to_start(&cluster, SLOT);
    eprintln!(
        "measured: {took:?} to start with unreadable sectors in a segment of {end} bytes, {healthy:?} without"
    );
    let incarnation_now = cluster.status(SLOT).expect("status").node.incarnation;
    assert_eq!(incarnation_now, incarnation, "it is who it was");
    cluster.wait_at_rest();
    let status = ask(&cluster, SLOT, "/repair/status");
    let aside = status["files_quarantined"][0]
        .as_str()
        .expect("the file is named");
    assert!(
        aside.contains("/unreadable-segment-") && Path::new(aside).is_file(),
        "{status}"
    );
    assert!(
        cluster.log(SLOT).contains(aside),
        "the log names it: {}",
        cluster.log(SLOT)
    );
    assert!(!segment.exists());
    let recovery = cluster.recovery_status(SLOT).expect("recovery status");
    assert_eq!(recovery.missing_chunks, 0, "{recovery:?}");
    assert!(recovery.held_chunks >= recovery.referenced_chunks, "{recovery:?}");
    assert!(
        (1..=6).contains(&recovery.fetched_chunks),
        "only what could not be read was fetched: {recovery:?}"
    );
    assert_served(&cluster, SLOT, &files);
}

#[test]
fn data_directory_is_private() {
    let sandbox = Sandbox::light("bad-permissions");
    let mut random = Random::announced();
    let builder = Cluster::builder(&sandbox).for_faults();
    let folder = sandbox.make_directory("readable");
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).expect("chmod");
    let cluster = builder.data_directory(1, folder).start();
    upload(&cluster, 1, "private", [100, 3 << 20].into_iter(), &mut random);
    cluster.wait_at_rest();
    let open_to_others = |slot: usize| {
        let found = shell(&format!(
            "find '{}' -perm /077 -printf '%m %p\n'",
            cluster.data_directory(slot).display()
        ));
        found.lines().map(str::to_string).collect::<Vec<_>>()
    };
    for slot in cluster.slots() {
        assert_eq!(open_to_others(slot), [] as [String; 0], "node {slot}");
    }
    // As an earlier version left it.
    cluster.kill(1);
    shell(&format!(
        "chmod -R go+rX '{}'",
        cluster.data_directory(1).display()
    ));
    assert!(open_to_others(1).len() > 3, "{:?}", open_to_others(1));
    cluster.start_node(1);
    cluster.wait_ready();
    cluster.wait_at_rest();
    assert_eq!(open_to_others(1), [] as [String; 0]);
}

#[test]
fn a_filesystem_quota_is_like_a_full_disk() {
    let sandbox = Sandbox::light("disk-quota");
    let disk = sandbox.make_directory("disk").display().to_string();
    shell(&format!(
        "truncate -s 3G '{disk}.img'; mkfs.btrfs -q '{disk}.img'; mount -o loop '{disk}.img' '{disk}'
         btrfs quota enable '{disk}'; btrfs quota rescan -w '{disk}'; btrfs qgroup limit 130M '{disk}'"
    ));
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .data_directory(1, sandbox.path("disk/data"))
        .for_faults()
        .start();
    let http = cluster.http(1);
    let fits = |name: &str| {
        http.post(&format!("/upload/{name}"), vec![7; 1 << 20])
            .expect(&[201, 507])
            .status
            == 201
    };
    let fill = |prefix: &str| {
        (0..)
            .take_while(|number| fits(&format!("{prefix}{number}")))
            .count()
    };
    let stored = fill("first");
    assert!(stored >= 30, "{stored} MiB");

    cluster.kill(1);
    cluster.start_node(1);
    wait_for("the node starts again", HANG, || {
        http.try_get("/download/first0")
            .is_ok_and(|reply| reply.status == 200)
    });
    fill("second");
    for number in 1..stored {
        http.delete(&format!("/upload/first{number}")).expect(&[204]);
    }
    wait_for("deleting gives space back", HANG, || fits("after-deleting"));

    fill("third");
    shell(&format!("btrfs qgroup limit 500M '{disk}'"));
    for number in 0..30 {
        wait_for("the raised quota is noticed", HANG, || {
            fits(&format!("fourth{number}"))
        });
    }
    assert_eq!(http.get("/download/first0").text().len(), 1 << 20);
}

#[test]
fn node_survives_frozen_disk() {
    /// Processes that wait for a frozen filesystem cannot be killed, so a failed test must thaw it too.
    struct Frozen(String);
    impl Drop for Frozen {
        fn drop(&mut self) {
            quorumfs_tests::shell::run(&format!("fsfreeze --unfreeze '{}'", self.0));
        }
    }
    let sandbox = Sandbox::light("frozen-disk");
    let disk = sandbox.make_directory("disk").display().to_string();
    shell(&format!(
        "truncate -s 1G '{disk}.img'; mkfs.ext4 -q '{disk}.img'; mount -o loop '{disk}.img' '{disk}'"
    ));
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .data_directory(1, sandbox.path("disk/data"))
        .variable(1, "TOKIO_WORKER_THREADS", "1")
        .start();
    let http = cluster.http(1);
    let succeeds = |arguments: &str, path: &str| {
        let command = format!(
            "curl -fs --noproxy '*' {arguments} http://{}{path}",
            http.address()
        );
        quorumfs_tests::shell::run(&command).status.success()
    };
    http.post("/upload/before", "text").expect(&[201]);
    shell(&format!("fsfreeze --freeze '{disk}'"));
    let frozen = Frozen(disk);
    assert!(!succeeds("-m 2 -d text", "/upload/during"));
    // Monitoring goes on meanwhile, and must not block the probe.
    for path in ["/status", "/metrics", "/readyz"] {
        succeeds("-m 1", path);
        assert!(succeeds("-m 30", "/healthz"), "after {path}");
    }
    drop(frozen);
    wait_for("the node accepts files again", HANG, || {
        succeeds("-d text", "/upload/after")
    });
    assert_eq!(http.get("/download/before").text(), "text");
}
