//! Status queries shared by the health and clock tests.

use std::time::Duration;

use serde_json::Value;

use crate::{Cluster, Stopwatch};

/// `GET /health/status` of one node.
pub fn health(cluster: &Cluster, slot: usize) -> Value {
    cluster.http(slot).get("/health/status").expect(&[200]).json()
}

/// The strings of a list.
pub fn texts(value: &Value) -> Vec<String> {
    let list = value.as_array().unwrap_or_else(|| panic!("not a list: {value}"));
    list.iter()
        .map(|text| text.as_str().expect("a string").to_string())
        .collect()
}

/// Waits until every node reports all nodes as healthy. On a timeout, panics with the last unhealthy report.
pub fn wait_healthy(cluster: &Cluster, limit: Duration) {
    let begun = Stopwatch::start();
    for slot in cluster.running() {
        loop {
            let last = match cluster.http(slot).try_get("/health/status") {
                Ok(reply) if reply.status == 200 => reply.json(),
                other => Value::String(format!("{other:?}")),
            };
            if last["healthy"] == true {
                break;
            }
            assert!(
                begun.elapsed() < limit,
                "node {slot} does not find all healthy: {last}"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// The message of `GET /readyz` if the node is not ready.
pub fn not_ready(cluster: &Cluster, slot: usize) -> Option<String> {
    let reply = cluster.http(slot).get("/readyz").expect(&[200, 503]);
    let body: Value = reply.json();
    match reply.status {
        200 => {
            assert_eq!(body["ready"], true);
            None
        }
        _ => {
            assert_eq!(body["code"], "not_ready", "{body}");
            Some(body["message"].as_str().expect("a message").to_string())
        }
    }
}
