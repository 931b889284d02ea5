//! Data integrity: verifies and repairs replicas, compares metadata between nodes, and frees unreferenced
//! chunks.

pub mod audit;
pub mod repair;
pub mod sweep;
