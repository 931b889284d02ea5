//! The core components of a QuorumFS node.
//!
//! - [`leader`] commits data and commands to a quorum, and serves reads.
//! - [`integrity`] verifies and repairs replicas, and frees unreferenced chunks.
//! - [`membership`] bootstraps the cluster and changes its members.
//! - [`observe`] provides health, metrics and clocks.
//! - [`replication`] places chunks and transfers them between nodes.
//! - [`disks`] stores chunks on this node's disks.
//!
//! [`node::Node`] holds the components. The `quorumfs-node` crate builds them and exposes them over gRPC and HTTP. It is a separate
//! crate so that it can compile while code is still being generated for this one.
//!
//! # Layers
//!
//! Each module imports only from those after it: [`node`], [`leader`], [`integrity`], [`membership`], [`observe`], [`replication`],
//! [`disks`], [`config`], [`call_stream`], [`connection_info`], [`logging`], [`private_files`], [`rate`], [`disk_reads`].
//!
//! # Log filters
//!
//! Filters match by prefix, so `quorumfs_node=debug` also covers this crate.

pub mod call_stream;
pub mod command_clock;
pub mod config;
pub mod connection_info;
pub mod disk_reads;
pub mod disks;
pub mod integrity;
pub mod leader;
pub mod logging;
pub mod membership;
pub mod node;
#[cfg(test)]
mod numbered;
pub mod observe;
pub mod private_files;
mod rate;
pub mod replication;
