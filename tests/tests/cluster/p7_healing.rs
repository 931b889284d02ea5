//! P7: a missing or lagging node is noticed and made whole without an administrator.

use std::fs;
use std::time::Duration;

use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{ask, number};
use quorumfs_tests::random::Content;
use quorumfs_tests::{Cluster, Random, Sandbox, Stopwatch};

#[test]
fn p7_a_node_that_was_away_gets_the_content_it_missed() {
    let sandbox = Sandbox::light("p7-away");
    let mut random = Random::announced();
    let cluster = Cluster::start_for_faults(&sandbox);
    let away = cluster.followers()[0];
    cluster.kill(away);
    let mount = cluster.mount();
    let files: Vec<(String, u64, u64)> = (0..40)
        .map(|n| (format!("file-{n}"), random.number(), random.below(2 << 20)))
        .collect();
    for (name, seed, length) in &files {
        let mut file = fs::File::create(mount.path(name)).expect("create");
        std::io::copy(&mut Content::new(*seed, *length), &mut file).expect("write");
    }
    mount.unmount();
    cluster.start_node(away);
    cluster.wait_at_rest();
    // It really has everything: it serves with one that is not the one that led.
    let gone = cluster.leader();
    let gone = if gone == away {
        cluster.followers()[0]
    } else {
        gone
    };
    cluster.kill(gone);
    cluster.leader();
    for (name, seed, length) in &files {
        let path = format!("/upload/{name}");
        Content::new(*seed, *length)
            .assert_equals(&cluster.http(away).get(&path).expect(&[200]).body[..], name);
    }
}

#[test]
fn p7_a_node_that_missed_the_purged_log_catches_up_by_snapshot() {
    const THREADS: u64 = 8;
    const FILES_EACH: u64 = 500;
    const FILE_BYTES: usize = 30_000;
    let sandbox = Sandbox::heavy("p7-snapshot");
    // On small disks the logs are short.
    let disk = |slot| (slot, sandbox.small_disk(&format!("disk-{slot}"), 512));
    let builder = (1..=3).map(disk).fold(
        Cluster::builder(&sandbox).for_faults(),
        |builder, (slot, folder)| builder.data_folder(slot, folder),
    );
    let cluster = builder.start();
    let away = cluster.followers()[0];
    cluster.kill(away);
    let mount = cluster.mount();
    // Commands with inline content: twice what any log keeps.
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let mount = &mount;
            scope.spawn(move || {
                let folder = mount.path(format!("{thread}"));
                fs::create_dir(&folder).expect("mkdir");
                let content = vec![thread as u8; FILE_BYTES];
                for number in 0..FILES_EACH {
                    fs::write(folder.join(format!("{number}")), &content).expect("write");
                }
            });
        }
    });
    mount.unmount();
    wait_for(
        "the others drop the log that it lacks",
        Duration::from_secs(60),
        || {
            let log_bytes = |slot| cluster.status(slot).expect("status").wal.bytes;
            let written = THREADS * FILES_EACH * FILE_BYTES as u64;
            cluster
                .running()
                .into_iter()
                .all(|slot| log_bytes(slot) < written * 2 / 3)
        },
    );
    cluster.start_node(away);
    cluster.wait_at_rest();
    let raft = &ask(&cluster, away, "/metrics")["raft"];
    assert!(
        number(raft, "entries_applied") < THREADS * FILES_EACH / 2,
        "it got entry by entry what nobody should have any more: {raft}"
    );
    let other = cluster
        .running()
        .into_iter()
        .find(|slot| *slot != away)
        .expect("three run");
    cluster.kill(other);
    cluster.leader();
    let mount = cluster.mount();
    for thread in 0..THREADS {
        let folder = mount.path(format!("{thread}"));
        let count = fs::read_dir(&folder).expect("list").count() as u64;
        assert_eq!(count, FILES_EACH);
        for number in (0..count).step_by(17) {
            let content = fs::read(folder.join(format!("{number}"))).expect("read");
            assert!(content == vec![thread as u8; FILE_BYTES], "{thread}/{number}");
        }
    }
    mount.unmount();
}

#[test]
fn p7_a_wiped_node_never_votes_while_the_majority_is_lost_and_says_so() {
    let sandbox = Sandbox::light("p7-wiped");
    let cluster = Cluster::start_for_faults(&sandbox);
    cluster.http(1).post("/upload/file", "kept").expect(&[201]);
    let [wiped, away] = cluster.followers()[..] else {
        panic!("two followers")
    };
    cluster.kill(wiped);
    cluster.kill(away);
    fs::remove_dir_all(cluster.data_folder(wiped)).expect("wipe the data folder");
    cluster.start_node(wiped);
    // The wiped node and the one that is left are no quorum: what the third acknowledged could be forgotten.
    cluster.wait_log(
        wiped,
        "it does not vote with what it may have forgotten",
        Duration::from_secs(30),
    );
    let status = |slot| cluster.status(slot).expect("a node that runs answers");
    wait_for(
        "the one that is left sees no quorum",
        Duration::from_secs(30),
        || cluster.running().into_iter().all(|slot| !status(slot).writable),
    );
    // Ten times as long as an election takes.
    let alone = Stopwatch::start();
    while alone.elapsed() < Duration::from_secs(6) {
        for slot in cluster.running() {
            let status = status(slot);
            assert!(
                !status.writable,
                "node {slot} found a quorum with the wiped one: {status:?}"
            );
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    cluster.start_node(away);
    cluster.wait_voters(&[1, 2, 3], Duration::from_secs(30));
    for slot in cluster.slots() {
        assert_eq!(
            cluster.http(slot).get("/upload/file").expect(&[200]).text(),
            "kept"
        );
    }
}
