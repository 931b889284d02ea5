//! The deterministic rules for directory quotas.

pub(crate) mod accounting;
pub(crate) mod links;
pub(crate) mod unnamed;
