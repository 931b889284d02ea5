//! `quorumfs token`: creates, lists and revokes API tokens.

use anyhow::Context as _;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::arguments::TokenAction;
use crate::node::{Node, encoded};
use crate::output::{complain, say};

#[derive(Deserialize)]
struct Token {
    id: String,
    name: String,
    scope: String,
    directory: String,
    expires: Option<String>,
}

#[derive(Deserialize)]
struct NewToken {
    token: String,
}

pub fn run(node: &Node, action: &TokenAction, json: bool) -> anyhow::Result<()> {
    match action {
        TokenAction::List if json => say!("{}", node.get::<Value>("/tokens")?),
        TokenAction::List => {
            say!(
                "{:<17} {:<6} {:<21} {:<20} NAME",
                "ID",
                "SCOPE",
                "EXPIRES",
                "DIRECTORY"
            );
            for token in node.get::<Vec<Token>>("/tokens")? {
                // Truncate the RFC 3339 timestamp to minutes.
                let ends = token.expires.as_deref().and_then(|time| time.get(..16));
                say!(
                    "{:<17} {:<6} {:<21} {:<20} {}",
                    token.id,
                    token.scope,
                    ends.unwrap_or("never"),
                    format!("/{}", token.directory),
                    token.name
                );
            }
        }
        TokenAction::Create {
            name,
            scope,
            directory,
            days,
        } => {
            let wanted = json!({"name": name, "scope": scope, "directory": directory, "days": days});
            let made: Value = node
                .send_json(&Method::POST, "/tokens", Some(&wanted))?
                .json()
                .context("cannot parse the response with the new token")?;
            if let Some(warning) = made["warning"].as_str() {
                complain!("{warning}");
            }
            if json {
                say!("{made}")
            } else {
                say!("{}", serde_json::from_value::<NewToken>(made)?.token)
            }
        }
        TokenAction::Revoke { ids } => {
            for id in ids {
                node.send(&Method::DELETE, &format!("/tokens/{}", encoded(id)))?;
            }
        }
    }
    Ok(())
}
