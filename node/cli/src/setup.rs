//! The steps of `init`, `invite`, `join` and `leave`, which set up a cluster with one command per machine.
//!
//! They write the same settings and certificates as the manual procedure. The first node bootstraps a cluster
//! alone, and all others join it.
//!
//! They take no secret as an argument, because every local user could see it.
//!
//! Invariants: each command may be interrupted and repeated. A failed attempt is undone, unless the node may
//! already be a member. Nothing here removes a log, metadata or file data.

pub mod data_directory;
pub mod hosts;
pub mod local_node;
pub mod mount;
pub mod probe;
pub mod redeem;
pub mod service;
pub mod settings_file;
pub mod worker;
