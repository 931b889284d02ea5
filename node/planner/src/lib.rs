//! Decisions about the layout and the space of a cluster, and about what may be deleted.
//! Nothing in this crate does I/O or reads a clock.

pub mod absence;
pub mod balance;
pub mod capacity;
pub mod departure;
pub mod gate;
pub mod quorum;
pub mod reports;
pub mod space;
pub mod spread;
pub mod survival;
pub mod thresholds;
pub mod voters;
