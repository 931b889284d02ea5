//! Machines in one process: their threads, clocks, network and disks follow from a seed, and time passes only while all threads wait.
//!
//! A program that links this crate gets its own versions of some functions of the C library ([`calls`]). For threads of a simulation
//! they are answered from a [`world`]; for all others they are the C library's. The threads are real, but only one runs at a time,
//! until it waits ([`scheduler`]). So the code under test needs no seam, and may block, sleep and flush as it does in a release.
//!
//! turmoil and madsim simulate async code that is written against their types. They have no threads, so a flush could take no time,
//! and all hosts share one clock. Shadow runs real programs in this way, but its disks lose nothing.
//!
//! This crate must not know QuorumFS.

mod calls;
mod disk;
mod machine;
mod network;
pub mod runtime;
mod scheduler;
#[cfg(test)]
mod tests;
mod turns;
mod world;

pub use machine::{Hardware, Machine, Simulation, elapsed, seed_of_test, simulate};
/// For `#[tokio::test]`: see [`runtime`].
pub use tokio::pin;
pub use world::Link;
