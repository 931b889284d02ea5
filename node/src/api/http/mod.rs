//! The node's HTTP API for administration and monitoring, with authorization and the web pages. The gateway crate serves files.

pub mod admin;
pub mod aliases;
pub mod authorization;
pub mod metrics;
pub mod pages;
pub mod status;
pub mod stopping;
