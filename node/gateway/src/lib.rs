//! A node's HTTP gateway, which serves a [`quorumfs_fs::Filesystem`] over REST and WebDAV.
//!
//! - [`connections`] accepts HTTP and HTTPS connections, and enforces limits and timeouts.
//! - [`files`] contains the REST handlers, and the WebDAV handlers in [`files::dav`].
//! - [`webdav`] parses and generates WebDAV headers and XML.
//!
//! This crate does not depend on the node's components and does not authenticate clients: the daemon adds its own routes and the
//! authorization layer, and interprets client certificates. The log filter `quorumfs_node=debug` also matches this crate, by
//! prefix.

pub mod connections;
pub mod files;
pub mod webdav;
