//! A team for the tests of the journal, and functions that read the journal.

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::http::{Http, Reply};
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::s3::encode;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};
use serde_json::{Value, json};

use crate::access::logins::{Credential, add_user};
use crate::s3::access::text;

/// Waits until the cluster records changes. An upgraded one first prepares its inodes.
pub fn wait_for_journal(node: &Http) {
    wait_for("the journal has begun", HANG, || {
        node.try_get("/journal/?limit=1")
            .is_ok_and(|reply| reply.status == 200 && reply.json::<Value>()["complete_since"].is_string())
    });
}

/// Adds the team `office` with `anna` and `ben`, whose folder has the same name. Returns their cookies.
pub(super) fn add_team(node: &Http) -> [Credential; 2] {
    wait_for_journal(node);
    let group = json!({"name": "office", "directory": "office"});
    node.post("/groups", group.to_string()).expect(&[201]);
    ["anna", "ben"].map(|name| {
        let fields = json!({"name": name, "groups": ["office"]});
        add_user(node, &fields, &format!("word of {name}"))
    })
}

/// Mounts the team's folder as the laptop of `user` does.
pub(super) fn mount_laptop(sandbox: &Sandbox, cluster: &Cluster<'_>, user: &str) -> Mount {
    let name = format!("laptop-{user}");
    let fields = json!({"name": name, "scope": "write", "user": user, "directory": "office"});
    MountToken::create(sandbox, cluster, fields).mount(sandbox, "")
}

/// Runs `script` in the sandbox, as an administrator of a guarded cluster.
#[track_caller]
pub(super) fn administer(sandbox: &Sandbox, cluster: &Cluster<'_>, script: &str) -> String {
    let token = cluster.data_directory(1).join("admin-token");
    let script = format!("export QUORUMFS_TOKEN_FILE='{}'\n{script}", token.display());
    shell(&cluster.script_in(sandbox.folder(), &script))
}

/// Returns all entries at or below `path`, oldest first. `get` requests a URL with the reader's credential.
pub fn entries(path: &str, get: impl Fn(&str) -> Reply) -> Vec<Value> {
    let mut all = Vec::new();
    let mut url = format!("/journal/{path}");
    loop {
        let page: Value = get(&url).expect(&[200]).json();
        all.extend_from_slice(page["events"].as_array().expect("a list"));
        if page["is_end"] == true {
            return all;
        }
        url = format!("/journal/{path}?after={}", encode(&text(&page, "next")));
    }
}

/// Returns the entries in the output of `quorumfs --json log`.
pub(super) fn printed_entries(output: &str) -> Vec<Value> {
    let lines = output.lines().filter(|line| line.starts_with('{'));
    Vec::from_iter(lines.map(|line| serde_json::from_str::<Value>(line).expect("one object in each line")))
}

/// Returns the actor of the only entry of this kind and path.
#[track_caller]
pub fn actor_of(entries: &[Value], kind: &str, path: &str) -> Value {
    let mut found = (entries.iter()).filter(|entry| entry["kind"] == kind && entry["path"] == path);
    match (found.next(), found.next()) {
        (Some(entry), None) => entry["actor"].clone(),
        _ => panic!("{path} is not {kind} exactly once in {entries:#?}"),
    }
}
