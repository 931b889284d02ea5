//! Creates tokens, and waits until they work.

use std::time::Duration;

use anyhow::Context as _;
use quorumfs_api::access::{NewToken, TokenRequest};
use quorumfs_api::endpoints::{CreateToken, ListTokens};
use quorumfs_api::errors::ErrorCode;
use quorumfs_local::output::say_aside;
use quorumfs_local::progress::poll;
use serde_json::json;

use crate::http::{Node, has_error_code};
use crate::reply::Reply;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Creates a token, prints any warning, and returns the response once the token works.
pub fn create(node: &Node, request: &TokenRequest) -> anyhow::Result<Reply<NewToken>> {
    let mut made = send(node, request)?;
    let NewToken { warning, view, .. } = made.decode()?;
    if let Some(warning) = warning {
        say_aside!("{warning}");
    }
    if !view.ready {
        say_aside!("waiting for the nodes to count the files in the directory");
        // The secret cannot be fetched again, so it is returned even if the wait fails.
        match wait_until_ready(node, &view.id) {
            Ok(()) => made.json["ready"] = json!(true),
            Err(error) => say_aside!("{error:#}; `quorumfs token list` shows whether the token is ready"),
        }
    }
    Ok(made)
}

/// Creates a token, and returns the response at once.
pub fn send(node: &Node, request: &TokenRequest) -> anyhow::Result<Reply<NewToken>> {
    match node.reply(CreateToken { body: request }) {
        // A node of 0.6.0 rejects the field, and takes the role from the name.
        Err(error) if request.role.is_some() && has_error_code(&error, ErrorCode::InvalidJson) => {
            let without_role = TokenRequest {
                role: None,
                ..request.clone()
            };
            node.reply(CreateToken { body: &without_role })
        }
        result => result,
    }
}

/// Waits until the cluster lists the token with this ID as ready.
pub fn wait_until_ready(node: &Node, id: &str) -> anyhow::Result<()> {
    poll(POLL_INTERVAL, || {
        let tokens = node.call(ListTokens)?;
        let token = tokens.iter().find(|token| token.id == id);
        Ok(token
            .context("the node does not list the new token")?
            .ready
            .then_some(()))
    })
}
