//! The state of a node that its gRPC and HTTP services share, and the credentials that both check.
//!
//! This crate knows neither the services nor the code that builds the components.

pub mod filesystem_id;
pub mod identities;
pub mod node;
pub mod people;
pub mod roles;
pub mod sightings;
pub mod token_text;
