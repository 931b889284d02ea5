//! The client of the nodes' REST API, as `quorumfs` uses it.
//!
//! [`Connection`] has the options that say how to reach a cluster, and [`Node`] sends the requests. The
//! public modules have the requests that several commands, the backups and the volume plugin share.
//!
//! It relies only on the public API (`GET /openapi.json`), and must also work with nodes of the previous
//! release. It knows neither a node's internals nor the commands.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "see `quorumfs_local::output`"
)]

mod connection;
pub mod files;
mod http;
pub mod node_search;
pub mod tokens;

pub use connection::{Connection, Identity};
pub use http::{
    NoResponse, Node, decode, encoded, error_code, has_error_code, is_loopback, json_of, present, token_id,
    unless,
};
