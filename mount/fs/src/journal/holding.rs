//! Which calls return before their commit, and which wait for the journal.
//!
//! With [`Durability::Fsync`] all that can be predicted is held back, and any other change waits for the whole journal. With
//! [`Durability::Close`] the journal has only new files that are not closed yet, so that name, attributes and content are one command;
//! other changes go out at once, unless they depend on it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_proto::command::{NameUse, Signature, Target};
use quorumfs_proto::limits::RESERVED_INODES_MAX;
use quorumfs_proto::{Attributes, Command, FsError, InodeNumber, Operation, OperationResult, Outcome};

use super::Entry;
use super::prediction::{Known, predict};
use crate::handles::{Closed, Scope};
use crate::leased::Leased;
use crate::{Cluster, Durability, Filesystem, OpenInode};

/// As many entries as one command has room for: they are committed without waiting for more.
const ENOUGH: u64 = 120;
/// How long nothing is held back after an unmount was announced. It may fail, and then the mount goes on.
const LEAVING_TIME: Duration = Duration::from_secs(5);

/// Who waits for content in the journal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// Nobody: its call returns.
    Nobody,
    /// Its call does.
    Caller,
}

impl<C: Cluster> Filesystem<C> {
    /// Lets `operation` take effect here and appends it, if its call may return before the commit, and nobody else can tell.
    pub(crate) fn hold_back(&self, operation: &Operation) -> Option<Outcome> {
        let may_return = match (self.options.durability, operation) {
            (Durability::Fsync, _) => true,
            (Durability::Close, Operation::SetAttributes { inode, .. }) => {
                self.leased.lock().journal.is_private(inode.number()?)
            }
            (Durability::Close, _) => false,
        };
        may_return.then(|| self.append_change(operation, false))?
    }

    /// Like [`Filesystem::hold_back`], for the creation of a file that its caller has open from then on.
    pub(crate) fn hold_back_until_close(&self, operation: &Operation) -> Option<Outcome> {
        self.append_change(operation, true)
    }

    fn append_change(&self, operation: &Operation, opens: bool) -> Option<Outcome> {
        let (lease, now) = (self.lease_number()?, self.cluster.now());
        let mut leased = self.leased.lock();
        let Leased {
            view,
            changing,
            journal,
            numbers,
            ..
        } = &mut *leased;
        let creates = matches!(operation, Operation::Create { .. });
        if creates && numbers.begin_reserving() {
            self.reserve_numbers();
        }
        if !journal.accepts(view, 0) {
            return None;
        }
        let now = now.max(journal.last_at.plus_nanoseconds(1));
        let known = Known {
            view,
            lease,
            // Under the lock: a recall comes before, or finds the entry.
            is_own: &|inode| journal.is_private(inode) || self.cluster.writes(inode),
            changing,
            number: numbers.next().filter(|_| creates),
            now,
            feature_level: &|| self.cluster.feature_level(),
        };
        let (outcome, change) = predict(known, operation)?;
        if let Some(created) = change.created {
            numbers.used();
            if opens {
                journal.unclosed.insert(created, journal.last() + 1);
            }
        }
        if let Operation::SetAttributes { inode, changes } = operation
            && let Some(node) = inode.number().and_then(|inode| self.open.find(inode))
        {
            // Before a commit can find the entry: it puts earlier writes behind it.
            node.state.lock().attributes_set(changes);
        }
        journal.last_at = now;
        journal.append(view, Entry::Change(Arc::new(change)));
        let last = journal.last();
        drop(leased);
        if last.is_multiple_of(ENOUGH) && self.options.durability == Durability::Fsync {
            drop(self.start_commits(last));
        }
        self.update_open_files(&outcome.touched);
        Some(outcome)
    }

    fn reserve_numbers(&self) {
        let Some(filesystem) = self.own.upgrade() else {
            return;
        };
        quorumfs_tasks::spawn(async move {
            let count = RESERVED_INODES_MAX;
            let reserve = Command::single(Operation::ReserveInodes { count });
            let outcome = filesystem.cluster.mutate(reserve, &[]).await;
            let first = match outcome.as_ref().map(|outcome| &outcome.results[..]) {
                Ok([OperationResult::Reserved { first }]) => Some(*first),
                refused => {
                    tracing::debug!(
                        ?refused,
                        "cannot reserve inode numbers; each creation waits for the cluster"
                    );
                    None
                }
            };
            filesystem.leased.lock().numbers.reserved(first);
        });
    }

    /// Holds back the bytes written to `node`, if its close may return before their commit. Returns false if they must be committed.
    pub(crate) fn hold_back_content(&self, node: &OpenInode<C>) -> bool {
        self.options.durability == Durability::Fsync && self.append_content(node, Waiting::Nobody)
    }

    /// Appends the bytes written to `node`, if there are any; returns false if the journal does not take them.
    pub(crate) fn append_content(&self, node: &OpenInode<C>, waiting: Waiting) -> bool {
        if node.state.lock().is_clean() {
            return true;
        }
        let (last, lease) = (self.seal(node, Scope::Everything), self.lease_number());
        let mut leased = self.leased.lock();
        let mut state = node.state.lock();
        // A commit may have ended meanwhile; and the end of a handle follows its close.
        let is_appended = state.closed.is_some_and(|closed| closed.through >= last);
        if state.is_clean() || (is_appended && state.held_append.is_none()) {
            return true;
        }
        let Leased { view, journal, .. } = &mut *leased;
        let Some(known) = lease.and_then(|lease| view.attributes(lease, node.inode)) else {
            return false;
        };
        state.update_attributes(&known);
        let bytes = state.buffer.bytes();
        if !journal.accepts(view, bytes) || state.held_append.is_some() {
            return false;
        }
        let is_private = journal.is_private(node.inode);
        // A program must learn that a quota refuses what it wrote. And a crash must not leave a file empty that was truncated to be
        // written anew.
        let must_wait =
            state.committed.as_ref().is_some_and(Attributes::has_quota) || (!is_private && known.size == 0);
        if !(is_private || self.cluster.writes(node.inode)) || (must_wait && waiting == Waiting::Nobody) {
            return false;
        }
        let file = Arc::clone(node);
        journal.append(view, Entry::Content { file, last, bytes });
        if waiting == Waiting::Caller {
            return true;
        }
        let content_version = match (state.closed, &state.committed) {
            (Some(earlier), _) => earlier.content_version,
            (None, committed) => committed.as_ref().unwrap_or(&known).content_version,
        };
        state.closed = Some(Closed {
            through: last,
            content_version,
        });
        if journal.last().is_multiple_of(ENOUGH) || !state.puts.is_empty() {
            drop(self.start_commits(journal.last()));
        }
        true
    }

    /// Whether a change of `inode` that is not held back must wait for the journal.
    pub(crate) fn follows_journal(&self, inode: InodeNumber) -> bool {
        let journal = &self.leased.lock().journal;
        match self.options.durability {
            Durability::Fsync => !journal.is_empty(),
            Durability::Close => journal.changes(inode) || journal.decided < journal.overdue,
        }
    }

    /// Whether a commit of the bytes of `inode` goes with the journal: because it must, or to share a command with other new files.
    pub(crate) fn goes_with_journal(&self, inode: InodeNumber) -> bool {
        self.follows_journal(inode) || {
            let journal = &self.leased.lock().journal;
            !journal.is_empty() && journal.is_private(inode)
        }
    }

    /// Commits what must precede a change of `inode`. The caller holds no commit lock.
    ///
    /// # Errors
    /// As [`Filesystem::commit_journal`].
    pub(crate) async fn make_way_for(&self, inode: InodeNumber) -> Result<(), FsError> {
        match self.follows_journal(inode) {
            true => self.commit_journal().await,
            false => Ok(()),
        }
    }

    /// Like [`Filesystem::make_way_for`], for all that `operations` may change.
    pub(crate) async fn make_way_for_all(&self, operations: &[Operation]) -> Result<(), FsError> {
        let signatures = || operations.iter().map(Operation::signature);
        if signatures()
            .flat_map(Signature::names)
            .any(|(.., used)| used == NameUse::Given)
        {
            // The new name may lie where others look.
            self.leased.lock().journal.expose();
        }
        let follows = |signature: Signature<'_>| {
            let mut targets = signature.inodes().filter_map(Target::number).peekable();
            // What it finds by a name, or names otherwise, may be anything.
            signature.moves_directories
                || targets.peek().is_none()
                || targets.any(|inode| self.follows_journal(inode))
        };
        match signatures().any(follows) {
            true => self.commit_journal().await,
            false => Ok(()),
        }
    }

    /// Commits the journal, and holds nothing back for some seconds: the mount is about to be unmounted.
    ///
    /// # Errors
    /// As [`Filesystem::commit_journal`].
    pub async fn prepare_to_leave(&self) -> Result<(), FsError> {
        let close = || self.leased.lock().journal.closed_until = Some(Instant::now() + LEAVING_TIME);
        loop {
            close();
            if self.leased.lock().journal.is_empty() {
                return Ok(());
            }
            self.commit_journal().await?;
        }
    }
}
