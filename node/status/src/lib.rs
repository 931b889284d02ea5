//! What a node tells its administrator: the health of the cluster, metrics, history and notifications.
//!
//! This crate reads the other components, and no decision about data depends on it. Only the daemon uses it.

pub mod cluster_health;
pub mod history;
pub mod members;
pub mod metrics;
pub mod notifier;
