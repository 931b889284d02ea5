//! A node's disks. The data directory has the *home store*, and each further disk has a chunk store of its
//! own.
//!
//! [`Disks`] presents these stores as one, and `store` isolates each disk from the rest of the node.
//! [`DiskManager`] opens, adds and removes disks, using the files of `records` and the checks of `admission`.
//! `watchdog` detects disks that hang or vanish, and `mover` moves chunks between disks. `errors` counts
//! their bad replicas. Each disk has a [`pacer`] for background jobs.
//!
//! Raft uses only the home store, so no other disk can delay the log, and it runs before even that is open.
//! This crate does not know the metadata or other nodes.

mod admission;
pub mod disk_reads;
mod errors;
mod manager;
mod mover;
pub mod pacer;
pub mod private_files;
mod records;
mod set;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod watchdog;

pub use self::admission::{DiskError, Owner, first_marked};
pub use self::errors::ErrorCounts;
pub use self::manager::DiskManager;
pub use self::mover::Mover;
pub use self::records::{require_intact_disk_list, require_known_disk_list};
pub use self::set::Disks;
pub use self::status::{DiskState, DiskStatus};
pub use self::store::Store;
