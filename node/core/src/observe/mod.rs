//! Observability: metrics, health, clocks and history.

pub mod clock;
pub mod cluster_health;
pub mod health;
pub mod history;
pub mod metrics;
