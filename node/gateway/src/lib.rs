//! Files over HTTP: the REST interface and WebDAV, from a [`quorumfs_fs::Filesystem`], and the connections on which a node serves
//! them and everything else.
//!
//! This crate knows neither the parts of a node nor who may do what: the daemon adds its own routes and the authorization, and says
//! what the certificate of a client means. `quorumfs_node=debug` in a log filter covers this crate, too, because its name begins the
//! same.

pub mod connections;
pub mod files;
pub mod webdav;
