//! Sessions, their write leases and their deferred operations.

pub(crate) mod absent;
pub(crate) mod apply;
pub(crate) mod deferral;
pub(crate) mod mounts;
mod queries;
pub(crate) mod state;
pub(crate) mod write_leases;
