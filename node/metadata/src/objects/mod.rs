//! The records and indexes of S3.

pub(crate) mod apply;
pub(crate) mod key_listing;
mod queries;
pub(crate) mod state;
pub(crate) mod tables;
