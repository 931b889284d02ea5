//! The deterministic rules for the records and indexes of S3.

pub(crate) mod records;
pub(crate) mod sorted_names;
