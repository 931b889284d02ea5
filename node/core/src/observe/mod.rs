//! Observability: metrics, health, clocks, history and notifications.

pub mod clock;
pub mod cluster_health;
pub mod health;
pub mod history;
pub mod metrics;
pub mod notifier;
