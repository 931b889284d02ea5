//! Backups in local directories: `files` mirrors a snapshot, and the files beside it describe that copy.
//!
//! A backup that can reach the cluster [pulls](pull) a snapshot, in place or as one of a job's
//! [`generations`](mod@generations). A receiver at the end of a pipe applies a [`stream`] instead. Both write
//! the same directory format, and share the code that touches local files.
//!
//! This crate knows neither the commands nor their arguments.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "see `quorumfs_local::output`"
)]

mod base;
mod changes;
mod connection;
mod description;
mod digest;
mod fetch;
mod generations;
mod install;
pub mod job;
mod local;
mod manifest;
mod metadata;
mod omissions;
mod pull;
mod records;
mod restore;
mod retention;
mod reuse;
mod s3_list;
pub mod s3_restore;
mod side_file;
mod staging;
mod stream;
mod survey;
#[cfg(test)]
mod tests;
mod unpack;
mod verify;

pub use changes::Changes;
pub use connection::Meter;
pub use description::is_plain_backup;
pub use generations::{Destination, Generation, find, generations, newest};
pub use omissions::{Excluded, Omissions};
pub use pull::{OtherFilesystem, Outcome, Pull, overview, pull_into};
pub use restore::{
    LocalAttempt, Mode, Restore, Restored, abandon_restores, begun_in_cluster, choose, is_in_use,
    restore_into_cluster, restore_locally,
};
pub use retention::Retention;
pub use stream::receive;
pub use unpack::Removal;
pub use verify::verify;
