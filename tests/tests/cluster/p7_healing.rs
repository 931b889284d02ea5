//! P7: a wiped node is made whole only by a majority, and says what it waits for.

use std::fs;
use std::time::Duration;

use quorumfs_tests::environment::wait_for;
use quorumfs_tests::{Cluster, Sandbox, Stopwatch};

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
