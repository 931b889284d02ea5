//! The deterministic rules for directory quotas.

pub(crate) mod accounting;
mod ledger;
pub(crate) mod links;
pub(crate) mod recount;
pub(crate) mod unnamed;
