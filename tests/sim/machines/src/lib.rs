//! Deterministic simulation of several machines in one process. A seed determines the behaviour of their
//! threads, clocks, network and disks, and simulated time skips ahead whenever all threads are blocked.
//!
//! Linking this crate replaces some libc functions ([`calls`]). Calls from simulated threads go to a
//! [`world`], and all other calls go to libc. The threads are real, but only one runs at a time, until it
//! blocks ([`scheduler`]). The code under test therefore needs no hooks, and can block, sleep and flush as it
//! does in production.
//!
//! turmoil and madsim simulate async code that is written against their types. They have no threads, so a
//! flush could not take any time, and all their hosts share one clock. Shadow runs real programs as this
//! crate does, but its disks never lose data.
//!
//! This crate must not depend on QuorumFS.

mod calls;
mod disk;
mod machine;
mod network;
pub mod runtime;
mod scheduler;
#[cfg(test)]
mod tests;
mod turns;
mod volume;
mod world;

pub use disk::Health;
pub use machine::{Hardware, Machine, Simulation, elapsed, seed_of_test, simulate};
/// For `#[tokio::test]`: see [`runtime`].
pub use tokio::pin;
pub use volume::{DurableFile, Image, Volume};
pub use world::Link;
