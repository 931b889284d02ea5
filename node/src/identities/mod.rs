//! Manages the cluster's CA, the keys of its nodes, and invitations.
//!
//! Any member changes the [`Identities`] through [`store::update`], with the [`rules`], and the record of
//! [`certificates`] and [`theft`]s beside them. On each node, the [`keeper`] makes the TLS
//! files ([`own_files`]) follow them.
//!
//! [`Identities`]: quorumfs_metadata::identities::Identities

pub(crate) mod certificates;
pub(crate) mod keeper;
mod own_files;
pub(crate) mod rules;
pub(crate) mod store;
#[cfg(test)]
mod tests;
pub(crate) mod theft;
