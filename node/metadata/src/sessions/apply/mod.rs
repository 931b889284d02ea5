//! The deterministic rules for sessions, their write leases and their deferred operations.

pub(crate) mod deferred;
pub(crate) mod fences;
pub(crate) mod life_cycle;
pub(crate) mod resumption;
pub(crate) mod write_leases;

pub(crate) use life_cycle::Proof;
