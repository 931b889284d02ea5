//! A new cluster offers every feature as soon as it answers.

use std::time::{Duration, Instant};

use quorumfs_tests::Cluster;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::http::{Http, Reply};

use super::stage::{set_distance, stage};

const LOCK: &str =
    r#"<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>"#;

/// Requests that need more than the first feature level. `#` stands for the slot that is asked.
const REQUESTS: [(&str, &str, &str); 6] = [
    ("POST", "/snapshots", r##"{"name": "by-#"}"##),
    ("PUT", "/settings", r#"{"defer_xattrs": false}"#),
    (
        "POST",
        "/tokens",
        r##"{"name": "s3-#", "scope": "write", "s3": true}"##,
    ),
    (
        "POST",
        "/tokens",
        r##"{"name": "mount-#", "scope": "write", "mount": true}"##,
    ),
    ("GET", "/mounts", ""),
    ("LOCK", "/dav/file-#", LOCK),
];

/// Repeats a request until the node no longer reports that it is unavailable.
fn first_answer(http: &Http, method: &str, path: &str, body: &str) -> Reply {
    let began = Instant::now();
    loop {
        match http.try_ask(
            method,
            path,
            &[("content-type", "application/json")],
            body.as_bytes(),
        ) {
            Ok(reply) if reply.status != 503 => return reply,
            _ => assert!(began.elapsed() < HANG, "{method} {path} gets no answer"),
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn offers_every_feature(cluster: &Cluster) {
    cluster.slots().for_each(|slot| cluster.start_node(slot));
    std::thread::scope(|scope| {
        for (slot, (method, path, body)) in cluster.slots().flat_map(|slot| REQUESTS.map(|r| (slot, r))) {
            let http = cluster.http(slot);
            let [path, body] = [path, body].map(|text| text.replace('#', &slot.to_string()));
            scope.spawn(move || first_answer(http, method, &path, &body).expect(&[200, 201, 204]));
        }
    });
}

#[test]
fn one_new_node_offers_every_feature() {
    let sandbox = stage("first-one");
    offers_every_feature(&Cluster::builder(&sandbox).nodes(1).s3().build());
}

#[test]
fn three_new_nodes_offer_every_feature() {
    let sandbox = stage("first-three");
    let cluster = Cluster::builder(&sandbox).s3().build();
    // The leader waits for this node's report, and the node learns of the new level last.
    set_distance(&cluster, 2, 50);
    offers_every_feature(&cluster);
}

#[test]
fn a_new_cluster_serves_without_a_lost_founder() {
    let sandbox = stage("first-lost");
    let cluster = Cluster::builder(&sandbox).build();
    cluster.slots().for_each(|slot| cluster.start_node(slot));
    wait_for("two nodes have created the cluster", HANG, || {
        (1..=2).all(|slot| cluster.log(slot).contains("this node belongs to a cluster"))
    });
    cluster.kill(3);
    first_answer(cluster.http(1), "POST", "/upload/file", "text").expect(&[201]);
}
