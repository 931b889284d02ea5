//! The endpoints of metrics.

use super::declaration::endpoints;
use super::description::{STARTING, TEXT, json};
use crate::metrics::MetricsReport;
use crate::tradeoffs::Tradeoffs;

endpoints! {
    tag: "metrics";

    /// Returns the counters of this node since it started.
    ///
    /// The leader counts the calls of all clients; other nodes count only requests that they received
    /// themselves. The format is JSON, or the Prometheus text format 0.0.4 if the `Accept` header names
    /// `text/plain` or OpenMetrics, or with `?format=prometheus`.
    GetMetrics<'a> {
        route: Get "/metrics",
        requires: Cluster(Read),
        parameters: {
            format: Option<&'a str> = "`json` or `prometheus`; takes precedence over the `Accept` header.",
        },
        response: MetricsReport as [json::<MetricsReport>(), TEXT],
        statuses: [200 => "Counts, rates and latencies", 400 => "The format is unknown", STARTING],
    }

    /// Compares the benefits and costs of the current replica count with the alternatives, and makes
    /// recommendations.
    ///
    /// The analysis uses this node's measurements since it started, so query the leader. Each value states
    /// whether it was measured or estimated, and on what basis.
    GetTradeoffs {
        route: Get "/metrics/tradeoffs",
        requires: Cluster(Read),
        response: Tradeoffs,
        statuses: [200 => "The analysis", STARTING],
    }
}
