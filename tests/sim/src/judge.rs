//! Requires a cause in the [`history`] for every EIO, ESTALE and recovered file (P6).
//!
//! A process is *affected* by an absence of its mount only if
//! - another client has, during that absence, changed or locked a file that it had open or was changing,
//! - it has removed, moved or overwritten something behind a change that may have been rejected,
//! - it has shared a file with an affected process, or
//! - an administrator has ended the session.
//!
//! Its calls may fail while the absence lasts, and while it keeps a file from that time open. Anybody's sync
//! of its files or of their directories may report the conflict, and so may the unmount. A rejection that no
//! other call reports is therefore judged there.
//!
//! Without an absence, a conflict arises only if another client changes a file whose data is awaiting space.
//! The handles of that file may then fail with EIO, and so may the unmount.
//!
//! Two errors need no conflict. A call by name gets ESTALE if it races with a removal, and the handle of a
//! file without a name ends with the session.

use std::collections::BTreeSet;
use std::time::Duration;

use quorumfs_machines::elapsed;
use quorumfs_proto::{FsError, InodeNumber};

use crate::history::{self, Act, History, NEVER, Record};
use crate::processes;
use crate::risk::{Absence, Risk};

/// What a call works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    Name,
    /// A new name for this file.
    Link(InodeNumber),
    /// The sync of a directory.
    Directory,
    Handle {
        inode: InodeNumber,
        opened: Duration,
        /// Whether the call is an `fsync` or a `close`.
        reports: bool,
    },
    Unmount,
}

/// A call that has failed.
struct Alarm<'a> {
    risk: &'a Risk,
    process: u32,
    path: &'a str,
    subject: Subject,
    began: Duration,
    error: FsError,
}

/// Panics if the call that `began` has ended in a false alarm.
pub fn check(
    risk: &Risk,
    verb: &str,
    path: &str,
    subject: Subject,
    began: Duration,
    error: Option<&FsError>,
) {
    let (Some(error @ (FsError::Io | FsError::Stale)), Some(history)) = (error, history::get()) else {
        return;
    };
    let alarm = Alarm {
        risk,
        process: processes::current_id(),
        path,
        subject,
        began,
        error: *error,
    };
    assert!(
        alarm.has_cause(&history),
        "P6: false alarm: {verb} {path} got {error:?} at {:.3?}, with the absences {:?}",
        elapsed(),
        risk.absences()
    );
}

/// Panics unless the file that was recovered under the original `path` has been part of a conflict.
pub fn check_recovered(path: &str) {
    let Some(history) = history::get() else { return };
    let path = path.split(".~").next().unwrap_or(path);
    let path = path.strip_suffix(".partial").unwrap_or(path);
    let number = path.rsplit_once("/file-").and_then(|(_, rest)| rest.parse().ok());
    let named = history.records.iter().filter(|record| record.path == path);
    let mut inodes = BTreeSet::from_iter(named.filter_map(|record| record.inode));
    inodes.extend(number.map(InodeNumber));
    let is_meant =
        |record: &Record| record.path == path || record.inode.is_some_and(|inode| inodes.contains(&inode));
    let mut risks = Vec::new();
    for record in history.records.iter().filter(|record| is_meant(record)) {
        if !risks.iter().any(|risk: &&Risk| record.is_of(risk)) {
            risks.push(record.risk);
        }
    }
    let has_cause = |risk: &Risk| {
        risk.absences().iter().any(|absence| {
            let verdict = Verdict::of(&history, risk, absence);
            verdict.affected.iter().any(|record| is_meant(record))
        }) || overtaken(&history, risk).any(is_meant)
    };
    assert!(
        risks.into_iter().any(has_cause),
        "P6: false alarm: {path} was recovered without a conflict"
    );
}

/// Whether another client has changed a file while its data was awaiting space on this mount.
pub fn was_overtaken(risk: &Risk) -> bool {
    history::get().is_some_and(|history| overtaken(&history, risk).next().is_some())
}

/// Returns the writes of a mount that were awaiting space when another client changed their file.
fn overtaken<'a>(history: &'a History, risk: &'a Risk) -> impl Iterator<Item = &'a Record> {
    let is_overtaken = move |own: &&Record| {
        history.records.iter().any(|other| {
            !other.is_of(risk)
                && !other.is_void
                && other.act.changes_data()
                && other.inode == own.inode
                && other.began < own.ended
                && other.ended >= own.began
        })
    };
    let waiting = history
        .records
        .iter()
        .filter(move |own| own.is_of(risk) && own.awaits_space);
    waiting.filter(is_overtaken)
}

fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory)
        .is_some_and(|rest| rest.starts_with('/'))
}

/// Whether the act of another client gives the absent mount a reason to fail its `own`.
fn conflicts(own: &Record, other: &Record) -> bool {
    if own.concerns(&other.path, other.inode) {
        return match (own.act, other.act) {
            (_, Act::Write | Act::Truncate | Act::Remove) => true,
            (Act::Open, _) => false,
            (Act::Flock | Act::RecordLock, theirs) => theirs.is_lock(),
            (Act::Write, theirs) => !theirs.is_change(),
            _ => true,
        };
    }
    let changes_directory = matches!(
        other.act,
        Act::Create | Act::Move | Act::Remove | Act::Permissions
    );
    (own.act == Act::Remove && is_below(&other.path, &own.path))
        || (own.act.is_change()
            && own.act != Act::Write
            && changes_directory
            && is_below(&own.path, &other.path))
}

/// Whether the rejection of `first` may hold back `next`, which is in the same queue.
fn holds_back(first: &Record, next: &Record) -> bool {
    // Data enters the queue only when its file is closed or synced.
    let is_later = next.act.changes_data() || (next.act.is_change() && next.returned >= first.began);
    let destroys = next.act.changes_data() || matches!(next.act, Act::Move | Act::Remove);
    let is_exposed = first.act == Act::Permissions || is_below(&next.path, &first.path);
    first.act.is_change() && is_later && (destroys || is_exposed)
}

/// The consequences that one absence may have.
struct Verdict<'a> {
    /// The time by which the mount has caught up.
    end: Duration,
    /// All that the affected processes had open or were changing.
    affected: Vec<&'a Record>,
}

impl<'a> Verdict<'a> {
    fn of(history: &'a History, risk: &Risk, absence: &Absence) -> Verdict<'a> {
        let mut commits = history.commits.iter();
        let end = commits
            .find(|commit| std::ptr::eq(commit.risk, risk) && commit.began > absence.reachable_at)
            .map_or(NEVER, |commit| commit.returned);
        let (own, others): (Vec<_>, Vec<_>) = history
            .records
            .iter()
            .filter(|record| !record.is_void && record.began < end && record.ended >= absence.since)
            .partition(|record| record.is_of(risk));
        let (mut affected, mut spared): (Vec<_>, Vec<_>) = own
            .into_iter()
            .partition(|own| absence.is_fence || others.iter().any(|other| conflicts(own, other)));
        let mut done = 0;
        while let Some(&first) = affected.get(done) {
            affected.extend(spared.extract_if(.., |next| {
                next.process == first.process
                    || next.concerns(&first.path, first.inode)
                    || holds_back(first, next)
            }));
            done += 1;
        }
        Verdict { end, affected }
    }
}

impl Alarm<'_> {
    fn has_cause(&self, history: &History) -> bool {
        let absences = self.risk.absences();
        let follows_removal = match self.subject {
            Subject::Name | Subject::Link(_) | Subject::Directory => self.error == FsError::Stale,
            Subject::Handle { .. } => absences.iter().any(|absence| absence.ends_session),
            Subject::Unmount => false,
        };
        let reports = |write: &Record| match self.subject {
            Subject::Handle { inode, opened, .. } => write.inode == Some(inode) && write.ended >= opened,
            subject => subject == Subject::Unmount,
        };
        (self.error == FsError::Io && overtaken(history, self.risk).any(reports))
            || (follows_removal && history.records.iter().any(|record| self.is_removed_by(record)))
            || absences
                .iter()
                .any(|absence| self.follows_from(history, &Verdict::of(history, self.risk, absence)))
    }

    fn is_removed_by(&self, record: &Record) -> bool {
        let is_meant = match self.subject {
            Subject::Handle { inode, opened, .. } => {
                record.inode == Some(inode) || (record.path == self.path && record.ended >= opened)
            }
            Subject::Link(inode) if record.inode == Some(inode) => true,
            _ => record.path == self.path || is_below(self.path, &record.path),
        };
        record.act == Act::Remove && !record.is_void && is_meant
    }

    fn follows_from(&self, history: &History, verdict: &Verdict<'_>) -> bool {
        let is_in_use = |record: &Record| {
            self.began < verdict.end || (!record.act.is_change() && record.ended >= self.began)
        };
        let is_database = self.subject == Subject::Directory && self.syncs_for_database(history, verdict);
        verdict.affected.iter().any(|record| {
            let is_own = record.process == self.process && is_in_use(record);
            match self.subject {
                Subject::Name | Subject::Link(_) => is_own,
                Subject::Directory if is_database => is_own,
                Subject::Directory => is_own || record.path == self.path || is_below(&record.path, self.path),
                Subject::Handle {
                    inode,
                    opened,
                    reports,
                } => {
                    (is_own && opened < verdict.end)
                        || (record.concerns(self.path, Some(inode)) && (reports || is_in_use(record)))
                }
                Subject::Unmount => true,
            }
        })
    }

    /// Whether this syncs the mount point for a process with a write lock on an unaffected file in it.
    fn syncs_for_database(&self, history: &History, verdict: &Verdict<'_>) -> bool {
        let is_affected = |lock: &Record| {
            let mut affected = verdict.affected.iter();
            affected.any(|record| record.concerns(&lock.path, lock.inode))
        };
        self.path.is_empty()
            && history.records.iter().any(|lock| {
                (lock.act, lock.process, lock.ended) == (Act::RecordLock, self.process, NEVER)
                    && lock.path.rfind('/') == Some(0)
                    && !is_affected(lock)
            })
    }
}
