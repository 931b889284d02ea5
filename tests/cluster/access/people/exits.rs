//! What ends with a logout, with a user, and with an administrator's restore.

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use crate::access::logins::{Credential, add_user};

const LOCK: &str =
    r#"<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>"#;

#[test]
fn logging_out_ends_one_login_on_every_node() {
    let sandbox = Sandbox::light("people-logout");
    let cluster = Cluster::builder(&sandbox).guarded().start();
    let cookie = add_user(cluster.http(1), &json!({"name": "anna"}), "word of anna");
    let status =
        |credential: &Credential, slot| credential.ask(cluster.http(slot), "GET", "/login", "").status;
    for slot in cluster.slots() {
        assert_eq!(status(&cookie, slot), 200);
    }
    // A repetition succeeds too.
    for _ in 0..2 {
        cookie.ask(cluster.http(2), "DELETE", "/login", "").expect(&[204]);
    }
    let drive = Credential::password("anna", "word of anna");
    for slot in cluster.slots() {
        wait_for("the login has ended", HANG, || status(&cookie, slot) == 401);
        drive
            .ask(cluster.http(slot), "PROPFIND", "/dav/home/anna/", "")
            .expect(&[207]);
    }
}

#[test]
fn webdav_locks_yield_to_a_removal_and_to_an_administrators_restore() {
    let sandbox = Sandbox::light("people-locks");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let node = cluster.http(1);
    let group = json!({"name": "office", "directory": "office"});
    node.post("/groups", group.to_string()).expect(&[201]);
    let [anna, ben] = ["anna", "ben"]
        .map(|name| add_user(node, &json!({"name": name, "groups": ["office"]}), "a long word"));
    let put = |who: &Credential, name: &str| {
        who.ask(node, "PUT", &format!("/dav/office/{name}"), "text")
            .status
    };
    assert_eq!(
        [put(&anna, "same"), put(&anna, "changed"), put(&ben, "own")],
        [201; 3]
    );
    node.post("/snapshots", r#"{"name": "good"}"#).expect(&[201]);
    assert!(put(&anna, "changed") < 300);
    for (who, name) in [(&anna, "same"), (&anna, "changed"), (&ben, "own")] {
        who.ask(node, "LOCK", &format!("/dav/office/{name}"), LOCK)
            .expect(&[200]);
    }

    let good = r#"{"snapshot": "good"}"#;
    let refusal = ben
        .ask(node, "POST", "/restore/office/changed", good)
        .expect(&[423])
        .text();
    assert!(
        refusal.contains("'office/changed' is locked by anna"),
        "{refusal}"
    );
    let ended = json!([{"path": "office/changed", "holder": "anna"}]);
    for (request, then_locked) in [(r#"{"snapshot": "good", "dry_run": true}"#, true), (good, false)] {
        let restored: Value = node.post("/restore/office", request).expect(&[200]).json();
        assert_eq!(restored["ended_locks"], ended);
        assert_eq!(put(&ben, "changed") == 423, then_locked);
    }

    let users: Value = node.get("/users").expect(&[200]).json();
    let owner = format!("{}:{}", users[0]["uid"], users[0]["gid"]);
    let script = json!({"name": "script", "scope": "admin", "owner": owner});
    let created: Value = node.post("/tokens", script.to_string()).expect(&[201]).json();
    Credential::token(&created)
        .ask(node, "LOCK", "/dav/office/changed", LOCK)
        .expect(&[200]);
    assert_eq!([put(&ben, "same"), put(&ben, "changed")], [423; 2]);
    node.delete("/users/anna").expect(&[200]);
    assert!(put(&ben, "same") < 300 && put(&ben, "changed") < 300);
    assert_eq!(put(&ben, "own"), 423);
}
