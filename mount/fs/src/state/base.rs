//! The state of a file that the changes of this mount's applications are based on, and what an absence means
//! for each handle.
//!
//! While the mount is in contact, the base is the newest version that it knows. The base freezes when a
//! tenure ends, before any later attributes arrive, and stays frozen until [`crate::write::validation`] has
//! compared it. This module does no I/O.

use quorumfs_proto::Attributes;
use quorumfs_proto::conflict::Seen;

/// A file as the mount knew it at the end of a tenure.
#[derive(Clone, Copy, Debug)]
pub struct Frozen {
    pub seen: Seen,
    /// Whether its writers were covered by a lock.
    pub was_locked: bool,
}

/// The base of an open or dirty file.
#[derive(Debug, Default)]
pub struct Base {
    frozen: Option<Frozen>,
    /// The version after this mount's last commit in the current tenure.
    last_own: Option<u64>,
    is_shared: bool,
    /// Whether a command is in flight, or was abandoned and may have taken effect.
    is_undecided: bool,
    writers: u32,
}

impl Base {
    pub fn frozen(&self) -> Option<Frozen> {
        self.frozen
    }

    /// Whether other clients have written between two commits of this mount, so that its applications expect
    /// such writes.
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Counts a write handle. Writes of other clients before the first one are those of a service that has
    /// moved here.
    pub fn writer_opened(&mut self) {
        if self.writers == 0 {
            self.last_own = None;
            self.is_shared = false;
        }
        self.writers += 1;
    }

    pub fn writer_closed(&mut self) {
        self.writers -= 1;
    }

    /// Records that a command is sent. If the previous one had no result, the next gap between versions may
    /// be its work.
    pub fn begin_command(&mut self) {
        if std::mem::replace(&mut self.is_undecided, true) {
            self.last_own = None;
        }
    }

    /// Records that the command is known to have failed or succeeded.
    pub fn command_decided(&mut self) {
        self.is_undecided = false;
    }

    /// Freezes the base at `known`, unless it is still frozen from an earlier tenure.
    pub fn freeze(&mut self, known: &Attributes, was_locked: bool) {
        self.frozen.get_or_insert(Frozen {
            seen: Seen::of(known),
            was_locked,
        });
    }

    /// Freezes the base at what a saved queue has recorded.
    pub fn restore(&mut self, seen: Seen) {
        self.frozen = Some(Frozen {
            seen,
            was_locked: false,
        });
    }

    /// Lets the base follow the known version again. Writes during the absence do not make the file a shared
    /// one.
    pub fn thaw(&mut self) {
        if self.frozen.take().is_some() {
            self.last_own = None;
        }
    }

    /// Records that a command of this mount has made this number of `changes` to the data, which now has this
    /// `version`.
    pub fn committed(&mut self, version: u64, changes: u64) {
        match &mut self.frozen {
            // The command was applied before the tenure ended, and only its reply is late.
            Some(frozen) => frozen.seen.content_version = frozen.seen.content_version.max(Some(version)),
            None => {
                self.is_shared |= self
                    .last_own
                    .replace(version)
                    .is_some_and(|last| version > last + changes)
            }
        }
    }

    /// Records that an application has locked the clean file at `version`, and therefore reads it again
    /// before it writes.
    pub fn locked_at(&mut self, version: u64) {
        if let Some(frozen) = &mut self.frozen {
            frozen.seen.content_version = Some(version);
        }
    }
}

/// What a handle was used for, and what absences have done to it.
#[derive(Clone, Copy, Debug, Default)]
pub struct HandleHistory {
    /// Whether the handle has synced or locked its file, as those of a database do.
    pub is_strict: bool,
    /// The last process that took a lock through the handle.
    pub locker: Option<u32>,
    /// Whether one of those locks was exclusive.
    pub has_excluded: bool,
    /// Whether the handle was open for writing during an absence.
    pub was_absent: bool,
    /// Whether it has made no change since then.
    pub is_unchecked: bool,
    /// Whether another client changed its file during the absence, and its process has not locked the file
    /// since.
    pub is_outdated: bool,
    /// Whether the handle fails with EIO until it is closed.
    pub is_fenced: bool,
}
