//! The writes to one file that bypass its buffer and wait for a command. Whichever gets the commit lock first
//! sends a *write group* of them.
//!
//! Invariant: each write learns its own fate. It is in at most one group, and the holder of the commit lock
//! records the outcome for all members before it releases the lock. A write that has left the queue without
//! an outcome has had no effect, and its caller sends it alone.
//!
//! This module does no I/O, and no other lock is taken under its lock.

use std::mem::DropGuard;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use quorumfs_client::Author;
use quorumfs_proto::FsError;
use quorumfs_proto::command::Privileges;

/// The limits of a group. It always fits into one command, and its puts saturate a link.
const GROUP_WRITES_MAX: usize = 256;
const GROUP_BYTES_MAX: usize = 8 << 20;

/// A write whose caller waits for its commit.
#[derive(Debug)]
pub struct WaitingWrite<File> {
    pub file: Arc<File>,
    pub offset: u64,
    pub data: Bytes,
    pub privileges: Privileges,
    pub author: Author,
    /// The last pack of the file's buffer that must be committed first.
    pub after: u64,
    pub outcome: OnceLock<Result<(), FsError>>,
}

impl<File> WaitingWrite<File> {
    /// Records the outcome for the caller.
    pub fn decide(&self, outcome: Result<(), FsError>) {
        self.outcome.get_or_init(|| outcome);
    }
}

/// The writes that are in no group yet, in the order of their arrival.
#[derive(Debug)]
pub struct WaitingWrites<File>(Mutex<Vec<Arc<WaitingWrite<File>>>>);

impl<File> Default for WaitingWrites<File> {
    fn default() -> Self {
        WaitingWrites(Mutex::default())
    }
}

impl<File> WaitingWrites<File> {
    /// Lets other callers send `write` until the returned guard is dropped.
    pub fn offer<'a>(&'a self, write: &'a Arc<WaitingWrite<File>>) -> impl Drop + use<'a, File> {
        self.0.lock().push(Arc::clone(write));
        DropGuard::new((), move |()| {
            self.0.lock().retain(|other| !Arc::ptr_eq(other, write))
        })
    }

    /// Removes and returns the group of `own`, which begins with it. The buffer is committed up to the pack
    /// `committed`.
    pub fn take_group(&self, own: &Arc<WaitingWrite<File>>, committed: u64) -> Vec<Arc<WaitingWrite<File>>> {
        let waiting = &mut *self.0.lock();
        let mut group = vec![Arc::clone(own)];
        let Some(at) = waiting.iter().position(|other| Arc::ptr_eq(other, own)) else {
            return group;
        };
        waiting.remove(at);
        let mut bytes = own.data.len();
        let joins = |other: &mut Arc<WaitingWrite<File>>| {
            bytes += other.data.len();
            bytes <= GROUP_BYTES_MAX
                && other.privileges == own.privileges
                && other.author == own.author
                && other.after <= committed
        };
        group.extend(waiting.extract_if(.., joins).take(GROUP_WRITES_MAX - 1));
        group
    }
}
