//! Records who has changed, opened or locked which file when, for the [`crate::judge`].
//!
//! A record begins before its call, and lasts until the change is known to be committed, or until the file is
//! closed. It therefore covers every moment at which the act can have had an effect. Reads, listings and
//! tests for locks leave no record, so they excuse nothing. Nothing here asks a mount or a node what it has
//! decided.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorumfs_machines::elapsed;
use quorumfs_proto::{FsError, InodeNumber};

use crate::processes;
use crate::risk::Risk;

/// The end of a record that still lasts.
pub const NEVER: Duration = Duration::MAX;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

static HISTORY: Mutex<History> = Mutex::new(History {
    records: Vec::new(),
    commits: Vec::new(),
});

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    /// Has the file open for writing.
    Open,
    Flock,
    /// Holds or awaits an `fcntl` write lock.
    RecordLock,
    Write,
    Truncate,
    /// Gives a name to a new or an existing file.
    Create,
    /// Moves the file away from this name.
    Move,
    /// Removes the name, or moves another file to it.
    Remove,
    /// Changes the mode, the owner or an extended attribute, such as an ACL.
    Permissions,
    Times,
}

impl Act {
    pub fn is_lock(self) -> bool {
        matches!(self, Act::Flock | Act::RecordLock)
    }

    pub fn is_change(self) -> bool {
        self != Act::Open && !self.is_lock()
    }

    pub fn changes_data(self) -> bool {
        matches!(self, Act::Write | Act::Truncate)
    }
}

pub struct Record {
    /// Identifies the mount.
    pub risk: &'static Risk,
    pub process: u32,
    pub act: Act,
    pub path: String,
    pub inode: Option<InodeNumber>,
    pub began: Duration,
    pub returned: Duration,
    pub ended: Duration,
    /// Whether the call has failed in a way that rules out any effect.
    pub is_void: bool,
    /// Whether an `fsync` or a `close` of the file has failed with ENOSPC while the record lasted.
    pub awaits_space: bool,
}

impl Record {
    pub fn is_of(&self, risk: &Risk) -> bool {
        std::ptr::eq(self.risk, risk)
    }

    pub fn concerns(&self, path: &str, inode: Option<InodeNumber>) -> bool {
        (inode.is_some() && self.inode == inode) || self.path == path
    }
}

/// A successful sync that had to wait for the cluster.
pub struct Commit {
    pub risk: &'static Risk,
    pub began: Duration,
    pub returned: Duration,
}

pub struct History {
    pub records: Vec<Record>,
    pub commits: Vec<Commit>,
}

pub fn enable() {
    IS_ENABLED.store(true, Relaxed);
}

/// Returns the history, unless the run keeps none.
pub fn get() -> Option<MutexGuard<'static, History>> {
    IS_ENABLED.load(Relaxed).then(|| HISTORY.lock())
}

/// The position of a record.
#[derive(Clone, Copy)]
pub struct Entry(usize);

/// Records that the current process begins a call.
pub fn begin(risk: &'static Risk, act: Act, path: &str) -> Entry {
    let Some(mut history) = get() else {
        return Entry(0);
    };
    history.records.push(Record {
        risk,
        process: processes::current_id(),
        act,
        path: path.to_owned(),
        inode: None,
        began: elapsed(),
        returned: NEVER,
        ended: NEVER,
        is_void: false,
        awaits_space: false,
    });
    Entry(history.records.len() - 1)
}

impl Entry {
    fn update(self, change: impl FnOnce(&mut Record)) {
        if let Some(mut history) = get() {
            change(&mut history.records[self.0]);
        }
    }

    /// Records the file that the path has led to.
    pub fn found(self, inode: InodeNumber) -> Entry {
        self.update(|record| record.inode = Some(inode));
        self
    }

    /// Records the result of the call, and passes it on.
    pub fn returned<T>(self, outcome: Result<T, FsError>) -> Result<T, FsError> {
        self.update(|record| {
            record.returned = elapsed();
            record.is_void = matches!(outcome, Err(FsError::NotFound | FsError::Exists));
        });
        outcome
    }

    /// Records that the file is closed.
    pub fn end(self) {
        self.update(|record| record.ended = elapsed());
    }
}

fn end_records(risk: &Risk, is_meant: impl Fn(&Record) -> bool) {
    let Some(mut history) = get() else { return };
    let now = elapsed();
    for record in &mut history.records {
        if record.ended == NEVER && record.is_of(risk) && is_meant(record) {
            record.ended = now;
        }
    }
}

/// Records a successful sync, which has committed the data of `file` and all other kinds of changes.
pub fn note_sync(risk: &'static Risk, file: Option<InodeNumber>, began: Duration) {
    let Some(mut history) = get() else { return };
    let returned = elapsed();
    if returned > began {
        history.commits.push(Commit {
            risk,
            began,
            returned,
        });
    }
    drop(history);
    end_records(risk, |record| {
        record.act.is_change()
            && record.returned <= began
            && (!record.act.changes_data() || record.inode == file)
    });
}

/// Records that the accepted data of `file` has found no space, and stays on its mount.
pub fn note_no_space(risk: &Risk, file: InodeNumber) {
    let Some(mut history) = get() else { return };
    for record in &mut history.records {
        record.awaits_space |= record.ended == NEVER
            && record.is_of(risk)
            && record.act == Act::Write
            && record.inode == Some(file);
    }
}

pub fn note_unmount(risk: &Risk) {
    end_records(risk, |_| true);
}
