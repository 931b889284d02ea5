//! The endpoints of a node's status, disks and webhook.

use serde_json::Value;

use super::declaration::endpoints;
use super::description::{ANY_JSON, HTML, NO_LEADER, STARTING};
use super::request::Raw;
use crate::health::{Alive, Health, Ready, WebhookRequest, WebhookTest, WebhookView};
use crate::history::HistoryReport;
use crate::nodes::{DiskRequest, LocalDisks};
use crate::status::StatusReport;

endpoints! {
    tag: "node";

    /// Returns the status of this node.
    ///
    /// The status includes the node's identity, the leader, and cluster health. It is available even without
    /// a quorum.
    GetStatus {
        route: Get "/status",
        requires: Cluster(Read),
        response: StatusReport,
        statuses: [200 => "The node's status"],
    }

    /// Lists the disks of this node.
    ListDisks {
        route: Get "/disks",
        requires: Cluster(Read),
        response: LocalDisks,
        statuses: [200 => "The disks", STARTING],
    }

    /// Adds a disk to this node.
    ///
    /// For a known disk, this reopens it after a failure, initializes its replacement, or cancels its drain.
    AddDisk<'a> {
        route: Post "/disks/add",
        requires: Cluster(Admin),
        body: &'a DiskRequest,
        response: LocalDisks,
        statuses: [200 => "The disk is active", 409 => "The directory cannot be used", STARTING],
    }

    /// Starts to move the chunks of a disk to this node's other disks.
    DrainDisk<'a> {
        route: Post "/disks/drain",
        requires: Cluster(Admin),
        body: &'a DiskRequest,
        response: LocalDisks,
        statuses: [
            200 => "The drain has begun",
            404 => "The node has no such disk",
            409 => "The chunks do not fit, or the disk is not in service",
            STARTING,
        ],
    }

    /// Stops using a disk, and leaves its files unchanged.
    ForgetDisk<'a> {
        route: Post "/disks/forget",
        requires: Cluster(Admin),
        body: &'a DiskRequest,
        response: LocalDisks,
        statuses: [
            200 => "The disk is forgotten",
            404 => "The node has no such disk",
            409 => "The disk is in service and not drained",
            STARTING,
        ],
    }

    /// Returns reachability, response times and clocks of the nodes, with a list of problems.
    GetHealth {
        route: Get "/health/status",
        requires: Cluster(Read),
        response: Health,
        statuses: [200 => "The view of this node, and the combined view of all nodes", STARTING],
    }

    /// Returns whether the process serves requests.
    CheckAlive {
        route: Get "/healthz",
        requires: Public,
        response: Alive,
        statuses: [200 => "The process is alive"],
    }

    /// Returns whether this node can serve reads and writes now.
    ///
    /// Responds with 200, or with 503 and the reason. For each request, the leader must confirm its
    /// leadership with a quorum within 2 s.
    CheckReady {
        route: Get "/readyz",
        requires: Public,
        response: Ready,
        statuses: [200 => "The node is ready", 503 => "The node is not ready; the message gives the reason"],
    }

    /// Returns the last hour of activity rates, and recent events.
    ///
    /// Each node keeps its own history of the cluster, based on what it observed.
    GetHistory {
        route: Get "/history",
        requires: Cluster(Read),
        response: HistoryReport,
        statuses: [200 => "The last hour of samples, and recent events"],
    }

    /// Returns this document.
    GetOpenApi {
        route: Get "/openapi.json",
        requires: Public,
        response: Value as [ANY_JSON],
        statuses: [200 => "An OpenAPI 3.1 document"],
    }

    /// Returns the cluster's webhook, as far as this node knows it. Needs an administrator, but no majority.
    GetWebhook {
        route: Get "/webhook",
        requires: Cluster(Admin),
        response: WebhookView,
        statuses: [200 => "The receivers to which this node sends"],
    }

    /// Stores the webhook of all nodes, and sends it a test message.
    SetWebhook<'a> {
        route: Put "/webhook",
        requires: Cluster(Admin),
        body: &'a WebhookRequest,
        response: WebhookTest,
        statuses: [
            200 => "The webhook is stored, and has accepted the message",
            502 => "The webhook is stored, but is unreachable or has rejected the message",
            NO_LEADER,
        ],
    }

    /// Removes the cluster's webhook, if there is one. The nodes' own settings stay in effect.
    RemoveWebhook {
        route: Delete "/webhook",
        requires: Cluster(Admin),
        statuses: [204 => "The cluster has no webhook", NO_LEADER],
    }

    /// Sends a test message to the cluster's webhook and to this node's own.
    TestWebhook {
        route: Post "/webhook/test",
        requires: Cluster(Admin),
        recorded: Never,
        response: WebhookTest,
        statuses: [
            200 => "The receivers have accepted the message",
            409 => "This node has no webhook",
            502 => "A receiver is unreachable, or has rejected the message",
        ],
    }

    /// Returns the dashboard.
    GetDashboard {
        route: Get "/",
        requires: Public,
        response: Raw as [HTML],
        statuses: [200 => "An HTML page"],
    }
}
