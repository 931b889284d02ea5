//! The deterministic rules for the extents of files.

pub(crate) mod ranges;
pub(crate) mod writes;
