//! Decisions about the layout of a cluster. Nothing in this crate does I/O or reads a clock.

pub mod absence;
pub mod balance;
pub mod capacity;
pub mod departure;
pub mod quorum;
pub mod spread;
pub mod survival;
pub mod voters;
