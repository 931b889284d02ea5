//! Nodes and mounts of releases before the previous one are refused, change nothing, and work after their
//! upgrade.

use std::fs;

use quorumfs_proto::{ClientRequest, ClientResponse, Refusal, SessionId, SessionSecret};
use quorumfs_tests::environment::{HANG, earlier_binary, wait_for};
use quorumfs_tests::healing::{ask, assert_same_metadata};
use quorumfs_tests::shell::shell_fails;
use quorumfs_tests::wire_client::WireClient;
use quorumfs_tests::{Cluster, Sandbox, posix, shell, tree};

use super::upgrades::{fill, mount_old, start_old};

/// `scripts/test.sh` names the same commit.
const OUTDATED: &str = "081ef2f";
const REFUSAL: &str = "runs a release before 0.6.0";

#[test]
fn outdated_mount_gets_no_session() {
    let sandbox = Sandbox::light("outdated-sessions");
    let cluster = Cluster::start(&sandbox);
    let client = WireClient::connect(&cluster.members());
    let session = SessionId(7);
    let with_key = |description: &str| ClientRequest::OpenSessionWithKey {
        session,
        description: description.into(),
        secret: SessionSecret([1; 32]),
    };
    let mounts = || ask(&cluster, cluster.leader(), "/mounts").to_string();
    for call in [
        with_key("mount on desk:/mnt (version 0.5.0, process 1, identity 0000000000000001)"),
        with_key("mount on desk:/mnt (process 1)"),
        ClientRequest::OpenSession {
            session,
            description: "mount on desk:/mnt (process 1)".into(),
        },
    ] {
        let reply = client.call(&call);
        let is_refused = matches!(&reply, ClientResponse::Refused(Refusal::Invalid { reason }) if reason.contains(REFUSAL));
        assert!(is_refused, "{reply:?}");
    }
    assert!(!mounts().contains("desk"));
    let reply = client.call(&with_key("mount on desk:/mnt (version 0.6.0, process 1)"));
    assert!(matches!(reply, ClientResponse::Session(_)), "{reply:?}");
    assert!(mounts().contains("desk"));
}

#[test]
#[ignore = "builds another release; `scripts/test.sh soak` runs it"]
fn outdated_programs_are_refused_until_upgraded() {
    let sandbox = Sandbox::light("outdated-programs");
    let cluster = Cluster::builder(&sandbox).for_faults().build();
    start_old(&cluster, OUTDATED);
    cluster.wait_feature_level();
    let old = mount_old(&cluster, OUTDATED);
    let original = fill(&sandbox, &old);
    cluster.wait_at_rest();

    // A single upgraded node stays aside, and the others go on.
    cluster.restart(1);
    cluster.wait_status(1, REFUSAL);
    posix::write_synced(&old.path("beside"), b"beside").expect("write");

    cluster.kill_all();
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.wait_ready();
    let program = earlier_binary(OUTDATED, "quorumfs-node");
    cluster.start_node_by(3, cluster.command_of(&program, 3));
    cluster.wait_status(1, REFUSAL);
    cluster.wait_log(3, REFUSAL, HANG);
    let data = cluster.data_directory(3).display();
    let digests = || {
        shell(&format!(
            "find '{data}/wal' '{data}/content' -type f -exec sha256sum {{}} + | sort"
        ))
    };
    let before = digests();
    let new = cluster.mount();
    posix::write_synced(&new.path("large"), &vec![7; 8 << 20]).expect("write");
    assert_eq!(fs::read(new.path("beside")).expect("read"), b"beside");
    // The mount that has stayed keeps its session, but no other is opened.
    posix::write_synced(&old.path("late"), b"late").expect("write");
    let refusal = shell_fails(&format!(
        "'{}' {} '{}'",
        earlier_binary(OUTDATED, "quorumfs-mount").display(),
        cluster.members(),
        sandbox.make_directory("refused").display()
    ));
    assert!(refusal.contains(REFUSAL), "{refusal}");
    assert_eq!(digests(), before);

    cluster.restart(3);
    wait_for("node 3 follows", HANG, || {
        cluster.status(3).is_ok_and(|status| status.writable)
    });
    cluster.wait_at_rest();
    assert_same_metadata(&cluster);
    cluster.kill(1);
    tree::assert_equal(&original, &cluster.mount().path("tree"));
}
