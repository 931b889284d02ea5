//! `quorumfs token`: creates, lists and revokes API tokens and mount tokens, and shows S3 keys.

use std::time::Duration;

use anyhow::Context as _;
use itertools::Itertools as _;
use quorumfs_api::access::{NewToken, Scope, TokenRequest, TokenView};
use serde_json::{Value, json};

use crate::arguments::{ScopeArg, TokenAction};
use crate::credentials::{self, access, owner_suffix};
use crate::local_time::shown;
use crate::node::{Node, decode, encoded, present};
use crate::older_nodes::explain_token_error;
use crate::output::Column::Left;
use crate::output::{complain, print, say, table};
use crate::progress::poll;
use crate::s3_keys;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the last column of the list. Mount tokens add no column, because scripts may rely on the
/// positions.
fn label(token: &TokenView) -> String {
    if !token.mount {
        return match &token.owner {
            Some(owner) => format!("{} (as {owner})", token.name),
            None => token.name.clone(),
        };
    }
    let state = match (token.missing, token.ready) {
        (true, _) => ", directory deleted",
        (false, false) => ", not ready yet",
        (false, true) if token.invited => ", not joined yet",
        (false, true) => "",
    };
    format!("{} (mount{}{state})", token.name, owner_suffix(token))
}

pub fn run(node: &Node, action: &TokenAction, json: bool) -> anyhow::Result<()> {
    match action {
        TokenAction::List => present(&node.json("/tokens")?, json, list)?,
        TokenAction::Create {
            name,
            scope,
            directory,
            days,
            mount,
            s3,
            owner,
        } => {
            let scope = match scope {
                Some(ScopeArg::Admin) => Scope::Admin,
                Some(ScopeArg::Write) => Scope::Write,
                None if *mount || s3.is_some() => Scope::Write,
                Some(ScopeArg::Read) | None => Scope::Read,
            };
            let wanted = TokenRequest {
                name: name.clone(),
                scope,
                directory: directory.clone(),
                days: *days,
                mount: *mount,
                owner: owner.clone(),
                s3: s3.is_some(),
            };
            let made = create(node, &wanted)?;
            if json {
                say!("{made}")
            } else if let Some(format) = s3 {
                let keys = decode::<NewToken>(&made)?
                    .s3
                    .context("the response has no S3 keys")?;
                s3_keys::print(node, &keys, *format)?
            } else {
                say!("{}", decode::<NewToken>(&made)?.token)
            }
        }
        TokenAction::Forget {
            directory: Some(path),
        } => node.delete(&format!("/scopes/{}", encoded(path.trim_end_matches('/'))))?,
        TokenAction::Forget { directory: None } => {
            present(&node.json("/scopes")?, json, |paths: Vec<String>| {
                for path in paths {
                    say!("/{path}");
                }
            })?
        }
        TokenAction::S3 { id, format } => {
            let token = id.as_ref().map(|name| url_of(node, name)).transpose()?;
            let keys = node.json(&format!("{}/s3-credentials", token.unwrap_or_default()))?;
            if json {
                say!("{keys}")
            } else {
                s3_keys::print(node, &decode(&keys)?, *format)?
            }
        }
        TokenAction::Revoke { ids } => {
            // A mistake in one name revokes nothing.
            let urls: Vec<String> = ids.iter().map(|name| url_of(node, name)).try_collect()?;
            let ids = Vec::from_iter(urls.iter().map(|url| url.trim_start_matches("/tokens/")));
            credentials::revoke_and_report(node, &ids, || {
                urls.iter().unique().try_for_each(|url| node.delete(url))
            })?;
        }
    }
    Ok(())
}

/// Returns the route of the token with this ID or name.
fn url_of(node: &Node, name: &str) -> anyhow::Result<String> {
    let is_number = u64::from_str_radix(name, 16).is_ok();
    // No name can hide an ID, and a node that lags may not list the token yet.
    let tokens: Vec<TokenView> = if is_number && name.len() == 16 {
        Vec::new()
    } else {
        node.get("/tokens")?
    };
    let id = match &tokens.iter().filter(|token| token.name == name).collect_vec()[..] {
        [] if is_number => name,
        [] => anyhow::bail!("there is no token '{name}'; `quorumfs token list` shows the names and IDs"),
        [token] => &token.id,
        several => {
            let mut lines = several.iter().map(|token| {
                format!(
                    "{}  {}, created {}",
                    token.id,
                    access(token),
                    shown(&token.created)
                )
            });
            anyhow::bail!(
                "several tokens are named '{name}'; give an ID:\n  {}",
                lines.join("\n  ")
            )
        }
    };
    Ok(format!("/tokens/{}", encoded(id)))
}

fn list(tokens: Vec<TokenView>) {
    let rows = tokens.iter().map(|token| {
        // Truncate the RFC 3339 timestamp to minutes.
        let ends = token.expires.as_deref().and_then(|time| time.get(..16));
        [
            token.id.clone(),
            token.scope.clone(),
            ends.unwrap_or("never").into(),
            format!("/{}", token.directory),
            label(token),
        ]
    });
    let columns = [
        Left("ID", 17),
        Left("SCOPE", 6),
        Left("EXPIRES", 21),
        Left("DIRECTORY", 20),
        Left("NAME", 0),
    ];
    print(&table(1, columns, rows));
}

/// Sends `request` to `POST /tokens`, prints any warning, and returns the response once the token works.
pub fn create(node: &Node, request: &TokenRequest) -> anyhow::Result<Value> {
    let mut made = node
        .post("/tokens", request)
        .map_err(|error| explain_token_error(node, request, error))?;
    let NewToken { warning, view, .. } = decode(&made)?;
    if let Some(warning) = warning {
        complain!("{warning}");
    }
    if !view.ready {
        complain!("waiting for the nodes to count the files in the directory");
        // The secret cannot be fetched again, so it is returned even if the wait fails.
        match wait_until_ready(node, &view.id) {
            Ok(()) => made["ready"] = json!(true),
            Err(error) => complain!("{error:#}; `quorumfs token list` shows whether the token is ready"),
        }
    }
    Ok(made)
}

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
