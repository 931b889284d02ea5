//! What makes a node a member of its cluster, whether or not it leads. Each module imports only from those
//! after it.
//!
//! - [`integrity`] verifies and repairs replicas, and frees unreferenced chunks.
//! - [`administration`] sends administrative requests to the leader.
//! - [`membership`] bootstraps the cluster and changes its members.
//! - [`health`] probes the members and collects their reports, and [`clock`] queries time servers.
//! - [`replication`] places chunks and transfers them between nodes. It defines the [`replication::Context`]
//!   of all components.
//! - [`config`] has the node's settings, and [`routine`] the interval of the jobs that read all metadata.
//!
//! This crate knows nothing of clients' requests, leases or the APIs.

pub mod administration;
pub mod clock;
pub mod command_clock;
pub mod config;
pub mod health;
pub mod integrity;
pub mod logging;
pub mod membership;
mod rate;
pub mod replication;
pub mod routine;
