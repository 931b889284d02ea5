//! P7: the cluster keeps working without intervention while nodes are wiped, corrupted, added and removed.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::wait_for;
use quorumfs_tests::process::ManagedProcess;
use quorumfs_tests::random::Content;
use quorumfs_tests::{Cluster, Sandbox, scaled};

/// How long a change of members may take.
const CHANGE_LIMIT: Duration = Duration::from_secs(60);
const FILE_BYTES: u64 = 1 << 20;

fn write_files(folder: &Path, count: u64) {
    for number in 0..count {
        let mut file = File::create(folder.join(format!("{number}"))).expect("create");
        std::io::copy(&mut Content::new(number, FILE_BYTES), &mut file).expect("write");
        file.sync_all().expect("fsync");
    }
}

fn assert_files(folder: &Path, count: u64) {
    for number in 0..count {
        let file = File::open(folder.join(format!("{number}"))).expect("open");
        Content::new(number, FILE_BYTES).assert_equals(file, &format!("file {number}"));
    }
}

#[test]
fn p7_wiped_node_rejoins_and_recovers() {
    let sandbox = Sandbox::heavy("p7-rejoin");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    let count = scaled(256 << 20) / FILE_BYTES;
    write_files(mount.directory(), count);
    // Once a follower, once the leader.
    for wiped in [cluster.followers()[0], cluster.leader()] {
        let before = cluster.incarnation(wiped);
        cluster.kill(wiped);
        fs::remove_dir_all(cluster.data_directory(wiped)).expect("wipe the data folder");
        fs::write(mount.path(format!("while-{wiped}-was-away")), "written").expect("the others go on");
        let start = Instant::now();
        cluster.start_node(wiped);
        let whole = |cluster: &Cluster| cluster.incarnation(wiped) != before;
        while !whole(&cluster) {
            assert!(start.elapsed() < CHANGE_LIMIT, "node {wiped} did not come back");
            std::thread::sleep(Duration::from_millis(50));
        }
        cluster.wait_voters(&[1, 2, 3], CHANGE_LIMIT);
        let took = start.elapsed();
        let recovery = cluster.recovery_status(wiped).expect("recovery status");
        assert!(
            recovery.missing_chunks == 0 && recovery.held_chunks >= count,
            "it votes and is not whole: {recovery:?}"
        );
        eprintln!(
            "measured: a wiped node is a voter with all content after {took:?}: {} MiB, {:.0} MB/s",
            count,
            (count * FILE_BYTES) as f64 / took.as_secs_f64() / 1e6
        );
        cluster.wait_at_rest();
        // The rebuilt node's data and vote count: the cluster works with only this node and one other.
        let other = cluster.slots().find(|slot| *slot != wiped).expect("another");
        cluster.kill(other);
        fs::write(mount.path(format!("with-{wiped}")), "written").expect("two of three are a quorum");
        assert_files(mount.directory(), count);
        cluster.start_node(other);
        cluster.wait_ready();
        cluster.wait_at_rest();
    }
    mount.unmount();
}

/// Waits until each node of `cluster` says that the members are reached at `addresses`, in the order of their
/// slots.
fn wait_addresses(cluster: &Cluster, addresses: &[&str]) {
    let recorded = |slot| {
        let mut members = cluster.membership(slot).unwrap_or_default();
        members.sort_by_key(|member| member.slot);
        members
            .into_iter()
            .map(|member| member.grpc_address)
            .collect::<Vec<_>>()
    };
    wait_for("the new addresses", CHANGE_LIMIT, || {
        cluster.slots().all(|slot| recorded(slot) == addresses)
    });
}

#[test]
fn p7_nodes_with_new_addresses_find_each_other() {
    let sandbox = Sandbox::light("p7-addresses");
    let before = Cluster::start_for_faults(&sandbox);
    before.http(1).post("/upload/letter", "Dear all").expect(&[201]);
    let folder = |slot| before.data_directory(slot).to_path_buf();

    // Change the addresses of all nodes at the same time.
    before.kill_all();
    let moved = Cluster::builder(&sandbox)
        .for_faults()
        .name("moved")
        .data_directory(1, folder(1))
        .data_directory(2, folder(2))
        .data_directory(3, folder(3))
        .start();
    assert_eq!(
        moved.http(2).get("/download/letter").expect(&[200]).text(),
        "Dear all"
    );
    wait_addresses(&moved, &[1, 2, 3].map(|slot| moved.grpc_address(slot)));

    // Move only node 2. The others still have its old address in their settings.
    moved.kill(2);
    // Wait for a leader. Otherwise node 2 may return in time to become leader, at an address that `moved`
    // does not query.
    moved.leader();
    let alone = Cluster::builder(&sandbox)
        .for_faults()
        .name("alone")
        .data_directory(2, folder(2))
        .build();
    let members = [
        moved.grpc_address(1),
        alone.grpc_address(2),
        moved.grpc_address(3),
    ];
    let its_own = alone.members();
    let theirs = members.join(",");
    let given = alone.command(2);
    let mut command = std::process::Command::new(given.get_program());
    command.args(
        given
            .get_args()
            .map(|argument| match argument == its_own.as_str() {
                true => std::ffi::OsStr::new(&theirs),
                false => argument,
            }),
    );
    command.envs(given.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let mut process = ManagedProcess::start("node 2, alone", command, &sandbox.path("logs/alone.log"));
    wait_for("the new address", CHANGE_LIMIT, || {
        let members = moved.membership(1).unwrap_or_default();
        members
            .iter()
            .any(|member| member.grpc_address == alone.grpc_address(2))
    });
    let status = moved.http(1).get("/status").text();
    assert!(
        status.contains("update the setting"),
        "it says that its settings are outdated: {status}"
    );
    // Make node 2 necessary for the quorum. The leader must switch from the node's old address to the new
    // one.
    let leader = moved.leader();
    moved.kill(if leader == 1 { 3 } else { 1 });
    moved
        .http(leader)
        .post("/upload/answer", "Thank you")
        .expect(&[201]);
    process.kill();
}
