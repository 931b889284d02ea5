//! Creates tokens, and waits until they work.

use std::time::Duration;

use anyhow::Context as _;
use quorumfs_api::access::{NewToken, TokenRequest, TokenView};
use quorumfs_local::output::say_aside;
use quorumfs_local::progress::poll;
use serde_json::{Value, json};

use crate::http::{Node, decode};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Sends `request` to `POST /tokens`, prints any warning, and returns the response once the token works.
pub fn create(node: &Node, request: &TokenRequest) -> anyhow::Result<Value> {
    let mut made = node.post("/tokens", request)?;
    let NewToken { warning, view, .. } = decode(&made)?;
    if let Some(warning) = warning {
        say_aside!("{warning}");
    }
    if !view.ready {
        say_aside!("waiting for the nodes to count the files in the directory");
        // The secret cannot be fetched again, so it is returned even if the wait fails.
        match wait_until_ready(node, &view.id) {
            Ok(()) => made["ready"] = json!(true),
            Err(error) => say_aside!("{error:#}; `quorumfs token list` shows whether the token is ready"),
        }
    }
    Ok(made)
}

/// Waits until the cluster lists the token with this ID as ready.
pub fn wait_until_ready(node: &Node, id: &str) -> anyhow::Result<()> {
    poll(POLL_INTERVAL, || {
        let tokens: Vec<TokenView> = node.get("/tokens")?;
        let token = tokens.iter().find(|token| token.id == id);
        Ok(token
            .context("the node does not list the new token")?
            .ready
            .then_some(()))
    })
}
