//! `quorumfs webhook test`: makes one node send a test message, over the path that its notifications take.

use reqwest::Method;
use serde_json::Value;

use crate::node::Node;
use crate::output::say;

pub fn test(node: &Node, json: bool) -> anyhow::Result<()> {
    let sent: Value = node.send(&Method::POST, "/webhook/test")?.json()?;
    if json {
        say!("{sent}");
    } else {
        let host = sent["host"].as_str().unwrap_or("the receiver");
        say!("{host} has accepted a test message from node {}", sent["slot"]);
    }
    Ok(())
}
