//! A notification, and its delivery in the receiver's format. No error contains the URL.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quorumfs_api::health::{ClusterState, Problem};
use quorumfs_flow::RESOLVER;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, RequestBuilder};
use serde::{Deserialize, Serialize};
use serde_json::json;

use quorumfs_node_cluster::config::{Webhook, WebhookFormat};
use quorumfs_node_cluster::replication::rpc::without_errno;

/// Time that the receiver has to respond to a message, which fits into a few packets.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum length of the text. ntfy turns 4 KiB into an attachment.
const TEXT_BYTES_MAX: usize = 3_500;

/// The cause of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Event {
    Change,
    Test,
}

/// The descriptions of the problems in a message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Changes {
    pub new: Vec<String>,
    pub ongoing: Vec<String>,
    pub ended: Vec<String>,
    /// The same problems with their codes.
    #[serde(default)]
    pub problems: Vec<ChangedProblem>,
}

/// What a message says about a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Change {
    New,
    Ongoing,
    Ended,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChangedProblem {
    change: Change,
    #[serde(flatten)]
    problem: Problem,
}

impl Changes {
    pub fn add(&mut self, change: Change, problem: Problem) {
        let texts = match change {
            Change::New => &mut self.new,
            Change::Ongoing => &mut self.ongoing,
            Change::Ended => &mut self.ended,
        };
        texts.push(problem.text.clone());
        self.problems.push(ChangedProblem { change, problem });
    }
}

/// A notification. Its fields are the plain JSON format, on which receivers rely.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Message {
    pub event: Event,
    pub cluster: String,
    /// The node whose view this is.
    pub node: u16,
    pub address: String,
    pub time: String,
    pub state: ClusterState,
    pub summary: String,
    #[serde(flatten)]
    pub changes: Changes,
}

impl Message {
    /// Returns the title, and the priority for ntfy.
    fn title(&self) -> (&'static str, &'static str) {
        match self.state {
            _ if self.event == Event::Test => ("QuorumFS test message", "default"),
            ClusterState::Unavailable => ("QuorumFS is unavailable", "urgent"),
            ClusterState::Degraded => ("QuorumFS is degraded", "high"),
            ClusterState::Healthy if self.changes.new.is_empty() => ("QuorumFS is healthy", "default"),
            ClusterState::Healthy => ("QuorumFS needs attention", "high"),
        }
    }

    fn text(&self) -> String {
        let Changes {
            new, ongoing, ended, ..
        } = &self.changes;
        let mut text = self.summary.clone();
        for (label, problems) in [("New", new), ("Ongoing", ongoing), ("Ended", ended)] {
            text.extend(problems.iter().map(|problem| format!("\n{label}: {problem}")));
        }
        if text.len() > TEXT_BYTES_MAX {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
            text += "… (see `quorumfs status`)";
        }
        format!(
            "{text}\nSeen by node {} ({}) at {}",
            self.node, self.address, self.time
        )
    }

    fn fill(&self, request: RequestBuilder, format: WebhookFormat) -> RequestBuilder {
        let (title, priority) = self.title();
        let text = self.text();
        match format {
            WebhookFormat::Json => {
                let mut body = json!(self);
                body["title"] = title.into();
                body["text"] = text.into();
                request.json(&body)
            }
            WebhookFormat::Ntfy => request
                .header("Content-Type", "text/plain; charset=utf-8")
                .header("Title", title)
                .header("Priority", priority)
                .body(text),
            WebhookFormat::Slack => {
                let text = text
                    .replace('&', "&amp;")
                    .replace('<', "&lt;")
                    .replace('>', "&gt;");
                request.json(&json!({"text": format!("*{title}*\n{text}")}))
            }
        }
    }

    /// Makes one attempt to deliver the message.
    pub async fn send(&self, webhook: &Webhook) -> Result<(), String> {
        let failed = |cause: String| format!("cannot send to the webhook at {}: {cause}", webhook.host());
        // Look the name up outside the timeout. The request reports a failure, unless a proxy resolves the
        // name instead.
        let addresses = RESOLVER.resolve_fresh(webhook.host()).await.unwrap_or_default();
        let receiver = webhook.clone();
        let client = quorumfs_runtime::blocking(move || client(&receiver, &addresses)).await;
        let client = client.map_err(|panic| failed(panic.to_string()))?;
        let client =
            client.map_err(|error| failed(format!("{}; install ca-certificates", root_cause(error))))?;
        let response = self
            .fill(client.post(webhook.url.clone()), webhook.format)
            .send()
            .await;
        match response.map_err(|error| failed(root_cause(error)))?.status() {
            status if status.is_success() => Ok(()),
            status => Err(failed(format!("it responded with {status}"))),
        }
    }
}

/// Blocks while it reads the system's CA certificates.
fn client(webhook: &Webhook, addresses: &[IpAddr]) -> reqwest::Result<Client> {
    quorumfs_runtime::tls::install_crypto_provider();
    let mut client = Client::builder()
        .user_agent(concat!("QuorumFS/", env!("CARGO_PKG_VERSION")))
        .dns_resolver(SharedResolver)
        // A redirect would turn the request into a GET, whose success means nothing.
        .redirect(reqwest::redirect::Policy::none())
        // This time is divided among the receiver's addresses.
        .connect_timeout(RESPONSE_TIMEOUT)
        .timeout(RESPONSE_TIMEOUT);
    if webhook.url.scheme() == "http" {
        client = client.tls_certs_only([]);
    }
    if addresses.iter().any(IpAddr::is_loopback) {
        client = client.no_proxy();
    }
    client.build()
}

fn root_cause(error: reqwest::Error) -> String {
    without_errno(&anyhow::Error::new(error.without_url()).root_cause().to_string())
}

struct SharedResolver;

impl Resolve for SharedResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let found = RESOLVER.resolve(name.as_str()).await?;
            let addresses: Addrs = Box::new(found.into_iter().map(|address| SocketAddr::new(address, 0)));
            Ok(addresses)
        })
    }
}
