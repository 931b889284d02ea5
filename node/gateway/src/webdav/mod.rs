//! WebDAV (RFC 4918) as a protocol: what clients say in headers and bodies, and how answers are written.
//!
//! This crate knows neither files nor HTTP servers: it turns text into values and back. `node/gateway` decides what they mean.

pub mod bodies;
pub mod conditions;
pub mod headers;
mod limits;
pub mod responses;
pub mod xml;
