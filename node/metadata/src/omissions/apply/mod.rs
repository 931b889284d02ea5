//! The deterministic rules for directories that are excluded from snapshots, and purged paths.

pub(crate) mod exclusions;
mod purge;
mod walks;
