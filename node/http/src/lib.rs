//! The node's HTTP API for administration and monitoring, with authorization and the web pages. The gateway
//! crate serves files.

pub mod admin;
pub mod authorization;
pub mod backup_facts;
pub mod error_page;
pub mod metrics;
pub mod pages;
mod people;
pub mod public_buckets;
pub mod status;
pub mod stopping;

use quorumfs_node_cluster::health::Outage;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_shared::node::{Components, Node};

/// Returns the node's components, or 503 if it is still starting.
fn parts(node: &Node) -> Result<&Components, ApiError> {
    node.ready().map_err(ApiError::unavailable)
}

/// Creates the 503 of a request that needs the leader.
fn no_leader(parts: &Components) -> ApiError {
    ApiError::unavailable(match parts.health.why_no_leader() {
        Some(Outage::NoLeader(reason) | Outage::CommitsStuck(reason)) => reason,
        None => "this node cannot reach a leader".to_string(),
    })
}
