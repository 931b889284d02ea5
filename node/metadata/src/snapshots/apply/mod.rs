//! The deterministic rules for snapshots, their history and their retention.

pub(crate) mod catalog;
mod saving;
