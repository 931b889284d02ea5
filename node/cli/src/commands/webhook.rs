//! `quorumfs webhook`: sets, shows, tests and removes the receiver of the cluster's notifications.

use std::io::IsTerminal as _;

use anyhow::Context as _;
use clap::Subcommand;
use quorumfs_api::endpoints::{GetWebhook, RemoveWebhook, SetWebhook, TestWebhook};
use quorumfs_api::health::{WebhookRequest, WebhookTest, WebhookView};
use quorumfs_api_client::{Node, Reply, present};
use quorumfs_local::output::{printable, say, say_aside};

#[derive(Debug, Subcommand)]
pub enum WebhookAction {
    /// Make all nodes report problems to a URL, and send it a test message.
    Set {
        /// A prefix of ntfy+, slack+ or json+ selects the format. Omit the URL to read it from standard
        /// input, which keeps it out of the shell's history.
        url: Option<String>,
    },
    /// Show the URL. This is the default.
    Show,
    /// Make the node send a test message, and report whether the receiver accepted it.
    Test,
    /// Remove the URL from the cluster. The nodes' own `webhook` settings stay in effect.
    Remove,
}

pub fn run(node: &Node, action: Option<&WebhookAction>, json: bool) -> anyhow::Result<()> {
    match action {
        None | Some(WebhookAction::Show) => show(node, json),
        Some(WebhookAction::Set { url }) => set(node, url.as_deref(), json),
        Some(WebhookAction::Test) => tested(node.reply(TestWebhook)?, "", json),
        Some(WebhookAction::Remove) => node.call(RemoveWebhook).and_then(|()| show(node, json)),
    }
}

fn set(node: &Node, url: Option<&str>, json: bool) -> anyhow::Result<()> {
    let mut url = url.unwrap_or("-").to_string();
    if url == "-" {
        if std::io::stdin().is_terminal() {
            say_aside!("paste the URL, and press Enter:");
        }
        url.clear();
        std::io::stdin()
            .read_line(&mut url)
            .context("cannot read the URL")?;
    }
    tested(
        node.reply(SetWebhook {
            body: &WebhookRequest { url },
        })?,
        "The webhook is stored, and ",
        json,
    )
}

fn tested(reply: Reply<WebhookTest>, preface: &str, json: bool) -> anyhow::Result<()> {
    present(&reply, json, |WebhookTest { slot, host }| {
        say!("{preface}{host} accepted a test message from node {slot}")
    })
}

fn show(node: &Node, json: bool) -> anyhow::Result<()> {
    present(&node.reply(GetWebhook)?, json, |view: WebhookView| {
        match view.url {
            Some(url) => say!("{}", printable(&url)),
            None => say_aside!("the cluster has no webhook; `quorumfs webhook set URL` sets one"),
        }
        if let Some(host) = view.own_host {
            say_aside!("this node has its own setting `webhook`, and sends to {host}");
        }
    })
}
