//! Data integrity: verifies and repairs replicas, compares metadata between nodes, and frees unreferenced
//! chunks and the space of deleted rows.

pub mod audit;
pub mod repair;
pub mod shrink;
pub mod sweep;
