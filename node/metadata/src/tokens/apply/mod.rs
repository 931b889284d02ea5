//! The deterministic rules for tokens and the confinement of mounts.

mod catalog;
pub(crate) mod confinement;
mod credentials;
pub(crate) mod linked_names;
mod links;
pub(crate) mod scopes;
