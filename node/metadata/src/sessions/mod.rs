//! Sessions, their write leases and their deferred operations.

pub(crate) mod apply;
pub(crate) mod marks;
pub(crate) mod mounts;
pub(crate) mod write_leases;
