//! Runtime support that nodes and mounts share: supervised tasks and [`Worker`]s, the [`mount_table`], the
//! [`mount_string`], and [`tls`] with certificates that are reloaded when their files change.
//!
//! This crate does not know what the tasks do or what a certificate permits.

// The expansion of `compiled_once` names this crate.
extern crate self as quorumfs_runtime;

pub mod atomic_file;
pub mod attribution;
mod compiled_once;
pub mod directories;
pub mod file_reads;
pub mod invitation;
pub mod mount_string;
pub mod mount_table;
pub mod pasted;
pub mod processes;
pub mod retry;
pub mod saved_queues;
mod tasks;
pub mod this_machine;
pub mod tls;
mod to_end;
pub mod wall_clock;
mod worker;

pub use self::compiled_once::CompiledOnce;
pub use self::retry::{Backoff, Retry};
pub use self::tasks::*;
pub use self::to_end::ToEnd;
pub use self::worker::{Leader, Step, StepFn, StepResult, Worker};
