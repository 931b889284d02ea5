//! The deterministic rules for the records and indexes of S3.

mod public_buckets;
pub(crate) mod records;
pub(crate) mod sorted_names;
