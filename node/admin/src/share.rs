//! `quorumfs share`: creates a share link. Only the link goes to standard output, so that scripts can use it.

use anyhow::{Context as _, ensure};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::arguments::ShareArgs;
use crate::local_time;
use crate::node::{Node, encoded};
use crate::output::{complain, say};

#[derive(Deserialize)]
struct NewShare {
    url: String,
    expires: String,
    token_id: Option<String>,
}

pub fn run(node: &Node, wanted: &ShareArgs, json: bool) -> anyhow::Result<()> {
    ensure!(
        wanted.path.split('/').any(|name| !matches!(name, "" | ".")),
        "the root of the filesystem cannot be shared; name a file or directory"
    );
    let route = format!("/shares/{}", encoded(&wanted.path));
    let response = node.send_json(&Method::POST, &route, Some(&json!({"seconds": wanted.seconds})))?;
    let made: Value = response
        .json()
        .context("cannot parse the response with the link")?;
    if json {
        say!("{made}");
        return Ok(());
    }
    let made = NewShare::deserialize(made)?;
    say!("{}", made.url);
    let ending = match made.token_id {
        Some(id) => format!("or until the token {id} is revoked"),
        None => "on nodes that require no token".to_string(),
    };
    complain!(
        "anybody can use this link until {}, {ending}",
        local_time::shown(&made.expires)
    );
    Ok(())
}
