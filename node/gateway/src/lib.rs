//! A node's HTTP gateway, which serves a [`quorumfs_fs::Filesystem`] over REST, WebDAV and S3.
//!
//! - [`connections`] accepts HTTP and HTTPS connections, and enforces limits and timeouts.
//! - [`files`] contains the REST handlers, the WebDAV handlers in [`files::dav`] and the S3 handlers in [`files::s3`].
//! - [`s3`] parses S3 requests, verifies their signatures and generates XML.
//! - [`webdav`] parses and generates WebDAV headers and XML.
//!
//! This crate does not depend on the node's components and does not know tokens: the daemon adds its own routes and the
//! authorization layer, and interprets client certificates. The log filter `quorumfs_node=debug` also matches this crate, by
//! prefix.

pub mod connections;
pub mod files;
pub mod s3;
pub mod webdav;
