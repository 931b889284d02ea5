//! Exclusions and purges across leader changes, as seen by a mount that has cached the snapshots.

use std::time::Duration;

use quorumfs_proto::FsError;
use quorumfs_tests::Cluster;
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::{ask, number};

use super::mount::Mount;
use super::stage::stage;

const LIMIT: Duration = Duration::from_secs(120);
const DEPTH: usize = 12;

#[test]
fn an_exclusion_and_a_purge_outlast_their_leaders() {
    let sandbox = stage("omissions");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = Mount::new(&cluster);
    // Each level of the tree takes one step of a walk.
    let directories = Vec::from_iter((1..=DEPTH).map(|depth| vec!["tree"; depth].join("/")));
    for directory in &directories {
        mount.mkdir(directory).expect("mkdir");
    }
    let write_and_snapshot = |name: &str| {
        for directory in &directories {
            cluster
                .http(1)
                .post(&format!("/upload/{directory}/file"), name.repeat(9000))
                .expect(&[200, 201, 204]);
        }
        cluster
            .http(1)
            .ask("POST", "/snapshots", &format!(r#"{{"name": "{name}"}}"#))
            .expect(&[201]);
    };
    let interrupt = |method: &str, route: &str| {
        let leader = cluster.leader();
        let is_running = || ask(&cluster, leader, route)["in_progress"] == true;
        cluster
            .http(leader)
            .ask(method, &format!("{route}/tree"), "")
            .expect(&[202, 204]);
        assert!(is_running(), "the work must be left to the next leader");
        let read = mount.read(".snapshots/before/tree/file");
        cluster.kill(leader);
        assert_ne!(cluster.leader(), leader);
        cluster.start_node(leader);
        cluster.wait_ready();
        wait_for("the work is complete", LIMIT, || !is_running());
        read
    };
    let wait_for_chunks = |count: usize| {
        let held = |slot| number(&ask(&cluster, slot, "/recovery/status"), "held_chunks");
        wait_for("only the needed chunks are left", LIMIT, || {
            cluster.slots().all(|slot| held(slot) == count as u64)
        });
    };
    mount.write("kept", "kept").expect("write");
    write_and_snapshot("before");

    interrupt("PUT", "/snapshot-exclusions").expect("the earlier snapshot keeps the file");
    write_and_snapshot("second");
    write_and_snapshot("newest");
    assert!(mount.list(".snapshots/second/tree").is_empty());
    wait_for_chunks(1 + 2 * DEPTH);

    assert!(
        mount
            .read(".snapshots/before/tree/file")
            .expect("read")
            .starts_with(b"before")
    );
    assert_eq!(
        interrupt("POST", "/snapshot-purge").err(),
        Some(FsError::NotFound)
    );
    wait_for_chunks(1 + DEPTH);
    assert_eq!(mount.list(".snapshots/before"), ["kept"]);
    assert!(mount.read("tree/tree/file").expect("read").starts_with(b"newest"));
    mount.unmount();
}
