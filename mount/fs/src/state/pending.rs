//! The uncommitted changes to the data of one file, from the write until a command has settled them.
//!
//! Data is written to the buffer, sealed into packs, optionally deferred to the write-back queue, taken in
//! batches and settled.
//!
//! Invariants:
//! - Changes leave in the order in which they were made: the held append, then the packs by sequence.
//! - The queued packs are the oldest ones, and the acknowledged packs are the oldest of those.
//! - Nothing is deferred while a direct commit is pending, so neither route overtakes the other.
//! - *Conflicting* data never reaches its file: it is saved in the recovery directory.
//! - Data that is *awaiting space* is kept, and committed directly, one pack at a time.
//!
//! This module does no I/O and takes no lock. [`crate::handles::dirty`] starts the puts and charges the
//! memory.

pub mod saved;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use quorumfs_client::Author;
use quorumfs_proto::command::{AttributeChanges, Privileges};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::rules::attributes::without_privileges;
use quorumfs_proto::{Attributes, FsError, InodeNumber, Name, SessionId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::state::buffer::{Pack, Scope, WriteBuffer};
use crate::state::writers::Writers;

/// The end of a prefix of the pending data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Through {
    /// The pack with this sequence.
    Pack(u64),
    /// All packs, and the bytes that are not sealed yet.
    Unsealed,
}

/// The way in which the oldest pending data reaches the cluster.
#[derive(Clone, Copy, Debug)]
enum Route {
    Direct,
    Queued(Queued),
}

/// Whether a caller waits for the commit of data that joins the write-back queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiting {
    Nobody,
    Caller,
}

/// The data of a file that is in the write-back queue. After an eviction, it is committed only if the file is
/// unchanged. Saved queues store this.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Queued {
    pub through: Through,
    /// The data whose close, append or truncation has returned. Callers are still waiting for later packs.
    acknowledged: Through,
    /// The tenure in which the oldest data was queued.
    pub tenure: Tenure,
    /// The content version that the file has if only this mount has committed to it.
    pub content_version: u64,
    /// Whether the file had a name.
    pub is_named: bool,
    /// The size of the file including the queued data.
    pub size: u64,
    /// Whether all queued data was appended.
    are_appends: bool,
}

/// Appended bytes that are not committed.
#[derive(Clone, Debug)]
pub struct HeldAppend {
    pub first: Bytes,
    /// The second part; may be empty.
    pub second: Bytes,
    pub privileges: Privileges,
    /// Who has written both parts.
    pub author: Author,
    /// When the first part arrived; reset when the mount replies to that write.
    pub since: Instant,
    /// Whether a second part can be joined, with or without the commit lock. False once it is complete or
    /// being committed.
    pub is_open: bool,
    /// Whether a second part is known to follow.
    pub expects_more: bool,
}

impl HeldAppend {
    /// Length of both parts.
    pub fn bytes(&self) -> usize {
        self.first.len() + self.second.len()
    }

    /// Returns both parts in one piece.
    pub fn joined(self) -> Bytes {
        if self.second.is_empty() {
            self.first
        } else {
            Bytes::from([self.first, self.second].concat())
        }
    }
}

/// The attribute changes that are committed together with written data.
#[derive(Clone, Copy, Debug)]
pub struct WriteAttributes {
    pub mtime: Option<Timestamp>,
    pub privileges: Privileges,
}

/// The state of data for which there was no space, and which is kept for another attempt.
#[derive(Clone, Copy, Debug)]
pub struct AwaitingSpace {
    pub error: FsError,
    /// The version of the file at the time. The data may wait for long, and must not then replace newer data.
    pub content_version: u64,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct PendingWrites<Put> {
    buffer: WriteBuffer,
    writers: Writers,
    /// The last append, held because more of it may follow. It precedes the bytes in `buffer`.
    held_append: Option<HeldAppend>,
    /// Puts in flight or done, by the sequence of their pack.
    puts: BTreeMap<u64, Put>,
    /// Time of the last write, while dirty.
    mtime: Option<Timestamp>,
    /// Whether the next commit drops privileges.
    privileges: Privileges,
    /// Whether the command in flight drops privileges.
    privileges_sent: Privileges,
    /// Time at which the oldest unsealed byte was written.
    dirty_since: Option<Instant>,
    locked_in: Option<SessionId>,
    route: Route,
    /// The sequence of the last pack that an entry of the write-back queue refers to.
    entered_through: u64,
    /// Number of pending commits that do not go through the queue.
    direct_commits: u32,
    /// The scope of the background commit that is waiting for its turn.
    background: Option<Scope>,
    /// The first pack with mapped pages for which no quota was available.
    unadmitted_from: Option<u64>,
    awaiting_space: Option<AwaitingSpace>,
    is_conflicting: bool,
    conflicts: u64,
    /// The directory and name under which the file was opened for each deferred truncation, by its sequence.
    rewritten_names: BTreeMap<u64, (InodeNumber, Name)>,
}

impl<Put> Default for PendingWrites<Put> {
    fn default() -> Self {
        PendingWrites {
            buffer: WriteBuffer::default(),
            writers: Writers::default(),
            held_append: None,
            puts: BTreeMap::new(),
            mtime: None,
            privileges: Privileges::Keep,
            privileges_sent: Privileges::Keep,
            dirty_since: None,
            locked_in: None,
            route: Route::Direct,
            entered_through: 0,
            direct_commits: 0,
            background: None,
            unadmitted_from: None,
            awaiting_space: None,
            is_conflicting: false,
            conflicts: 0,
            rewritten_names: BTreeMap::new(),
        }
    }
}

/// Writing. Only [`crate::handles::dirty`] makes the transitions that change the memory footprint, because it
/// charges them.
impl<Put> PendingWrites<Put> {
    pub fn buffer(&self) -> &WriteBuffer {
        &self.buffer
    }

    pub fn puts(&self) -> &BTreeMap<u64, Put> {
        &self.puts
    }

    pub fn held_append(&self) -> Option<&HeldAppend> {
        self.held_append.as_ref()
    }

    /// Whether all written bytes are committed.
    pub fn is_clean(&self) -> bool {
        self.buffer.is_clean() && self.held_append.is_none()
    }

    /// Memory of the uncommitted bytes, with overhead.
    pub fn footprint_bytes(&self) -> u64 {
        self.buffer.footprint_bytes() + self.held_bytes()
    }

    fn held_bytes(&self) -> u64 {
        self.held_append.as_ref().map_or(0, |held| held.bytes() as u64)
    }

    /// Records who makes the next write or truncation.
    pub fn note_writer(&mut self, author: Author) {
        self.writers.note(&self.buffer, author);
    }

    /// See [`Writers::of`].
    pub fn writer_of(&self, packs: &[Arc<Pack>]) -> Author {
        self.writers.of(packs)
    }

    /// Buffers `data`, and returns the packs that have become full.
    pub fn write(&mut self, offset: u64, data: Bytes, attributes: WriteAttributes) -> Vec<Arc<Pack>> {
        self.note_change(attributes);
        self.buffer.write(offset, data)
    }

    /// Empties the file, which the application knows by this directory and `name`.
    pub fn truncate(&mut self, attributes: WriteAttributes, name: Option<(InodeNumber, Name)>) {
        self.note_change(attributes);
        let sequence = self.buffer.truncate();
        self.rewritten_names.extend(name.map(|name| (sequence, name)));
    }

    /// Returns the name for the last truncation up to the pack `last`.
    pub fn rewritten_name(&self, last: u64) -> Option<(InodeNumber, Name)> {
        Some(self.rewritten_names.range(..=last).next_back()?.1.clone())
    }

    fn note_change(&mut self, attributes: WriteAttributes) {
        self.mtime = attributes.mtime;
        self.dirty_since.get_or_insert_with(Instant::now);
        if attributes.privileges == Privileges::Drop {
            self.privileges = Privileges::Drop;
        }
    }

    /// Seals all bytes, and returns the new packs.
    pub fn seal(&mut self) -> Vec<Arc<Pack>> {
        let packs = self.buffer.seal_all();
        if let Route::Queued(queued) = &mut self.route {
            let last = Through::Pack(self.buffer.last_sequence());
            queued.through = queued.through.min(last);
            queued.acknowledged = queued.acknowledged.min(last);
        }
        packs
    }

    /// See [`WriteBuffer::seal_inline`]. The caller seals the rest.
    pub fn seal_inline(&mut self) {
        self.buffer.seal_inline();
    }

    pub fn put_started(&mut self, pack: &Pack, put: Put) {
        self.puts.insert(pack.sequence, put);
    }

    /// Holds an append that may be the first of two parts.
    pub fn hold_append(&mut self, first: Bytes, privileges: Privileges, author: Author, expects_more: bool) {
        debug_assert!(self.held_append.is_none());
        self.held_append = Some(HeldAppend {
            first,
            second: Bytes::new(),
            privileges,
            author,
            since: Instant::now(),
            is_open: true,
            expects_more,
        });
        self.commit_later();
    }

    /// Closes the held append. Joins `data` to it if both have one author, fit into one chunk, and nothing
    /// was written beyond the end of the first part meanwhile. Returns whether it did.
    pub fn join_append(
        &mut self,
        data: &Bytes,
        privileges: Privileges,
        author: &Author,
        committed_size: u64,
    ) -> bool {
        let Some(held) = self.held_append.as_mut().filter(|held| held.is_open) else {
            return false;
        };
        held.is_open = false;
        let fits = held.bytes() + data.len() <= CHUNK_BYTES_MAX as usize;
        if !fits || held.author != *author || self.buffer.end() > committed_size + held.bytes() as u64 {
            return false;
        }
        held.second = data.clone();
        if privileges == Privileges::Drop {
            held.privileges = privileges;
        }
        true
    }

    /// Restarts the wait for the second part of the held append, which the kernel sends only after the reply
    /// to the first.
    pub fn append_replied(&mut self) {
        if let Some(held) = &mut self.held_append {
            held.since = Instant::now();
        }
    }

    /// Records that an application has set attributes after the uncommitted writes, whose commit must not
    /// change them again.
    pub fn attributes_set(&mut self, changes: &AttributeChanges) {
        if changes.mtime.is_some() {
            self.mtime = None;
        }
        if changes.mode.is_some() || changes.uid.is_some() || changes.gid.is_some() {
            self.privileges = Privileges::Keep;
        }
    }

    /// The session under whose lock the data was written, if that lock has been released. No other session
    /// may commit the data.
    pub fn locked_in(&self) -> Option<SessionId> {
        self.locked_in
    }

    /// Records that the last lock of `session` on the file was released.
    pub fn unlocked(&mut self, session: SessionId) {
        if !self.is_clean() {
            self.locked_in.get_or_insert(session);
        }
    }

    /// Returns the committed `attributes` with the effect of the pending changes.
    pub fn applied_to(&self, mut attributes: Attributes) -> Attributes {
        if self.buffer.truncation().is_some() {
            attributes.size = 0;
            attributes.allocated_bytes = 0;
        }
        if !self.is_clean() {
            let held_bytes = self.held_bytes();
            attributes.size = (attributes.size + held_bytes).max(self.buffer.end());
            attributes.allocated_bytes += self.buffer.bytes() + held_bytes;
            if let Some(mtime) = self.mtime {
                attributes.mtime = mtime;
                attributes.ctime = attributes.ctime.max(mtime);
            }
        }
        let held = self
            .held_append()
            .map_or(Privileges::Keep, |held| held.privileges);
        if [self.privileges, self.privileges_sent, held].contains(&Privileges::Drop) {
            attributes.mode = without_privileges(attributes.mode);
            attributes.has_capability = false;
        }
        attributes
    }
}

/// Deferring.
impl<Put> PendingWrites<Put> {
    pub fn queued(&self) -> Option<Queued> {
        match self.route {
            Route::Direct => None,
            Route::Queued(queued) => Some(queued),
        }
    }

    /// Whether data can join the write-back queue without overtaking other changes of the file.
    pub fn may_defer(&self) -> bool {
        self.held_append.is_none()
            && self.direct_commits == 0
            && self.awaiting_space.is_none()
            && !self.is_conflicting
    }

    /// Routes all data written so far through the write-back queue. `committed` is the file without that
    /// data.
    pub fn defer(&mut self, tenure: Tenure, committed: &Attributes, waiting: Waiting, are_appends: bool) {
        debug_assert!(self.may_defer());
        let kept_size = if self.buffer.truncation().is_some() {
            0
        } else {
            committed.size
        };
        let through = self.everything();
        let size = kept_size.max(self.buffer.end());
        let mut queued = self.queued().unwrap_or(Queued {
            through,
            acknowledged: Through::Pack(0),
            tenure,
            content_version: committed.content_version,
            is_named: committed.links > 0,
            size,
            are_appends,
        });
        queued.through = through;
        queued.size = size;
        queued.are_appends = are_appends;
        if waiting == Waiting::Nobody {
            queued.acknowledged = through;
        }
        self.route = Route::Queued(queued);
    }

    fn everything(&self) -> Through {
        if self.buffer.is_sealed() {
            Through::Pack(self.buffer.last_sequence())
        } else {
            Through::Unsealed
        }
    }

    /// Whether the queue has admitted bytes that are not sealed yet.
    pub fn has_unsealed_deferrals(&self) -> bool {
        self.queued()
            .is_some_and(|queued| queued.through == Through::Unsealed)
    }

    /// Whether the buffer holds nothing but deferred appends.
    pub fn has_only_appends(&self) -> bool {
        let has_all = |queued: Queued| queued.are_appends && queued.through >= self.everything();
        self.buffer.is_clean() || self.queued().is_some_and(has_all)
    }

    /// Returns the queued packs and their effect on privileges, if they are all appends.
    pub fn queued_appends(&self) -> Option<(Vec<Arc<Pack>>, Privileges)> {
        let queued = self
            .queued()
            .filter(|queued| queued.are_appends && !self.is_conflicting)?;
        Some((
            self.buffer.packs_through(self.last_of(queued.through)),
            self.privileges,
        ))
    }

    /// Returns the last pack that the queue must commit for an entry that ends at `last`. Data that awaits
    /// space has left the queue.
    pub fn queued_up_to(&self, last: u64) -> u64 {
        self.queued()
            .map_or(0, |queued| self.last_of(queued.through).min(last))
    }

    fn last_of(&self, through: Through) -> u64 {
        match through {
            Through::Pack(last) => last,
            Through::Unsealed => self.buffer.last_sequence(),
        }
    }

    /// Whether entries of the queue cover all data, as a call that is `waiting` needs it.
    pub fn is_entered(&self, waiting: Waiting) -> bool {
        let all = self.everything();
        Through::Pack(self.entered_through) >= all
            && self.held_append.is_none()
            && self
                .queued()
                .is_some_and(|queued| waiting == Waiting::Caller || queued.acknowledged >= all)
    }

    /// The bytes that no entry of the queue covers.
    pub fn unentered_bytes(&self) -> u64 {
        self.buffer.bytes_after(self.entered_through)
    }

    /// Whether the last entry of the queue ends with the pending truncation.
    pub fn has_bare_truncation_entry(&self) -> bool {
        self.buffer.truncation() == Some(self.entered_through)
    }

    /// Returns the last pack and the bytes of a new entry for the queued packs, unless entries cover them
    /// already.
    pub fn take_entry(&mut self) -> Option<(u64, u64)> {
        let last = self.last_of(self.queued()?.through);
        if last <= self.entered_through {
            return None;
        }
        let bytes = self.unentered_bytes() - self.buffer.bytes_after(last);
        self.entered_through = last;
        Some((last, bytes))
    }

    /// Whether the call that queued `pack` has returned to the application.
    pub fn is_acknowledged(&self, pack: &Pack) -> bool {
        self.queued()
            .is_some_and(|queued| Through::Pack(pack.sequence) <= queued.acknowledged)
    }
}

/// Committing.
impl<Put> PendingWrites<Put> {
    /// The time from which the age of the data counts, unless a commit is already on its way.
    pub fn dirty_since(&self) -> Option<Instant> {
        self.dirty_since
    }

    /// Schedules the data for a commit by age, even if it is sealed, because a commit has left it behind.
    pub fn commit_later(&mut self) {
        if !self.is_clean() {
            self.dirty_since.get_or_insert_with(Instant::now);
        }
    }

    /// Cancels the commit by age, because the caller commits or queues all data.
    pub fn commit_now(&mut self) {
        self.dirty_since = None;
    }

    pub fn begin_direct_commit(&mut self) {
        self.direct_commits += 1;
    }

    pub fn end_direct_commit(&mut self) {
        self.direct_commits -= 1;
        self.commit_later();
    }

    /// Requests a background commit of `scope`. Returns false if one is waiting already, whose scope is
    /// widened instead.
    pub fn request_background(&mut self, scope: Scope) -> bool {
        let waiting = self.background;
        self.background = waiting.max(Some(scope));
        waiting.is_none()
    }

    /// Returns the scope of the background commit, which stops waiting.
    pub fn take_background(&mut self) -> Option<Scope> {
        self.background.take()
    }

    /// Returns the oldest packs up to `last` that fit into one command, and have one writer. They stay
    /// readable until they are settled.
    pub fn batch(&self, last: u64) -> Vec<Arc<Pack>> {
        let mut packs = self.buffer.next_batch(last);
        packs.truncate(self.writers.first_run(&packs));
        if self.awaiting_space.is_some() {
            packs.truncate(1);
        }
        packs
    }

    /// Like [`Self::batch`], if one command can carry everything up to `last`.
    pub fn whole_batch(&self, last: u64) -> Option<Vec<Arc<Pack>>> {
        let packs = self.batch(last);
        let is_whole = packs.last().is_none_or(|youngest| youngest.sequence == last);
        (is_whole && self.held_append.is_none()).then_some(packs)
    }

    /// Returns the held append for its commit, after which nothing can be joined to it.
    pub fn close_append(&mut self) -> Option<HeldAppend> {
        self.held_append.as_mut()?.is_open = false;
        self.held_append.clone()
    }

    /// Takes the attribute changes of the writes so far for a command. Later writes affect the next one.
    pub fn begin_command(&mut self) -> WriteAttributes {
        self.privileges_sent = std::mem::replace(&mut self.privileges, Privileges::Keep);
        WriteAttributes {
            mtime: self.mtime,
            privileges: self.privileges_sent,
        }
    }

    /// Ends the command. If it has failed, the next one drops the privileges in its place.
    pub fn end_command(&mut self, has_failed: bool) {
        if std::mem::replace(&mut self.privileges_sent, Privileges::Keep) == Privileges::Drop && has_failed {
            self.privileges = Privileges::Drop;
        }
    }

    /// Records that a command of this mount has changed the data, which now has this `version`.
    pub fn committed(&mut self, version: u64) {
        // A gap means that another session has written, and the queued data must not overwrite that.
        if let Route::Queued(queued) = &mut self.route
            && version == queued.content_version + 1
        {
            queued.content_version = version;
        }
    }

    /// Removes the packs up to `last`, which are committed, saved elsewhere or lost.
    pub fn settle(&mut self, last: u64) {
        self.buffer.remove_through(last);
        self.writers.settle(last);
        self.puts = self.puts.split_off(&(last + 1));
        self.rewritten_names = self.rewritten_names.split_off(&(last + 1));
        if self
            .queued()
            .is_some_and(|queued| queued.through <= Through::Pack(last))
        {
            self.route = Route::Direct;
        }
        self.note_settled();
    }

    /// Like [`Self::settle`], for the held append.
    pub fn settle_append(&mut self) {
        self.held_append = None;
        self.note_settled();
    }

    fn note_settled(&mut self) {
        self.awaiting_space = None;
        if self.is_clean() {
            self.mtime = None;
            self.privileges = Privileges::Keep;
            self.dirty_since = None;
            self.locked_in = None;
            self.unadmitted_from = None;
            self.is_conflicting = false;
        }
    }
}

/// Lack of space, and conflicts.
impl<Put> PendingWrites<Put> {
    /// Whether quota was available when the data up to the pack `last` was accepted.
    pub fn is_admitted(&self, last: u64) -> bool {
        self.unadmitted_from.is_none_or(|first| last < first)
    }

    /// Records that the data which is not sealed yet, and all later data, may exceed a quota.
    pub fn end_admission(&mut self) {
        self.unadmitted_from
            .get_or_insert(self.buffer.last_sequence() + 1);
    }

    pub fn awaiting_space(&self) -> Option<AwaitingSpace> {
        self.awaiting_space
    }

    /// Keeps the data for later direct commits. It leaves the queue, where it would block the removals that
    /// free space.
    pub fn await_space(&mut self, awaiting: AwaitingSpace) {
        self.awaiting_space.get_or_insert(awaiting).error = awaiting.error;
        self.route = Route::Direct;
        self.entered_through = 0;
        if awaiting.error == FsError::NoSpace {
            // Failed puts must be repeated, and the others would occupy space meanwhile.
            self.puts.clear();
        }
        self.commit_later();
    }

    pub fn is_conflicting(&self) -> bool {
        self.is_conflicting
    }

    /// Marks all data as conflicting with the work of another client.
    pub fn mark_conflicting(&mut self) {
        self.is_conflicting = !self.is_clean();
        self.commit_later();
    }

    /// How often data was saved in the recovery directory instead of being committed.
    pub fn conflicts(&self) -> u64 {
        self.conflicts
    }

    /// Prepares the data for the recovery directory: the held append becomes a write at the `end` of the
    /// file.
    pub fn begin_saving(&mut self, end: u64) {
        self.conflicts += 1;
        if let Some(held) = self.held_append.take() {
            self.buffer.write(end, held.joined());
        }
    }
}

#[cfg(test)]
mod tests;
