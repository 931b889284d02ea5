//! Decisions about the layout of a cluster. Nothing in this crate does I/O or reads a clock.

pub mod absence;
pub mod balance;
pub mod departure;
pub mod quorum;
pub mod voters;
