//! Cluster membership: node identity, bootstrap, membership changes, disaster recovery and the feature level.

pub mod bootstrap;
pub mod changes;
pub mod features;
pub mod first_layout;
pub mod formats;
pub mod identity;
pub mod recover;
pub mod rejoin;
pub mod relocation;
