//! The tasks of the leader: accepting data and commands, serving queries behind a barrier, maintaining
//! sessions and their leases, compacting chunks, managing snapshots, rebalancing, and transferring leadership
//! to a better node.
//!
//! Followers use this crate to read chunks and to report the leader's address.

pub mod backups;
pub mod call_stream;
pub mod calls;
pub mod client_connection;
pub mod compaction;
pub mod eviction;
mod footprint;
pub mod journal;
pub mod leadership;
pub mod leases;
pub mod metrics;
pub mod mounts;
pub mod names;
#[cfg(test)]
mod numbered;
pub mod omissions;
pub mod read;
pub mod rebalance;
mod reclaiming;
mod retention;
pub mod rewrite;
pub mod sessions;
pub mod snapshots;
pub mod space_advice;
pub mod write;
