//! The [`endpoints`], bodies and errors of the REST API, shared by the node and the `quorumfs` command. Only
//! this crate and `quorumfs_reports` derive OpenAPI schemas. The comments of the types and fields are the
//! descriptions in `/openapi.json`.
//!
//! The command must work with nodes of the previous and the next release, so:
//!
//! - A request rejects unknown fields. A field that is added to one must be omitted unless it is used.
//! - A response ignores unknown fields. A field that is added to one needs `serde(default)`, with
//!   `schema(required)`. If a client could mistake the default for a fact, the field is an `Option` instead,
//!   with `schema(value_type)`.
//! - An enum in a response has a `serde(other)` variant, or lies in an `unread` field, which decodes as its
//!   default. The exceptions are [`health::ClusterState`] and [`healing::FileState`]: exit codes depend on
//!   them, so they cannot be extended.
//!
//! This crate knows no handlers and does no I/O.

pub mod access;
pub mod actor;
pub mod backups;
pub mod endpoints;
pub mod errors;
mod fields;
pub mod files;
pub mod healing;
pub mod health;
pub mod history;
pub mod identities;
pub mod journal;
pub mod machines;
pub mod membership;
pub mod metrics;
pub mod nodes;
pub mod path;
pub mod people;
pub mod restores;
pub mod settings;
pub mod snapshots;
pub mod status;
pub mod time;
pub mod token_role;
pub mod tradeoffs;
pub mod transfer;

pub use quorumfs_reports::{load, statistics, tasks};

#[cfg(test)]
mod tests;
