//! A node's HTTP gateway, which serves a [`quorumfs_fs::Filesystem`] over REST, WebDAV and S3.
//!
//! Each module uses only those after it:
//!
//! - [`mod@router`] assembles the routes.
//! - [`backup`] streams snapshots.
//! - [`snapshots`] manages snapshots and restores from them.
//! - [`s3`], [`dav`] and [`rest`] serve one protocol each. The first two have their parsers in a module
//!   `syntax`.
//! - [`files`] contains the state and the filesystem operations that the protocols share.
//! - [`connections`] accepts HTTP and HTTPS connections, and enforces limits and timeouts.
//! - [`routes`] binds handlers to the declared endpoints.
//!
//! This crate does not depend on the node's components and does not know tokens: the daemon adds its own
//! routes and the authorization layer, and interprets client certificates. The log filter
//! `quorumfs_node=debug` also matches this crate, by prefix.

mod backup;
pub mod connections;
pub mod dav;
pub mod files;
pub mod rest;
mod router;
pub mod routes;
pub mod s3;
pub mod snapshots;

#[cfg(test)]
mod tests;
