//! The client of the nodes' REST API, as `quorumfs` uses it.
//!
//! [`Connection`] has the options that say how to reach a cluster, and [`Node`] sends the requests. The
//! public modules have the requests that several commands, the backups and the volume plugin share.
//!
//! It relies only on the declared endpoints (`quorumfs_api::endpoints`) and on WebDAV, and must also work
//! with nodes of the previous release. It knows neither a node's internals nor the commands.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "see `quorumfs_local::output`"
)]

mod connection;
pub mod files;
mod http;
pub mod node_search;
mod reply;
mod request;
pub mod tokens;

pub use connection::{Connection, Identity};
pub use http::{
    NoResponse, Node, has_any_error_code, has_error_code, is_error_response, is_loopback, token_id, unless,
};
pub use reply::{Reply, decode, present};
pub use request::encoded;
