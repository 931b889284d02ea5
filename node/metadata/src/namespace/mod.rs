//! Names, attributes and directory trees.

pub(crate) mod apply;
pub(crate) mod names;
pub(crate) mod usage;
