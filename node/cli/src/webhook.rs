//! `quorumfs webhook test`: makes one node send a test message, over the path that its notifications take.

use quorumfs_api::health::WebhookTest;
use reqwest::Method;

use crate::node::{Node, json_of, present};
use crate::output::say;

pub fn test(node: &Node, json: bool) -> anyhow::Result<()> {
    let response = json_of(node.send(&Method::POST, "/webhook/test")?)?;
    present(&response, json, |WebhookTest { slot, host }| {
        say!("{host} has accepted a test message from node {slot}")
    })
}
