//! Observation: metrics, health, clocks, and their history.

pub mod clock;
pub mod cluster_health;
pub mod health;
pub mod history;
pub mod metrics;
pub mod survey;
