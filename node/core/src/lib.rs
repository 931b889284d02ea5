//! The parts of a node: everything that it does, except to start and to be called.
//!
//! Each part owes one thing: content and commands on a quorum ([`leader`]), whole copies ([`integrity`]), the right members
//! ([`membership`]), what an administrator sees ([`observe`]), content where it belongs ([`replication`]). [`node::Node`] holds
//! them together.
//!
//! This crate does not know the services and pages through which others use the parts, nor who builds and connects them: that
//! is `quorumfs-node`, which compiles while the machine code of this crate is still made.
//!
//! # Layers
//!
//! Modules import only downwards: [`node`], [`leader`], [`integrity`], [`membership`], [`observe`], [`replication`], [`config`],
//! [`call_stream`], [`connection_info`], [`logging`], [`private_files`], [`rate`],
//! [`disk_reads`], [`wall_clock`].
//!
//! # Names in the log
//!
//! `quorumfs_node=debug` in a log filter covers this crate, too, because its name begins the same.

pub mod call_stream;
pub mod config;
pub mod connection_info;
pub mod disk_reads;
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
pub mod wall_clock;
