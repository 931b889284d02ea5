//! The administrator's command against a real cluster.

use nix::sys::signal::Signal;
use quorumfs_tests::{Cluster, Sandbox, shell};

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

#[test]
fn the_admin_command_asks_and_changes_a_cluster() {
    let sandbox = Sandbox::light("admin");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    let said = |arguments: &[&str]| {
        let output = cluster.quorumfs(&[1, 2], arguments);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    let original = sandbox.path("letter");
    std::fs::write(&original, "Dear all").expect("write");
    said(&["put", original.to_str().expect("UTF-8"), "/a b/ä%.txt"]);
    assert_eq!(
        std::fs::read(mount.path("a b/ä%.txt")).expect("read"),
        b"Dear all"
    );
    assert_eq!(said(&["ls"]), "a b/\na b/ä%.txt\n");
    assert_eq!(said(&["get", "a b/ä%.txt"]), "Dear all");
    assert!(said(&["verify", "/a b/ä%.txt"]).ends_with("Every copy is good.\n"));
    said(&["quota", "set", "a b", "--bytes", "1MiB"]);
    assert!(said(&["quota", "get", "a b"]).contains(" of 1.0 MiB"));
    said(&["quota", "remove", "a b"]);
    said(&["rm", "a b/ä%.txt", "a b"]);
    let absent = cluster.quorumfs(&[1], &["get", "a b"]);
    assert_eq!(absent.status.code(), Some(2));
    assert!(text(&absent.stderr).contains("does not exist"));
    assert_eq!(said(&["members"]).lines().count(), 5);
    assert!(said(&["completions", "bash"]).contains("quorumfs"));
    assert!(said(&["audit"]).contains("Nodes with the same metadata"));
    let directory = mount.directory().to_str().expect("UTF-8");
    assert!(said(&["bench", directory, "--time", "0.1", "--size", "4"]).contains("mkdir"));
    assert_eq!(std::fs::read_dir(mount.directory()).expect("list").count(), 0);
    let bundle = sandbox.path("debug.tar.gz");
    // It is needed most where something hangs: `df` waits for this mount.
    mount.signal(Signal::SIGSTOP);
    said(&["debug", "bundle", bundle.to_str().expect("UTF-8")]);
    mount.signal(Signal::SIGCONT);
    let listed = shell(&format!("tar tzf '{}'", bundle.display()));
    assert!(
        listed.contains("node-3/metrics.json") && listed.contains("here/df.txt"),
        "{listed}"
    );

    let code_with = |sentence| cluster.wait_status(2, sentence).0;
    cluster.wait_at_rest();
    assert_eq!(code_with("3 of 3 nodes answer; one more may fail."), 0);
    cluster.kill(1);
    assert_eq!(code_with("2 of 3 nodes answer; none may fail now."), 1);
    cluster.kill(3);
    // The first node that is named need not be there. The answer is right at once.
    let alone = cluster.quorumfs(&[1, 2], &["status"]);
    assert!(
        alone.status.code() == Some(2) && text(&alone.stdout).contains("Programs wait"),
        "{alone:?}"
    );
    cluster.kill(2);
    let nobody = cluster.quorumfs(&[1, 2], &["status"]);
    assert!(text(&nobody.stderr).contains("no node can be reached"));
    cluster.start_all();
    cluster.wait_ready();
    mount.unmount();
}
