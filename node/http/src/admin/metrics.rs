//! `/metrics` and `/metrics/tradeoffs`: the counters of this node, and an analysis of them.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CONTENT_TYPE, VARY};
use axum::response::{IntoResponse, Response};
use quorumfs_api::endpoints;
use quorumfs_api::metrics::{FormatQuery, MetricsReport};
use quorumfs_api::tradeoffs::Tradeoffs;
use quorumfs_proto::limits::INLINE_BYTES_MAX;
use quorumfs_proto::measure::HistogramSnapshot;

use super::layout::hardware_report;
use super::parts;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_leader::metrics::kinds::OperationKind;
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_node_status::metrics::exposition;
use quorumfs_node_status::metrics::report::is_of;
use quorumfs_node_status::metrics::tradeoffs::{self, Inputs};

/// Whether the client asks for the Prometheus format instead of JSON.
fn wants_prometheus(query: &FormatQuery, headers: &HeaderMap) -> Result<bool, ApiError> {
    let accepted = headers
        .get_all(ACCEPT)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    let ranges = accepted.flat_map(|value| value.split(','));
    let types = ranges.map(|range| range.split(';').next().unwrap_or_default().trim());
    match query.format.as_deref() {
        Some("json") => Ok(false),
        Some("prometheus") => Ok(true),
        Some(other) => {
            let message = format!("format '{other}' is unknown");
            Err(ErrorCode::InvalidParameter
                .because(message)
                .hint("use format=json or format=prometheus"))
        }
        // The first known type wins: clients that accept several list the preferred one first, as scrapers
        // do.
        None => Ok(types
            .take_while(|name| *name != "application/json")
            .any(|name| matches!(name, "text/plain" | "application/openmetrics-text"))),
    }
}

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::GetMetrics::ROUTE, metrics)
        .serve(endpoints::GetTradeoffs::ROUTE, tradeoffs)
}

/// Serves `GetMetrics`.
async fn metrics(
    State(node): State<Arc<Node>>,
    query: Result<Query<FormatQuery>, axum::extract::rejection::QueryRejection>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|error| ErrorCode::InvalidParameter.because(error.body_text()))?;
    let is_prometheus = wants_prometheus(&query, &headers)?;
    let report = MetricsReport {
        hardware: Some(hardware_report(&node, parts(&node)?)),
        ..reading(&node)?
    };
    let vary = (VARY, "accept");
    if is_prometheus {
        let text = exposition::text(&report).map_err(|error| ApiError::internal(error.to_string()))?;
        Ok(([(CONTENT_TYPE, exposition::CONTENT_TYPE), vary], text).into_response())
    } else {
        Ok(([vary], Json(report)).into_response())
    }
}

/// Serves `GetTradeoffs`.
async fn tradeoffs(State(node): State<Arc<Node>>) -> Result<Json<Tradeoffs>, ApiError> {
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
    use axum::http::HeaderValue;

    fn wanted(format: Option<&str>, accept: &[&'static str]) -> Option<bool> {
        let mut headers = HeaderMap::new();
        for value in accept {
            headers.append(ACCEPT, HeaderValue::from_static(value));
        }
        let query = FormatQuery {
            format: format.map(str::to_string),
        };
        wants_prometheus(&query, &headers).ok()
    }

    #[test]
    fn scrapers_get_text_and_people_json() {
        assert_eq!(wanted(None, &[]), Some(false));
        assert_eq!(wanted(None, &["*/*"]), Some(false));
        assert_eq!(
            wanted(None, &["text/html,application/json;q=0.9,*/*"]),
            Some(false)
        );
        assert_eq!(wanted(None, &["text/plain"]), Some(true));
        // The header that Prometheus sends.
        let scraper =
            "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.4,*/*;q=0.1";
        assert_eq!(wanted(None, &[scraper]), Some(true));
        assert_eq!(wanted(Some("prometheus"), &["application/json"]), Some(true));
        assert_eq!(wanted(Some("json"), &["text/plain"]), Some(false));
        assert_eq!(wanted(Some("xml"), &[]), None);
    }
}
