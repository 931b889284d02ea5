//! `quorumfs init`, `invite` and `join`: set up a cluster with one command per machine.
//!
//! They write the same settings and certificates as the manual procedure. The first node bootstraps a cluster
//! alone, and all others join it.
//!
//! Invariants: each command may be interrupted and repeated. A failed attempt is undone, unless the node may
//! already be a member. Nothing here removes a log, metadata or file data.

mod data_directory;
mod hosts;
pub mod init;
pub mod invitation;
pub mod invite;
pub mod join;
pub mod leave;
mod local_node;
mod mount;
pub mod paste;
mod redeem;
mod service;
mod settings_file;
pub mod system;
pub mod worker;
