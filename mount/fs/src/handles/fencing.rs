//! *Handle fences*, which make write handles fail with EIO until they are closed.
//! [`crate::write::validation`] has the rules.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorumfs_proto::lock::LockMode;
use quorumfs_proto::{FsError, InodeNumber, Timestamp};

use super::{Handle, OpenFile, OpenFiles, SharedInode};

/// The kind of a change through a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    Append,
    Other,
}

impl<Put> SharedInode<Put> {
    /// Returns the known change time, unless the file is known to have no name.
    pub(crate) fn ctime_if_named(&self) -> Option<Timestamp> {
        let state = self.state.lock();
        let named = state.committed.as_ref().filter(|known| known.links > 0);
        named.map(|known| known.ctime)
    }
}

impl<Put> OpenFile<Put> {
    pub(crate) fn is_fenced(&self) -> bool {
        self.history.lock().is_fenced
    }

    /// Records a successful sync. Appends are conditional from now on, but not on absences that a log has
    /// already outlived.
    pub(crate) fn note_sync(&self) {
        let mut history = self.history.lock();
        if !std::mem::replace(&mut history.is_strict, true) && self.flags.append {
            history.is_outdated = false;
        }
    }

    /// Whether the change of this handle's file makes all files of its process unsafe to write. That is not
    /// so for a log, or for a file that the process locks before it uses it.
    pub(crate) fn outdates_process(&self) -> bool {
        let history = self.history.lock();
        history.is_outdated
            && !history.is_fenced
            && history.locker.is_none()
            && (history.is_strict || !self.flags.append)
    }
}

impl<Put> OpenFiles<Put> {
    /// Fails with [`FsError::Io`] if `file` is fenced, or is fenced now because this change would be based on
    /// outdated files.
    pub(crate) fn admit_change(&self, file: &OpenFile<Put>, kind: WriteKind) -> Result<(), FsError> {
        let history = *file.history.lock();
        let process = file.flags.process;
        if history.is_fenced {
            return Err(FsError::Io);
        }
        if !history.is_unchecked {
            return Ok(());
        }
        let is_outdated = history.is_outdated && (history.is_strict || kind != WriteKind::Append);
        let outdates =
            |other: &Arc<OpenFile<Put>>| other.flags.process == process && other.outdates_process();
        if is_outdated || self.tables.lock().files.values().any(outdates) {
            self.fence_process(process);
            return Err(FsError::Io);
        }
        let mut history = file.history.lock();
        history.is_unchecked = false;
        history.is_outdated = false;
        if history.is_fenced {
            Err(FsError::Io)
        } else {
            Ok(())
        }
    }

    /// Fences the write handles that `process` had open during an absence.
    pub(crate) fn fence_process(&self, process: u32) {
        let handles = self.fence(|file| file.flags.process == process && file.history.lock().was_absent);
        if handles > 0 {
            tracing::warn!(
                process,
                handles,
                "another client has changed or locked files of a process while this mount was absent; its write handles fail with EIO \
                 until they are closed. Restart the application, unless it has moved to another machine"
            );
        }
    }

    /// Fences the current write handles of `inode`.
    pub(crate) fn fence_writers(&self, inode: InodeNumber) {
        self.fence(|file| file.open_inode.inode == inode);
    }

    /// Returns the number of handles that were not fenced before.
    fn fence(&self, is_meant: impl Fn(&OpenFile<Put>) -> bool) -> usize {
        let tables = &mut *self.tables.lock();
        let before = tables.fenced;
        for file in tables
            .files
            .values()
            .filter(|file| file.flags.write && is_meant(file))
        {
            tables.fenced += usize::from(!std::mem::replace(&mut file.history.lock().is_fenced, true));
        }
        tables.fenced - before
    }

    /// Returns a fenced or outdated process that may have modified the kernel's pages of `inode`.
    pub(crate) fn stale_mapper(&self, inode: InodeNumber) -> Option<u32> {
        let is_stale = |file: &&Arc<OpenFile<Put>>| {
            file.open_inode.inode == inode && file.flags.read && (file.is_fenced() || file.outdates_process())
        };
        if self.use_count(inode) < 2 {
            return None;
        }
        Some(self.tables.lock().files.values().find(is_stale)?.flags.process)
    }

    /// Fails with [`FsError::Io`] while `inode` has a [`Self::stale_mapper`], whose stores cannot be told
    /// from those of others.
    pub(crate) fn require_fresh_pages(&self, inode: InodeNumber) -> Result<(), FsError> {
        let Some(process) = self.stale_mapper(inode) else {
            return Ok(());
        };
        tracing::warn!(%inode, process, "mapped writes to a file fail while a process has it open from before a conflict; stop that process");
        Err(FsError::Io)
    }

    pub(crate) fn has_any_fenced(&self) -> bool {
        self.tables.lock().fenced > 0
    }

    /// Records that `process` has lost the exclusive lock on `inode` that it took through `handle`.
    pub(crate) fn note_lost_lock(&self, handle: Handle, process: u32, inode: InodeNumber) {
        let tables = &mut *self.tables.lock();
        // Unknown processes would block each other's restarts.
        if process != 0 && tables.files.contains_key(&handle) {
            tables.lost_locks.push((handle, process, inode));
        }
    }

    /// Returns the files on which `process` has lost an exclusive lock, and which it has not closed since.
    pub(crate) fn lost_locks_of(&self, process: impl FnOnce() -> u32) -> Vec<InodeNumber> {
        let lost = self.tables.lock().lost_locks.clone();
        let process = (!lost.is_empty()).then(process);
        Vec::from_iter(
            lost.into_iter()
                .filter(|(_, locker, _)| Some(*locker) == process)
                .map(|(.., inode)| inode),
        )
    }

    fn has_fenced(&self, inode: InodeNumber) -> bool {
        let tables = self.tables.lock();
        tables.fenced > 0
            && tables
                .files
                .values()
                .any(|file| file.open_inode.inode == inode && file.is_fenced())
    }

    /// See [`crate::Filesystem::require_unfenced`].
    pub(crate) fn require_unfenced(
        &self,
        inode: InodeNumber,
        process: impl FnOnce() -> u32,
    ) -> Result<(), FsError> {
        if !self.has_fenced(inode) {
            return Ok(());
        }
        let process = process();
        let tables = self.tables.lock();
        let own = tables.files.values().filter(|file| {
            file.open_inode.inode == inode && file.flags.write && file.flags.process == process
        });
        if own.map(|file| file.is_fenced()).min() == Some(true) {
            Err(FsError::Io)
        } else {
            Ok(())
        }
    }

    /// Records that `process` has taken a lock through `handle`. It reads the file again, so earlier changes
    /// are no conflict.
    pub(crate) fn note_lock(&self, handle: Handle, process: u32, mode: LockMode) {
        let Ok(locked) = self.get(handle) else { return };
        {
            let mut history = locked.history.lock();
            history.is_strict = true;
            history.locker = Some(process);
            history.is_outdated = false;
            history.has_excluded |= mode == LockMode::Exclusive;
        }
        {
            let state = &mut *locked.open_inode.state.lock();
            if let (true, Some(version)) = (state.is_clean(), state.committed_version()) {
                state.base.locked_at(version);
            }
        }
        if self.use_count(locked.open_inode.inode) > 1 {
            for file in self.tables.lock().files.values() {
                if file.open_inode.inode == locked.open_inode.inode && file.flags.process == process {
                    file.history.lock().is_outdated = false;
                }
            }
        }
    }

    /// Remembers the closed handle of a database while the mount may be absent. The files of a server that is
    /// killed meanwhile are then still validated as a whole.
    pub(crate) fn keep_closed(&self, file: &Arc<OpenFile<Put>>) {
        if file.flags.write && file.history.lock().is_strict {
            let closed = &mut self.tables.lock().closed;
            closed.retain(|other| {
                (other.open_inode.inode, other.flags.process) != (file.open_inode.inode, file.flags.process)
            });
            closed.push(Arc::clone(file));
        }
    }

    /// Forgets the closed handles of clean files, because the mount is in contact.
    pub(crate) fn forget_closed(&self) {
        self.tables
            .lock()
            .closed
            .retain(|file| !file.open_inode.is_clean());
    }

    pub(crate) fn handles(&self) -> Vec<(Handle, Arc<OpenFile<Put>>)> {
        Vec::from_iter(self.tables.lock().files.clone())
    }

    /// Returns the open handles and the remembered closed ones.
    pub(crate) fn files_with_closed(&self) -> Vec<Arc<OpenFile<Put>>> {
        let tables = self.tables.lock();
        tables.files.values().chain(&tables.closed).cloned().collect()
    }

    /// Returns the files that are open or dirty, and those of the remembered closed handles.
    pub(crate) fn open_inodes_with_closed(&self) -> Vec<Arc<SharedInode<Put>>> {
        let tables = self.tables.lock();
        let closed = tables.closed.iter().map(|file| &file.open_inode);
        let all = closed.chain(tables.inodes.values().map(|entry| &entry.open_inode));
        BTreeMap::from_iter(all.map(|open_inode| (open_inode.inode, Arc::clone(open_inode))))
            .into_values()
            .collect()
    }
}
