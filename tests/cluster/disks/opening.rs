//! Nodes that start while their disks take long to open.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::{SeededFile, ask, assert_served, number, upload};
use quorumfs_tests::random::Content;
use quorumfs_tests::{Cluster, Mount, Random, Sandbox, posix, shell};

/// Longer than a client tolerates missing replicas, and than recovery takes to declare a chunk lost.
const PATIENCE: Duration = Duration::from_secs(8);
const HOME_MIB: u64 = 128;

/// Makes a disk open one segment every five seconds, until it is dropped. It adds empty segments with leases,
/// for whose end open(2) waits.
struct SlowDisk {
    _alive: Sender<()>,
}

impl SlowDisk {
    fn new(sandbox: &Sandbox, slot: usize) -> SlowDisk {
        SlowDisk::at(&disk_of(sandbox, slot))
    }

    fn at(directory: &Path) -> SlowDisk {
        let lease = |number: u32| {
            let name = format!("content/segment-{number:08x}-{number:016x}");
            let file = File::create(directory.join(name)).expect("create");
            // Without an owner, the lease sends no signal.
            for (command, argument) in [(libc::F_SETLEASE, libc::F_WRLCK), (libc::F_SETOWN, 0)] {
                // SAFETY: the descriptor is open, and these commands take an integer.
                assert_eq!(unsafe { libc::fcntl(file.as_raw_fd(), command, argument) }, 0);
            }
            file
        };
        let files = Vec::from_iter((1000..1060).map(lease));
        let (alive, dropped) = mpsc::channel();
        thread::spawn(move || {
            for _file in files {
                if dropped.recv_timeout(Duration::from_secs(5)) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
        });
        SlowDisk { _alive: alive }
    }
}

fn disk_of(sandbox: &Sandbox, slot: usize) -> PathBuf {
    sandbox.path(format!("disk-{slot}"))
}

/// Returns a stopped cluster that has most of its files on added disks, and its members' weights.
fn fill(sandbox: &Sandbox, nodes: usize) -> (Cluster<'_>, Vec<SeededFile>, Vec<u64>) {
    let mut builder = Cluster::builder(sandbox).nodes(nodes).for_faults();
    for slot in 1..=nodes {
        sandbox.small_disk(&format!("disk-{slot}"), 2048);
        builder = builder
            .data_directory(slot, sandbox.small_disk(&format!("home-{slot}"), HOME_MIB))
            .variable(
                slot,
                "QUORUMFS_DISK",
                &disk_of(sandbox, slot).display().to_string(),
            );
    }
    let cluster = builder.start();
    cluster.wait_feature_level();
    let files = upload_to_added_disks(&cluster);
    cluster.http(1).post("/upload/note", "hello").expect(&[201]);
    // A weight that followed the open disks would now shrink at once.
    cluster
        .http(1)
        .post("/layout/rebuild-after", r#"{"seconds": 1}"#)
        .expect(&[200]);
    cluster.wait_at_rest();
    let weights = weights(&cluster);
    assert!(weights.iter().all(|bytes| *bytes > 1 << 30), "{weights:?}");
    cluster.kill_all();
    (cluster, files, weights)
}

/// Returns files of which each added disk has at least half. That may take several attempts, because the data
/// directory takes the chunks while a busy machine allocates the first segment of a disk.
fn upload_to_added_disks(cluster: &Cluster) -> Vec<SeededFile> {
    let stored = |slot| number(&ask(cluster, slot, "/disks")["disks"][1], "stored_bytes");
    let (mut random, mut files) = (Random::seeded(1), Vec::new());
    wait_for("the added disks take chunks", HANG, || {
        let before = Vec::from_iter(cluster.slots().map(|slot| (slot, stored(slot))));
        let folder = format!("films-{}", random.number());
        files = upload(cluster, 1, &folder, [200_000; 8].into_iter(), &mut random);
        cluster.wait_at_rest();
        before
            .iter()
            .all(|(slot, bytes)| stored(*slot) >= bytes + 4 * 200_000)
    });
    files
}

fn weights(cluster: &Cluster) -> Vec<u64> {
    let layout = ask(cluster, 1, "/layout");
    let members = layout["members"].as_array().expect("a list").iter();
    members.map(|member| number(member, "weight_bytes")).collect()
}

/// Starts the nodes, and checks that they serve what is in their data directories.
fn start(cluster: &Cluster) -> Mount {
    cluster.start_all();
    cluster.wait_ready();
    let mount = cluster.mount();
    assert_eq!(fs::read(mount.path("note")).expect("read"), b"hello");
    posix::write_synced(&mount.path("new"), b"new").expect("write");
    mount
}

fn begin_reading(directory: &Path, files: &[SeededFile]) -> JoinHandle<()> {
    let (directory, files) = (directory.to_path_buf(), files.to_vec());
    thread::spawn(move || {
        for (name, seed, length) in files {
            let bytes = fs::read(directory.join(&name)).expect("the read waits for the disk");
            Content::new(seed, length).assert_equals(&bytes[..], &name);
        }
    })
}

/// Checks for some time that nothing is concluded from the disks of the nodes in `opening`.
fn assert_unknown(cluster: &Cluster, opening: &[usize], before: &[u64]) {
    for slot in opening {
        let (code, shown) = cluster.wait_status(1, &format!("disk-{slot} of node {slot} is opening"));
        assert_ne!(code, 0, "{shown}");
    }
    let began = Instant::now();
    while began.elapsed() < PATIENCE {
        for slot in cluster.slots() {
            let recovery = ask(cluster, slot, "/recovery/status");
            assert_eq!(recovery["lost_chunks"], 0, "{recovery}");
            if opening.contains(&slot) {
                assert_eq!(ask(cluster, slot, "/disks")["disks"][1]["state"], "opening");
                assert_eq!(recovery["counted"], false, "{recovery}");
                assert_eq!(recovery["missing_chunks"], 0, "{recovery}");
                assert_eq!(recovery["fetched_chunks"], 0, "{recovery}");
            }
            for problem in ask(cluster, slot, "/status")["health"]["problems"]
                .as_array()
                .expect("a list")
            {
                let code = problem["code"].as_str().expect("a code");
                assert!(
                    !["data_lost", "disk_lost", "node_full", "cluster_full", "space_low"].contains(&code),
                    "{problem}"
                );
            }
        }
        assert_eq!(weights(cluster), before);
        thread::sleep(Duration::from_millis(500));
    }
}

/// Returns the size that `df` shows, in MiB.
fn size_mib(mount: &Mount) -> u64 {
    let size = shell(&format!(
        "df -m --output=size '{}' | tail -1",
        mount.directory().display()
    ));
    size.trim().parse().expect("a number")
}

/// Checks that `df` shows nearly the `weight_bytes` that the only node had with all its disks.
fn assert_counted(mount: &Mount, weight_bytes: u64) {
    wait_for("`df` counts the opening disk", PATIENCE, || {
        size_mib(mount).abs_diff(weight_bytes >> 20) < (weight_bytes >> 20) / 10
    });
}

fn wait_healthy(cluster: &Cluster) {
    wait_for("the status is 0", HANG, || {
        cluster.quorumfs(&[1], &["status"]).status.success()
    });
}

#[test]
fn lone_node_waits_for_its_disk() {
    let sandbox = Sandbox::light("opening-lone");
    let (cluster, files, weights) = fill(&sandbox, 1);
    let scrubbed = || number(&ask(&cluster, 1, "/repair/status"), "verified_chunks");
    let slow = SlowDisk::new(&sandbox, 1);
    let mount = start(&cluster);
    assert_counted(&mount, weights[0]);
    let reading = begin_reading(mount.directory(), &files);
    // If this process had the file open, each child's close of it would wait for the write too.
    let large = mount.path("large").display().to_string();
    let script = format!("dd if=/dev/urandom of='{large}' bs=1M count={HOME_MIB} conv=fsync status=none");
    let writing = thread::spawn(move || shell(&script));
    cluster.wait_status(1, "Writes wait for their space");
    cluster
        .http(1)
        .post("/upload/small", "it travels in the log")
        .expect(&[201]);
    assert_eq!(ask(&cluster, 1, "/disks")["disks"][1]["state"], "opening");
    // Other software takes part of the reserve, so the write must also wait until chunks have left this disk.
    posix::fill_disk(&sandbox.path("home-1/ballast"), 16 << 20);
    // This outlasts the time after which a silent disk has failed.
    assert_unknown(&cluster, &[1], &weights);
    let mut verified = files
        .iter()
        .map(|(name, ..)| cluster.quorumfs(&[1], &["verify", name]));
    let verified = verified.find(|done| !done.status.success());
    let said = String::from_utf8(verified.expect("a file is on the added disk").stdout).expect("text");
    assert!(
        said.contains("disk-1 is still opening") && !said.contains("no healthy"),
        "{said}"
    );
    assert_unknown(&cluster, &[1], &weights);
    assert_eq!(scrubbed(), 0, "a scrub pass would omit the disk");
    assert!(!reading.is_finished() && !writing.is_finished());

    drop(slow);
    reading.join().expect("the reads succeed");
    writing.join().expect("the write waits for the disk");
    wait_healthy(&cluster);
}

#[test]
fn data_directory_opens_in_the_background() {
    let sandbox = Sandbox::light("opening-home");
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .for_faults()
        .data_directory(1, sandbox.small_disk("home", 1024))
        .start();
    cluster.wait_feature_level();
    let mut random = Random::seeded(1);
    let mut files = upload(&cluster, 1, "before", [100, 200_000].into_iter(), &mut random);
    cluster.wait_at_rest();
    let weights = weights(&cluster);
    cluster.kill(1);

    let home = cluster.data_directory(1);
    let slow = SlowDisk::at(home);
    // The second start must find the data that only the log has, although the metadata is past it.
    for folder in ["first", "second"] {
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_ready();
        files.extend(upload(
            &cluster,
            1,
            folder,
            [1, 5_000, 30_000].into_iter(),
            &mut random,
        ));
        wait_for("the metadata is flushed", HANG, || {
            home.join("wal/unstored").exists()
        });
        cluster.wait_status(1, "data of node 1 is opening");
    }
    let mount = cluster.mount();
    posix::write_synced(&mount.path("small"), b"small").expect("write");
    assert_counted(&mount, weights[0]);
    let reading = begin_reading(mount.directory(), &files);
    let large = mount.path("large").display().to_string();
    let script = format!("dd if=/dev/urandom of='{large}' bs=1M count=2 conv=fsync status=none");
    let writing = thread::spawn(move || shell(&script));
    thread::sleep(PATIENCE);
    assert_eq!(ask(&cluster, 1, "/disks")["disks"][0]["state"], "opening");
    assert!(!reading.is_finished() && !writing.is_finished());

    drop(slow);
    reading.join().expect("the reads succeed");
    writing.join().expect("the write waits for the disk");
    wait_healthy(&cluster);
    assert_eq!(ask(&cluster, 1, "/recovery/status")["lost_chunks"], 0);
}

#[test]
fn peers_serve_a_node_whose_data_directory_opens() {
    let sandbox = Sandbox::light("opening-home-peers");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mut random = Random::seeded(1);
    let mut files = upload(&cluster, 1, "before", [100, 200_000].into_iter(), &mut random);
    cluster.wait_at_rest();
    cluster.kill(1);
    let slow = SlowDisk::at(cluster.data_directory(1));
    cluster.start_node(1);
    cluster.wait_ready();
    files.extend(upload(
        &cluster,
        1,
        "three",
        [100, 2_000_000].into_iter(),
        &mut random,
    ));
    // The quorum now needs the opening node.
    cluster.kill(3);
    files.extend(upload(&cluster, 1, "two", [100, 30_000].into_iter(), &mut random));
    assert_served(&cluster, 1, &files);
    assert_eq!(ask(&cluster, 1, "/disks")["disks"][0]["state"], "opening");

    drop(slow);
    cluster.start_node(3);
    wait_healthy(&cluster);
    let recovery = cluster.recovery_status(1).expect("a status");
    assert!(recovery.held_chunks >= recovery.referenced_chunks, "{recovery:?}");
}

#[test]
fn nodes_restart_together_with_slow_disks() {
    let sandbox = Sandbox::light("opening-all");
    let (cluster, files, weights) = fill(&sandbox, 3);
    let [first, second, third] = [1, 2, 3].map(|slot| SlowDisk::new(&sandbox, slot));
    let mount = start(&cluster);
    let reading = begin_reading(mount.directory(), &files);
    assert_unknown(&cluster, &[1, 2, 3], &weights);
    assert!(!reading.is_finished());

    // One replica serves the reads through all nodes, and is not copied.
    drop(first);
    reading.join().expect("the reads succeed");
    assert_served(&cluster, 3, &files);
    assert_unknown(&cluster, &[2, 3], &weights);

    drop(second);
    wait_for("`df` shows the space of the open disks", HANG, || {
        let free = shell(&format!(
            "df -m --output=avail '{}' | tail -1",
            mount.directory().display()
        ));
        free.trim().parse::<u64>().expect("a number") > 1024
    });
    let refused = cluster.quorumfs(
        &[3],
        &["disk", "drain", &disk_of(&sandbox, 3).display().to_string()],
    );
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("still opening"),
        "{refused:?}"
    );

    drop(third);
    wait_healthy(&cluster);
    for slot in cluster.slots() {
        let recovery = cluster.recovery_status(slot).expect("a status");
        assert_eq!(recovery.fetched_chunks, 0, "{recovery:?}");
        assert!(recovery.held_chunks >= recovery.referenced_chunks, "{recovery:?}");
    }
}

#[test]
fn chunks_on_opening_disks_of_peers_are_not_lost() {
    let sandbox = Sandbox::light("opening-peers");
    let (cluster, files, weights) = fill(&sandbox, 3);
    fs::remove_dir_all(disk_of(&sandbox, 1).join("content")).expect("remove");
    let slow = [2, 3].map(|slot| SlowDisk::new(&sandbox, slot));
    let mount = start(&cluster);
    let reading = begin_reading(mount.directory(), &files);
    wait_for("node 1 lacks chunks", HANG, || {
        cluster
            .recovery_status(1)
            .is_ok_and(|status| status.missing_chunks > 0)
    });
    assert_unknown(&cluster, &[2, 3], &weights);

    drop(slow);
    reading.join().expect("the reads succeed");
    wait_healthy(&cluster);
}

#[test]
fn disk_that_is_mounted_late_is_waited_for() {
    let sandbox = Sandbox::light("opening-late");
    let (cluster, files, _) = fill(&sandbox, 1);
    let [marker, aside] = ["quorumfs-disk.toml", "aside"].map(|name| disk_of(&sandbox, 1).join(name));
    fs::rename(&marker, &aside).expect("rename");
    let mount = start(&cluster);
    cluster.wait_status(1, "of node 1 is missing");
    let slow = SlowDisk::new(&sandbox, 1);
    fs::rename(&aside, &marker).expect("rename");
    cluster.wait_status(1, "of node 1 is opening");
    let reading = begin_reading(mount.directory(), &files);
    thread::sleep(PATIENCE);
    assert!(!reading.is_finished());

    drop(slow);
    reading.join().expect("the reads succeed");
    wait_healthy(&cluster);
}
