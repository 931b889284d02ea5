//! What a process reports about itself: its background tasks, its statistics and its load.
//!
//! The REST API embeds these types, so the rules of `quorumfs_api` for other releases apply, and their
//! comments are descriptions in `/openapi.json`. They have a crate of their own so that a change to the API
//! does not recompile the crates that produce them, such as the client and the filesystem.

pub mod load;
pub mod statistics;
pub mod tasks;
