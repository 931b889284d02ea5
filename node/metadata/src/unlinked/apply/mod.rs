//! The deterministic rules for inodes without a name, until their data is freed.

pub(crate) mod holds;
pub(crate) mod orphans;
