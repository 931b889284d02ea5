//! The deterministic rules for names, attributes and directory trees.

pub(crate) mod attributes;
pub(crate) mod conditions;
pub(crate) mod creation;
pub(crate) mod entries;
