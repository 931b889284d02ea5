//! The syntax of WebDAV (RFC 4918): parses request headers and XML bodies, and generates XML responses.
//!
//! This module performs no I/O and does not depend on the filesystem or the HTTP server. The request handlers
//! are in [`crate::dav`].

pub mod bodies;
pub mod conditions;
pub mod headers;
pub mod responses;
pub mod xml;
