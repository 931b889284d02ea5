//! The transitions of a file's state that leave its memory footprint alone, and the common questions about
//! that state. [`super::dirty`] has the other transitions. A method without a comment is described at
//! [`crate::state::pending::PendingWrites`] or [`super::InodeState`].
//!
//! Invariant: each method takes the lock of the state exactly once, and no other lock under it. The caller
//! must not hold that lock.

use std::sync::Arc;

use quorumfs_client::Author;
use quorumfs_proto::{Attributes, FsError, SessionId};

use super::SharedInode;
use crate::kernel::open_flags::OpenFlags;
use crate::state::buffer::{Pack, Scope};
use crate::state::pending::{AwaitingSpace, HeldAppend, WriteAttributes};

/// Transitions.
impl<Put> SharedInode<Put> {
    pub(super) fn handle_opened(&self, flags: OpenFlags) {
        let mut state = self.state.lock();
        state.page_writers += u32::from(flags.writes_pages());
        if flags.write {
            state.base.writer_opened();
        }
        if flags.read && flags.write {
            let opener = Author::current();
            let is_only_one = state.mappable_handles == 0 || state.mapper == opener;
            state.mapper = if is_only_one { opener } else { Author::Unknown };
            state.mappable_handles += 1;
        }
    }

    pub(super) fn handle_closed(&self, flags: OpenFlags) {
        let mut state = self.state.lock();
        state.page_writers -= u32::from(flags.writes_pages());
        state.mappable_handles -= u32::from(flags.read && flags.write);
        if flags.write {
            state.base.writer_closed();
        }
    }

    pub(crate) fn update_attributes(&self, newer: &Attributes) {
        self.state.lock().update_attributes(newer);
    }

    pub(crate) fn append_replied(&self) {
        self.state.lock().pending.append_replied();
    }

    pub(crate) fn close_append(&self) -> Option<HeldAppend> {
        self.state.lock().pending.close_append()
    }

    pub(crate) fn unlocked(&self, session: SessionId) {
        self.state.lock().pending.unlocked(session);
    }

    pub(crate) fn commit_later(&self) {
        self.state.lock().pending.commit_later();
    }

    pub(crate) fn request_background(&self, scope: Scope) -> bool {
        self.state.lock().pending.request_background(scope)
    }

    pub(crate) fn take_background(&self) -> Option<Scope> {
        self.state.lock().pending.take_background()
    }

    pub(crate) fn begin_direct_commit(&self) {
        self.state.lock().pending.begin_direct_commit();
    }

    pub(crate) fn end_direct_commit(&self) {
        self.state.lock().pending.end_direct_commit();
    }

    /// Begins a command, and returns its attribute changes: `unbuffered`, or those of the buffered writes.
    pub(crate) fn begin_command(&self, unbuffered: Option<WriteAttributes>) -> WriteAttributes {
        let mut state = self.state.lock();
        state.base.begin_command();
        unbuffered.unwrap_or_else(|| state.pending.begin_command())
    }

    /// Ends the command, which has succeeded unless there is an `error`.
    pub(crate) fn end_command(&self, error: Option<FsError>) {
        let mut state = self.state.lock();
        state.pending.end_command(error.is_some());
        if !error.is_some_and(FsError::is_undecided) {
            state.base.command_decided();
        }
    }

    pub(crate) fn mark_conflicting(&self) {
        self.state.lock().pending.mark_conflicting();
    }
}

/// Questions. A caller that needs several answers from one moment locks the state itself.
impl<Put> SharedInode<Put> {
    pub(crate) fn is_clean(&self) -> bool {
        self.state.lock().is_clean()
    }

    pub(crate) fn is_unlinked(&self) -> bool {
        self.state.lock().is_unlinked()
    }

    pub(crate) fn size(&self) -> u64 {
        self.state.lock().size()
    }

    pub(crate) fn committed_size(&self) -> u64 {
        self.state.lock().committed_size()
    }

    pub(crate) fn attributes(&self) -> Option<Attributes> {
        self.state.lock().attributes()
    }

    pub(crate) fn awaiting_space(&self) -> Option<AwaitingSpace> {
        self.state.lock().pending.awaiting_space()
    }

    pub(crate) fn is_conflicting(&self) -> bool {
        self.state.lock().pending.is_conflicting()
    }

    pub(crate) fn locked_in(&self) -> Option<SessionId> {
        self.state.lock().pending.locked_in()
    }

    pub(crate) fn is_acknowledged(&self, pack: &Pack) -> bool {
        self.state.lock().pending.is_acknowledged(pack)
    }

    pub(crate) fn has_held_append(&self) -> bool {
        self.state.lock().pending.held_append().is_some()
    }

    pub(crate) fn has_queued_data(&self) -> bool {
        self.state.lock().pending.queued().is_some()
    }

    /// Returns the author of the pages that the kernel writes back from shared mappings. It does so through
    /// any handle, whoever has modified them.
    pub(crate) fn mapper(&self) -> Author {
        self.state.lock().mapper.clone()
    }

    /// Returns the author of these buffered `packs`.
    pub(crate) fn writer_of(&self, packs: &[Arc<Pack>]) -> Author {
        self.state.lock().pending.writer_of(packs)
    }

    /// Returns the put that was started when `pack` was sealed.
    pub(crate) fn put_of(&self, pack: &Pack) -> Option<Put>
    where
        Put: Clone,
    {
        self.state.lock().pending.puts().get(&pack.sequence).cloned()
    }

    /// Returns the next packs of the queue entry that ends at `last`, and how many of them are acknowledged.
    pub(crate) fn queued_batch(&self, last: u64) -> (Vec<Arc<Pack>>, usize) {
        let pending = &self.state.lock().pending;
        let packs = pending.batch(pending.queued_up_to(last));
        let acknowledged = packs.partition_point(|pack| pending.is_acknowledged(pack));
        (packs, acknowledged)
    }

    /// Returns all packs of the queue entry that ends at `last`, if one command can carry them.
    pub(crate) fn whole_queued_batch(&self, last: u64) -> Option<Vec<Arc<Pack>>> {
        let pending = &self.state.lock().pending;
        pending.whole_batch(pending.queued_up_to(last))
    }
}
