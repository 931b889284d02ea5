//! `quorumfs token`: creates, lists and revokes API tokens and mount tokens, and shows S3 keys.

use std::time::Duration;

use anyhow::Context as _;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::arguments::{Scope, TokenAction};
use crate::node::{Node, encoded};
use crate::output::{complain, say};
use crate::s3_keys;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
pub struct Token {
    id: String,
    pub name: String,
    scope: String,
    directory: String,
    expires: Option<String>,
    // Older nodes send none of the following.
    #[serde(default)]
    mount: bool,
    owner: Option<String>,
    ready: Option<bool>,
}

impl Token {
    /// Describes what the token permits, such as `write /projects as 1000:1000`.
    pub fn access(&self) -> String {
        format!("{} /{}{}", self.scope, self.directory, self.owner_suffix())
    }

    fn owner_suffix(&self) -> String {
        self.owner
            .as_ref()
            .map(|owner| format!(" as {owner}"))
            .unwrap_or_default()
    }

    /// Returns the last column of the list. Mount tokens add no column, because scripts may rely on the positions.
    fn label(&self) -> String {
        if !self.mount {
            return self.name.clone();
        }
        let state = if self.ready == Some(false) {
            ", not ready yet"
        } else {
            ""
        };
        format!("{} (mount{}{state})", self.name, self.owner_suffix())
    }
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
                    token.label()
                );
            }
        }
        TokenAction::Create {
            name,
            scope,
            directory,
            days,
            mount,
            s3,
            owner,
        } => {
            let scope = scope.unwrap_or(if *mount || s3.is_some() {
                Scope::Write
            } else {
                Scope::Read
            });
            let mut wanted = json!({"name": name, "scope": scope, "directory": directory, "days": days});
            // Older nodes reject these fields.
            if *mount {
                wanted["mount"] = json!(true);
                wanted["owner"] = json!(owner);
            }
            if s3.is_some() {
                wanted["s3"] = json!(true);
            }
            let made = create(node, &wanted)?;
            if json {
                say!("{made}")
            } else if let Some(format) = s3 {
                s3_keys::print(node, &made["s3"], *format)?
            } else {
                say!("{}", serde_json::from_value::<NewToken>(made)?.token)
            }
        }
        TokenAction::S3 { id, format } => {
            let token = id.as_ref().map(|id| format!("/tokens/{}", encoded(id)));
            let keys: Value = node.get(&format!("{}/s3-credentials", token.unwrap_or_default()))?;
            if json {
                say!("{keys}")
            } else {
                s3_keys::print(node, &keys, *format)?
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

/// Sends `request` to `POST /tokens`, prints any warning, and returns the response once the token works.
pub fn create(node: &Node, request: &Value) -> anyhow::Result<Value> {
    let response = match node.send_json(&Method::POST, "/tokens", Some(request)) {
        Err(error) if format!("{error:#}").contains("unknown field `mount`") => {
            anyhow::bail!("the node does not support mount tokens; upgrade all nodes first")
        }
        Err(error) if format!("{error:#}").contains("unknown field `s3`") => {
            anyhow::bail!("the node does not support S3; upgrade all nodes first")
        }
        response => response?,
    };
    let mut made: Value = response
        .json()
        .context("cannot parse the response with the new token")?;
    if let Some(warning) = made["warning"].as_str() {
        complain!("{warning}");
    }
    if made["ready"] == false {
        complain!("waiting for the nodes to count the files in the directory");
        // The secret cannot be fetched again, so it is returned even if the wait fails.
        match wait_until_ready(node, made["id"].as_str().unwrap_or_default()) {
            Ok(()) => made["ready"] = json!(true),
            Err(error) => complain!("{error:#}; `quorumfs token list` shows whether the token is ready"),
        }
    }
    Ok(made)
}

fn wait_until_ready(node: &Node, id: &str) -> anyhow::Result<()> {
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let tokens: Vec<Token> = node.get("/tokens")?;
        let token = tokens.iter().find(|token| token.id == id);
        if token.context("the node does not list the new token")?.ready != Some(false) {
            return Ok(());
        }
    }
}
