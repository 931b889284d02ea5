//! The health of the cluster, the probes between its nodes, and their clocks.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fields::unread;

/// The response to `GET /health/status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HealthReport {
    /// The slot (node ID) of the responding node.
    pub node: u16,
    /// True if `problems` is empty, every node is reachable, and the cluster state is healthy.
    pub healthy: bool,
    /// All problems: unhealthy nodes, partitions, clocks.
    pub problems: Vec<String>,
    /// Nodes that are alive but do not reach each other, or only in one direction; also in `problems`.
    pub partitions: Vec<String>,
    /// Problems of the nodes' clocks; also in `problems`.
    pub clock_problems: Vec<String>,
    /// Interval between probes of each peer, in milliseconds.
    pub probe_interval_ms: u64,
    /// This node's own view: the results of its probes.
    #[serde(deserialize_with = "unread")]
    pub peers: Vec<PeerReport>,
    /// The state of each member, merged from all recent views.
    #[serde(deserialize_with = "unread")]
    pub nodes: Vec<NodeReport>,
    /// The recent view of each node, including this one.
    #[serde(deserialize_with = "unread")]
    pub views: Vec<ViewReport>,
    /// This node's clock.
    #[serde(deserialize_with = "unread")]
    pub clock: ClockReport,
}

/// The results of this node's probes of another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PeerReport {
    /// The other node's slot.
    pub slot: u16,
    /// The peer's incarnation, 16 hexadecimal digits.
    pub incarnation: String,
    /// The address that is probed.
    pub grpc_address: String,
    /// `unhealthy` after three consecutive failures, `healthy` after one success, `unknown` before either.
    pub state: HealthState,
    /// When the peer entered this state, in milliseconds since 1970 by this node's clock.
    pub since_unix_ms: u64,
    /// Duration of the state, in milliseconds.
    pub since_ms_ago: u64,
    /// Number of probes since this node started or the other joined.
    pub probes: u64,
    /// Number of failed probes.
    pub failures: u64,
    /// Number of failed probes since the last success.
    pub failures_in_row: u32,
    /// The reason for the last failure.
    pub last_error: Option<String>,
    /// Time since the last successful probe, in milliseconds.
    pub last_success_ms_ago: Option<u64>,
    /// Time since the peer last probed this node, in milliseconds. Shows whether the reverse direction works.
    pub probed_us_ms_ago: Option<u64>,
    /// Response times of the latest probes.
    pub response: ResponseReport,
    /// How far the peer's clock is ahead of this node's (negative: behind), in microseconds.
    pub clock_ahead_us: Option<i64>,
}

/// Response times of the latest successful probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ResponseReport {
    /// Number of values; at most 256.
    pub count: usize,
    /// The latest response time, in microseconds.
    pub last_us: Option<u64>,
    /// The mean, in microseconds.
    pub mean_us: Option<u64>,
    /// The 99th percentile, in microseconds.
    pub p99_us: Option<u64>,
}

/// A member's health, merged from the views of all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct NodeReport {
    /// The member's slot.
    pub slot: u16,
    /// `healthy` if all observers reach the member, `unhealthy` if none does, `disputed` if some do, and
    /// `unknown` if there are no probe results.
    pub state: MergedState,
    /// Slots of the nodes that reach the member.
    pub reached_by: Vec<u16>,
    /// Slots of the nodes that cannot reach the member.
    pub not_reached_by: Vec<u16>,
    /// The state of the member's clock, if the member has reported it recently.
    pub clock: Option<ClockSummary>,
}

/// The merged state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum MergedState {
    /// All observers reach the node.
    Healthy,
    /// No observer reaches the node.
    Unhealthy,
    /// Only some observers reach the node.
    Disputed,
    /// There are no probe results for the node.
    Unknown,
}

/// A node's report about its clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ClockSummary {
    /// The state, as in `clock`.
    pub state: ClockState,
    /// The value to add to the clock, in microseconds.
    pub offset_us: Option<i64>,
    /// Possible error of the offset, in microseconds.
    pub uncertainty_us: Option<u64>,
}

/// One node's view of its peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ViewReport {
    /// The slot of the observer.
    pub observer: u16,
    /// Age of the view, in milliseconds.
    pub age_ms: u64,
    /// The observer's probe result for each peer.
    pub beliefs: Vec<BeliefReport>,
}

/// One node's probe result for one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct BeliefReport {
    /// The slot of the other node.
    pub slot: u16,
    /// The peer's state, according to the observer.
    pub state: HealthState,
    /// Duration of that state, in milliseconds.
    pub since_ms_ago: u64,
    /// Mean of the peer's response times, in microseconds.
    pub mean_us: Option<u64>,
    /// The error of the last failed probe.
    pub last_error: Option<String>,
}

/// The state of the cluster, as seen by one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = ClusterHealthState)]
pub enum ClusterState {
    /// No action is needed.
    Healthy,
    /// Reads and writes work, but a problem needs attention, such as reduced redundancy.
    Degraded,
    /// Nothing can be written through this node.
    Unavailable,
}

/// Cluster health, as seen by one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterHealth {
    /// The overall state.
    pub state: ClusterState,
    /// A summary that begins with "Healthy", "Degraded" or "Unavailable".
    pub sentence: String,
    /// Why the cluster is not healthy, most serious reason first.
    pub reasons: Vec<String>,
    /// The texts of the problems that do not affect the state, and then informational messages.
    pub notices: Vec<String>,
    /// Number of additional nodes that the cluster can lose, regardless of which ones fail.
    pub may_fail: usize,
    /// The failures of disks, nodes and zones that the cluster survives now.
    pub survives: Survival,
    /// Whether this node was removed, in which case its view of the cluster is out of date.
    pub removed: bool,
    /// Every condition about which an administrator is notified. Its text is also a reason or a notice.
    pub problems: Vec<Problem>,
}

impl ClusterHealth {
    /// Whether writes can be acknowledged.
    pub fn is_writable(&self) -> bool {
        self.state != ClusterState::Unavailable
    }

    /// Returns the reasons on one line if the cluster is unavailable.
    pub fn why_unavailable(&self) -> Option<String> {
        (!self.is_writable()).then(|| self.reasons.join("; "))
    }
}

/// The state of this node's clock; for `/status` and `/health/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct ClockReport {
    /// `off`: no server is configured. `unsynchronized`: no server has responded, ever or recently.
    /// `synchronized`. `skewed`: more than a second off.
    pub state: ClockState,
    /// The value to add to this node's clock to get the server's time, in microseconds.
    pub offset_us: Option<i64>,
    /// Round-trip time to the server, excluding its processing time, in microseconds.
    pub delay_us: Option<u64>,
    /// Possible error of `offset_us`, in microseconds: half the delay, the server's own uncertainty, and the
    /// possible drift since the response.
    pub uncertainty_us: Option<u64>,
    /// The server of this estimate.
    pub server: Option<String>,
    /// The server's distance from a reference clock.
    pub stratum: Option<u8>,
    /// Time since the server's response, in milliseconds.
    pub last_success_ms_ago: Option<u64>,
    /// Time of the server's response by this node's clock, in milliseconds since 1970.
    pub last_success_unix_ms: Option<u64>,
    /// Number of query rounds since the node started.
    pub rounds: u64,
    /// Rounds without a result.
    pub failed_rounds: u64,
    /// The configured servers.
    pub servers: Vec<String>,
    /// The error of the last round, if it failed.
    pub reason: Option<String>,
}

/// The state of a node's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ClockState {
    /// No NTP server is configured.
    #[default]
    Off,
    /// No NTP server has responded, ever or recently.
    Unsynchronized,
    /// The clock was compared with an NTP server.
    Synchronized,
    /// Compared with an NTP server, and more than a second off.
    Skewed,
}

/// The health of a peer, as seen by one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealthState {
    /// Too few probes have completed to tell.
    #[default]
    Unknown,
    /// At least one of the last three probes succeeded.
    Healthy,
    /// The last three probes failed.
    Unhealthy,
}

/// The response to `GET /healthz` while the process serves requests.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct Alive {
    /// Always true while the process serves requests.
    pub alive: bool,
}

/// The response to `GET /readyz` if the node is ready.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct Ready {
    /// Always true; a node that is not ready responds with 503 and the reason in `message`.
    pub ready: bool,
}

/// The response to `GET /health/status`.
#[derive(Debug, Serialize, ToSchema)]
pub struct Health {
    /// The overall health of the cluster.
    pub health: ClusterHealth,
    /// The results of the probes.
    #[serde(flatten)]
    pub probes: HealthReport,
}

/// A test message that the receiver has accepted.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct WebhookTest {
    /// The ID of the node that sent it.
    pub slot: u16,
    /// The host name of the receiver. Two are separated by a comma.
    pub host: String,
}

/// The webhook to store.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookRequest {
    /// An HTTP or HTTPS URL. A prefix of `ntfy+`, `slack+` or `json+` selects the format.
    pub url: String,
}

/// The receivers of a node's notifications.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct WebhookView {
    /// The cluster's webhook, which is a secret; null if it has none.
    pub url: Option<String>,
    /// The host name in `url`.
    pub host: Option<String>,
    /// The host name in the responding node's own `webhook` setting; null if it has none.
    pub own_host: Option<String>,
}

/// The further failures that the cluster survives now, whichever nodes they hit. Unreachable nodes and
/// missing replicas reduce them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Survival {
    /// The number of disks, including those with a data directory, whose failure stops their node.
    pub disks: usize,
    /// The number of disks that hold only file data; null if no reachable node has such a disk.
    pub added_disks: Option<usize>,
    /// The number of nodes.
    pub nodes: usize,
    /// Whether any one zone may fail; null if no node has a zone.
    pub zone: Option<bool>,
    /// The zones that must not fail. A node without a zone is listed as `node SLOT`.
    pub critical_zones: Vec<String>,
}

/// Part of every message that says that a peer is in another cluster. The message passes from node to node,
/// and ends in the text of a [`Problem`], so these words must not change.
pub const OTHER_CLUSTER: &str = "belongs to cluster";

/// A condition that needs an administrator's attention.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ClusterProblem)]
pub struct Problem {
    /// The kind of problem, such as `node_unreachable`. The manual's page on operations lists the codes,
    /// which never change.
    pub code: String,
    /// The node that it concerns; null if it concerns the cluster or the responding node.
    pub node: Option<u16>,
    /// The directory of the disk that it concerns; null if it concerns none.
    pub disk: Option<String>,
    /// The cause and the remedy. The wording may change.
    pub text: String,
    /// Whether data is at stake, or the problem has reached its second stage, as when a silent disk fails.
    #[serde(rename = "severe", default)]
    #[schema(required)]
    pub is_severe: bool,
}
