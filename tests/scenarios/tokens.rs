//! API tokens on a node that lags behind the leader, or has no majority.

use std::time::{Duration, Instant};

use quorumfs_tests::Cluster;
use quorumfs_tests::http::Http;
use serde_json::{Value, json};

use super::stage::{set_distance, stage};

/// Returns the ID and the text of a new token.
fn create(http: &Http) -> (String, String) {
    let request = json!({"name": "new", "scope": "write", "s3": true}).to_string();
    let created: Value = http.post("/tokens", request).expect(&[201]).json();
    let field = |name: &str| created[name].as_str().expect(name).to_string();
    (field("id"), field("token"))
}

#[test]
fn lagging_node_accepts_new_token() {
    let sandbox = stage("new-token");
    let cluster = Cluster::builder(&sandbox).s3().guarded().start();
    let (leader, followers) = cluster.roles();
    set_distance(&cluster, followers[0], 50);
    let far = cluster.http(followers[0]).clone().without_token();
    for path in ["/status", "/files", "/login", "/s3-credentials"] {
        let (_, token) = create(cluster.http(leader));
        far.get_with(path, ("authorization", &format!("Bearer {token}")))
            .expect(&[200]);
    }
    let (_, token) = create(cluster.http(leader));
    far.post("/login", json!({"token": token}).to_string())
        .expect(&[204]);
}

#[test]
fn lagging_node_lists_new_token() {
    let sandbox = stage("listed-token");
    let cluster = Cluster::builder(&sandbox).s3().guarded().start();
    let (leader, followers) = cluster.roles();
    set_distance(&cluster, followers[0], 50);
    let (id, _) = create(cluster.http(leader));
    let listed: Vec<Value> = cluster.http(followers[0]).get("/tokens").expect(&[200]).json();
    assert!(listed.iter().any(|token| token["id"] == id), "{listed:?}");
}

#[test]
fn needless_token_does_not_delay_metrics() {
    let sandbox = stage("needless-token");
    let cluster = Cluster::builder(&sandbox).s3().for_faults().start();
    let (id, revoked) = create(cluster.http(1));
    cluster.http(1).delete(&format!("/tokens/{id}")).expect(&[204]);
    cluster.kill(2);
    cluster.kill(3);
    let http = cluster.http(1).clone().without_token();
    let began = Instant::now();
    http.get_with("/metrics", ("authorization", &format!("Bearer {revoked}")))
        .expect(&[200]);
    // A wait for the majority would take the request timeout of 10 simulated seconds.
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[test]
fn unknown_token_needs_majority() {
    let sandbox = stage("unknown-token");
    let cluster = Cluster::builder(&sandbox).s3().guarded().for_faults().start();
    let (leader, followers) = cluster.roles();
    let (_, known) = create(cluster.http(followers[0]));
    let (id, revoked) = create(cluster.http(followers[0]));
    cluster
        .http(followers[0])
        .delete(&format!("/tokens/{id}"))
        .expect(&[204]);
    let http = cluster.http(followers[0]).clone().without_token();
    let status = |name: &str, value: String| http.get_with("/status", (name, &value)).status;
    assert_eq!(status("authorization", format!("Bearer {revoked}")), 401);

    cluster.kill(leader);
    cluster.kill(followers[1]);
    assert_eq!(status("authorization", format!("Bearer {known}")), 200);
    assert_eq!(status("authorization", format!("Bearer {revoked}")), 503);
    // The dashboard must get to ask for another token.
    assert_eq!(status("cookie", format!("quorumfs_token={revoked}")), 401);
    cluster.http(followers[0]).get("/status").expect(&[200]);
}
