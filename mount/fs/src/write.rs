//! The write path of file data, from the buffer to the command. [`crate::write_back`] orders the data that is
//! deferred.

pub(crate) mod base;
pub mod buffer;
pub(crate) mod commit;
pub(crate) mod dirty;
pub(crate) mod drain_limit;
pub(crate) mod failures;
pub mod group;
pub(crate) mod pending;
pub(crate) mod send;
pub(crate) mod space;
pub(crate) mod tenure;
pub(crate) mod validation;
