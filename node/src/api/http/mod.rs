//! The REST API, for programs and administrators.

pub mod admin;
pub mod aliases;
pub mod authorization;
pub mod metrics;
pub mod pages;
pub mod status;
pub mod stopping;
