//! Manages the cluster's CA, the keys of its nodes, and invitations.
//!
//! Any member changes the [`Identities`] through [`store::update`], with the [`rules`], and the record of
//! [`certificates`] and [`theft`]s beside them. On each node, the [`keeper`] makes the TLS
//! files ([`own_files`]) follow them.
//!
//! [`Identities`]: quorumfs_metadata::identities::Identities

pub mod certificates;
pub mod keeper;
pub(crate) mod own_files;
pub mod rules;
pub mod store;
#[cfg(test)]
mod tests;
pub mod theft;
