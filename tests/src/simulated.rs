//! The interface between the harness and a simulator. This crate must not link the simulator, which replaces
//! libc functions.

use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use crate::process::Process;

/// The world in which the test's thread runs until this is dropped. All its machines see the same files.
pub trait World: Debug + Send + Sync {
    /// Adds a machine whose processes write to `log`.
    fn add_host(&self, log: &Path) -> Box<dyn Host>;
}

/// A machine for one node.
pub trait Host: Debug + Send + Sync {
    /// Where the others reach it.
    fn address(&self) -> Ipv4Addr;

    /// Starts a node with the arguments and variables of `command`.
    fn start_node(&self, command: &Command) -> Box<dyn Process>;
}
