//! Asks the other mounts before a late removal, a late replacement or a restore takes the last name or the
//! content of a file that they may be writing to.
//!
//! The cluster knows neither which files are open nor what mounts have buffered, so the content version alone
//! would let the removal destroy data whose `fsync` then succeeds.
//!
//! A mount that is still silent after its own eviction need not answer: it validates its files when it
//! returns, and saves the data of those that are gone. Its locks count as a use until they expire. Nor need a
//! session that ends before it has answered. Any other mount that does not answer prevents the removal.
//!
//! Invariant: no mount starts to use the file between its answer and the decision. A mount that has been
//! asked queries the file's attributes at its next open, and that query waits until the command has been
//! applied or rejected.

use std::collections::HashMap;
use std::time::Duration;

use quorumfs_metadata::{Failure, View};
use quorumfs_proto::command::RenameMode;
use quorumfs_proto::{Command, FileKind, InodeNumber, Operation, SessionId};

use super::{COMMIT_TIME_MAX, Leases, OPTIONS, State};
use crate::call_stream::{Notice, Occasion};
use crate::sessions::{SessionTracker, living_mounts};

/// Interval at which an unanswered question is repeated, because the mount may have had no stream.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);

/// A question to one mount.
#[derive(Debug)]
pub(super) struct Question {
    pub(super) session: SessionId,
    /// The files that the mount uses, once it has answered.
    pub(super) used: Option<Vec<InodeNumber>>,
}

/// A late removal, from the questions until the decision. Queries of its files wait until it is dropped.
pub struct LateRemoval<'a> {
    leases: &'a Leases,
    files: Vec<InodeNumber>,
    /// The mounts to ask, each with the files that it can reach.
    others: Vec<(SessionId, Vec<InodeNumber>)>,
    /// The sessions that may hold locks on the files, each with such a file.
    lockers: HashMap<SessionId, InodeNumber>,
    /// How long the mounts have to answer.
    patience: Duration,
    /// The numbers of the questions.
    numbers: Vec<u64>,
}

impl Leases {
    /// Begins the check of `command`, if it removes or replaces existing files after an eviction of its
    /// sender, `session`.
    pub fn begin_late_removal(
        &self,
        view: &View,
        session: SessionId,
        command: &Command,
    ) -> Result<Option<LateRemoval<'_>>, Failure> {
        let files = removed_late(view, session, command)?;
        if files.is_empty() {
            return Ok(None);
        }
        self.begin_inquiry(view, session, files).map(Some)
    }

    /// Begins to ask the mounts other than `session` about `files`.
    pub fn begin_inquiry(
        &self,
        view: &View,
        session: SessionId,
        files: Vec<InodeNumber>,
    ) -> Result<LateRemoval<'_>, Failure> {
        let mut others = Vec::new();
        for other in living_mounts(view)?.into_iter().filter(|other| *other != session) {
            let mut reachable = Vec::new();
            for &file in &files {
                if may_write(view, other, file)? {
                    reachable.push(file);
                }
            }
            others.extend((!reachable.is_empty()).then_some((other, reachable)));
        }
        let mut lockers = HashMap::new();
        for &file in &files {
            let locks = view.locks(file)?;
            let sessions = locks.held.iter().map(|lock| lock.session).chain(locks.delegate);
            lockers.extend(sessions.map(|session| (session, file)));
        }
        // The margin lets the eviction of a mount that has just fallen silent take effect.
        let patience = Duration::from_secs(view.write_back()?.eviction_s.into()) + COMMIT_TIME_MAX;
        self.state.lock().removing.extend(&files);
        Ok(LateRemoval {
            leases: self,
            files,
            others,
            lockers,
            patience,
            numbers: Vec::new(),
        })
    }

    /// Waits until no late removal of `inode` is being decided.
    pub async fn wait_for_late_removal(&self, inode: InodeNumber) {
        let is_pending = |state: &mut State| state.removing.contains(&inode);
        self.wait(|state| is_pending(state).then(|| self.now() + OPTIONS.length))
            .await;
    }
}

impl LateRemoval<'_> {
    /// Returns a mount that uses one of the files, with that file, or one that has not answered in time.
    /// Returns `None` if every other mount is absent, or has confirmed that it uses none.
    #[quorumfs_macros::compiled_once]
    pub async fn user(&mut self, sessions: &SessionTracker) -> Option<(SessionId, Option<InodeNumber>)> {
        let leases = self.leases;
        let mut requests = Vec::new();
        for &(session, _) in &self.others {
            let state = &mut *leases.state.lock();
            let request = state.table.unrecorded_request_to_commit();
            state
                .questions
                .insert(request.number, Question { session, used: None });
            self.numbers.push(request.number);
            requests.push(request);
        }
        let is_open = |state: &State| matches!(self.obstacle(state, sessions), Some((_, None)));
        let deadline = leases.now() + self.patience;
        loop {
            for (request, (session, files)) in requests.iter().zip(&self.others) {
                let has_ended = sessions.has_ended(*session);
                let state = &mut *leases.state.lock();
                if has_ended && let Some(question) = state.questions.get_mut(&request.number) {
                    question.used.get_or_insert_default();
                }
                if state.questions[&request.number].used.is_none() {
                    let occasion = Occasion::LateRemoval(files.clone());
                    state.tell(*session, Notice::Request(request.clone(), occasion));
                }
            }
            let until = leases.now() + REPEAT_INTERVAL;
            leases
                .wait(|state| (is_open(state) && leases.now() < until).then_some(until))
                .await;
            let obstacle = self.obstacle(&leases.state.lock(), sessions);
            if !matches!(obstacle, Some((_, None))) || leases.now() >= deadline {
                return obstacle;
            }
        }
    }

    /// Returns a mount that is known to use a file, or else one whose answer is missing.
    fn obstacle(&self, state: &State, sessions: &SessionTracker) -> Option<(SessionId, Option<InodeNumber>)> {
        let mut silent = None;
        for Question { session, used } in self.numbers.iter().map(|number| &state.questions[number]) {
            let file = match used {
                Some(files) => files.first(),
                None if sessions.presence.is_absent(*session) => self.lockers.get(session),
                None => {
                    silent = Some((*session, None));
                    None
                }
            };
            if let Some(file) = file {
                return Some((*session, Some(*file)));
            }
        }
        silent
    }
}

impl Drop for LateRemoval<'_> {
    fn drop(&mut self) {
        {
            let state = &mut *self.leases.state.lock();
            for number in &self.numbers {
                state.questions.remove(number);
            }
            for file in &self.files {
                if let Some(at) = state.removing.iter().position(|other| other == file) {
                    state.removing.swap_remove(at);
                }
            }
        }
        self.leases.returned.notify_waiters();
    }
}

/// Returns the existing regular files that the late operations of `command` remove or replace.
fn removed_late(view: &View, session: SessionId, command: &Command) -> Result<Vec<InodeNumber>, Failure> {
    let mut files = Vec::new();
    let mut current = None;
    for pair in command.operations.windows(2) {
        let (inode, other, tenure) = match pair {
            [
                Operation::DeferredRemoval {
                    inode, other, tenure, ..
                }
                | Operation::DeferredRemovalV1 {
                    inode, other, tenure, ..
                },
                _,
            ] => (*inode, *other, *tenure),
            [
                Operation::DeferredWrite { inode, tenure, .. },
                Operation::ReplaceContent { .. },
            ] => (*inode, None, *tenure),
            _ => continue,
        };
        let current = match current {
            Some(current) => current,
            None => *current.insert(view.tenure(session)?),
        };
        let removed = match pair[1] {
            Operation::Unlink { .. } | Operation::ReplaceContent { .. } => Some(inode),
            Operation::Rename { mode, .. } if mode != RenameMode::Exchange => other,
            _ => None,
        };
        if tenure != current
            && let Some(removed) = removed
            && Failure::split(view.attributes(removed))?.is_ok_and(|found| found.kind == FileKind::File)
        {
            files.push(removed);
        }
    }
    Ok(files)
}

/// Whether the mount token of `session`, if it has one, lets it write to `file`.
fn may_write(view: &View, session: SessionId, file: InodeNumber) -> Result<bool, Failure> {
    let Some(id) = view.session_token(session) else {
        return Ok(true);
    };
    let is_writable = view
        .mount_token(id)
        .is_some_and(|token| !token.scope.is_read_only);
    Ok(is_writable && view.is_in_scope(id, file)?)
}
