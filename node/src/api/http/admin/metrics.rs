//! `/metrics` and `/metrics/tradeoffs`: the counters of this node, and an analysis of them.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::header::{ACCEPT, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{IntoResponse, Response};
use quorumfs_api::errors;
use quorumfs_api::metrics::{FormatQuery, MetricsReport};
use quorumfs_api::tradeoffs::Tradeoffs;
use quorumfs_proto::limits::INLINE_BYTES_MAX;
use quorumfs_proto::measure::HistogramSnapshot;

use super::layout_view::hardware_report;
use super::parts;
use crate::node::{Components, Node};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_leader::metrics::kinds::OperationKind;
use quorumfs_node_status::metrics::exposition;
use quorumfs_node_status::metrics::report::is_of;
use quorumfs_node_status::metrics::tradeoffs::{self, Inputs};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Json,
    Prometheus,
}

impl Format {
    /// Returns the requested format, JSON by default.
    fn select(query: &FormatQuery, headers: &HeaderMap) -> Result<Format, ApiError> {
        match query.format.as_deref() {
            Some("json") => return Ok(Format::Json),
            Some("prometheus") => return Ok(Format::Prometheus),
            Some(other) => {
                let message = format!("format '{other}' is unknown");
                return Err(ApiError::bad_request("invalid_parameter", message)
                    .hint("use format=json or format=prometheus"));
            }
            None => {}
        }
        let accepted = headers.get_all(ACCEPT).into_iter();
        let ranges = accepted
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','));
        // The first known type wins: clients that accept several list the preferred one first, as scrapers do.
        for range in ranges {
            match range.split(';').next().unwrap_or_default().trim() {
                "application/json" => return Ok(Format::Json),
                "text/plain" | "application/openmetrics-text" => return Ok(Format::Prometheus),
                _ => {}
            }
        }
        Ok(Format::Json)
    }
}

/// Returns the counters of this node since it started.
///
/// The leader counts the calls of all clients; other nodes count only requests that they received themselves. The
/// format is JSON, or the Prometheus text format 0.0.4 if the `Accept` header names `text/plain` or OpenMetrics, or
/// with `?format=prometheus`.
#[utoipa::path(
    get,
    path = "/metrics",
    tag = "metrics",
    params(FormatQuery),
    responses(
        (status = 200, description = "Counts, rates and latencies", content(
            (MetricsReport = "application/json"),
            (String = "text/plain"),
        )),
        (status = 400, description = "The format is unknown"),
        errors::Starting,
    )
)]
pub(super) async fn metrics(
    State(node): State<Arc<Node>>,
    query: Result<Query<FormatQuery>, axum::extract::rejection::QueryRejection>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let Query(query) =
        query.map_err(|error| ApiError::bad_request("invalid_parameter", error.body_text()))?;
    let format = Format::select(&query, &headers)?;
    let report = MetricsReport {
        hardware: Some(hardware_report(&node, parts(&node)?)),
        ..reading(&node)?
    };
    let mut response = match format {
        Format::Json => Json(report).into_response(),
        Format::Prometheus => {
            let text = exposition::text(&report).map_err(|error| ApiError::internal(error.to_string()))?;
            ([(CONTENT_TYPE, exposition::CONTENT_TYPE)], text).into_response()
        }
    };
    response
        .headers_mut()
        .insert(VARY, HeaderValue::from_static("accept"));
    Ok(response)
}

/// Compares the benefits and costs of the current replica count with the alternatives, and makes recommendations.
///
/// The analysis uses this node's measurements since it started, so query the leader. Each value states whether it was measured or
/// estimated, and on what basis.
#[utoipa::path(
    get,
    path = "/metrics/tradeoffs",
    tag = "metrics",
    responses(
        (status = 200, description = "The analysis", body = Tradeoffs),
        errors::Starting,
    )
)]
pub(super) async fn tradeoffs(State(node): State<Arc<Node>>) -> Result<Json<Tradeoffs>, ApiError> {
    let parts = parts(&node)?;
    Ok(Json(tradeoffs::analyse(&inputs(reading(&node)?, parts))))
}

fn reading(node: &Node) -> Result<MetricsReport, ApiError> {
    node.reading()
        .ok_or_else(|| ApiError::unavailable(node.not_ready()))
}

fn inputs(report: MetricsReport, parts: &Components) -> Inputs {
    let durations_of = |kinds: &[OperationKind]| {
        let rows = report.operations.iter().filter(|row| is_of(row, kinds));
        rows.fold(HistogramSnapshot::default(), |all, row| {
            all.merged(&row.durations)
        })
    };
    Inputs {
        nodes: report.raft.voters,
        replicas: parts.context.placement.replicas(),
        inline_bytes_max: INLINE_BYTES_MAX,
        commits: report.raft.commit_latency,
        log_flushes: report.raft.flush_latency,
        content_flushes: report.content.flush_latency,
        to_quorum: report.replication.time_to_quorum,
        metadata_reads: durations_of(&[
            OperationKind::Lookup,
            OperationKind::GetAttributes,
            OperationKind::Extents,
        ]),
        content_reads: durations_of(&[OperationKind::Read]),
        brought_bytes: report.replication.bytes,
        copied_bytes: report.replication.copied_bytes,
        own_replicas: report.replication.own_replica,
        peer_replicas: report.replication.peer_replica,
        available_bytes: report.space.cluster_available_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(format: Option<&str>, accept: &[&'static str]) -> Option<Format> {
        let mut headers = HeaderMap::new();
        for value in accept {
            headers.append(ACCEPT, HeaderValue::from_static(value));
        }
        let query = FormatQuery {
            format: format.map(str::to_string),
        };
        Format::select(&query, &headers).ok()
    }

    #[test]
    fn scrapers_get_text_and_people_json() {
        assert_eq!(wanted(None, &[]), Some(Format::Json));
        assert_eq!(wanted(None, &["*/*"]), Some(Format::Json));
        assert_eq!(
            wanted(None, &["text/html,application/json;q=0.9,*/*"]),
            Some(Format::Json)
        );
        assert_eq!(wanted(None, &["text/plain"]), Some(Format::Prometheus));
        // The header that Prometheus sends.
        let scraper =
            "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.4,*/*;q=0.1";
        assert_eq!(wanted(None, &[scraper]), Some(Format::Prometheus));
        assert_eq!(
            wanted(Some("prometheus"), &["application/json"]),
            Some(Format::Prometheus)
        );
        assert_eq!(wanted(Some("json"), &["text/plain"]), Some(Format::Json));
        assert_eq!(wanted(Some("xml"), &[]), None);
    }
}
