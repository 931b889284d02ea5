//! Reports of the node's counters. [`report`] reads them. The Prometheus output ([`exposition`]), the
//! trade-off analysis ([`tradeoffs`]) and the periodic log line ([`summary`]) are all derived from that
//! report.

pub mod exposition;
pub mod links;
pub mod report;
pub mod summary;
pub mod tradeoffs;
