//! A directory that was deleted across several snapshots comes back whole.

use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

#[test]
fn restore_steps_back_over_the_deletion_and_no_further() {
    let sandbox = Sandbox::light("slow-deletion");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let node = cluster.http(1);
    let put = |name: &str| {
        node.ask("PUT", &format!("/upload/top/{name}"), "text")
            .expect(&[201])
    };
    let remove = |name: &str| node.delete(&format!("/dav/top/{name}")).expect(&[204]);
    let snapshot = |name: &str| {
        node.post("/snapshots", json!({"name": name}).to_string())
            .expect(&[201])
    };
    for name in ["drafts/discarded", "drafts/a", "drafts/deep/b", "drafts/deep/c"] {
        put(name);
    }
    snapshot("older");
    put("drafts/deep/newest");
    remove("drafts/discarded");
    snapshot("whole");
    // The top directory itself does not change at first, and the deletion pauses.
    for (name, then) in [("deep/newest", "first"), ("deep/b", "second")] {
        remove(&format!("drafts/{name}"));
        snapshot(then);
        snapshot(&format!("{then}-pause"));
    }
    remove("drafts");

    let versions: Value = node.get("/versions/top").expect(&[200]).json();
    let restored: Value = node.post("/restore/top/drafts", "{}").expect(&[200]).json();
    assert_eq!(versions["deleted"][0]["snapshot"], restored["snapshot"]);
    for name in ["a", "deep/b", "deep/c", "deep/newest"] {
        node.get(&format!("/download/top/drafts/{name}")).expect(&[200]);
    }
    node.get("/download/top/drafts/discarded").expect(&[404]);
}
