//! Directory quotas.

pub(crate) mod apply;
pub(crate) mod charges;
pub(crate) mod queries;
pub(crate) mod state;
pub(crate) mod tables;
