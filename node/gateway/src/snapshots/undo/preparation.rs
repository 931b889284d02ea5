//! Makes the plan of an undo from the journal and the present state. It changes nothing.
//!
//! Invariant: the journal is read to its end after the state. So a change by somebody else is either known to
//! the plan, or fails the conditions of its steps.

use std::collections::HashMap;

use quorumfs_api::actor::ActorView;
use quorumfs_api::journal::KeptReason;
use quorumfs_proto::journal::{ActorName, Moment, NamedActor};
use quorumfs_proto::query::FILES_ASKED_MAX;
use quorumfs_proto::{FileKind, InodeNumber, Name, Query};
use quorumfs_text::printable;

use super::facts::Facts;
use super::history::History;
use super::inquiry::Inquiry;
use super::plan::Plan;
use super::reading::{Interest, Own, Reader, Selection, after_entry};
use super::record::{Record, Role, Slot, snapshot_before};
use super::step::{Action, Displaced, Source, Step};
use super::trees::Trees;
use crate::dav::locks_around;
use crate::files::access::Access;
use crate::files::budget::Reservation;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::display_names;
use crate::snapshots::restore::Powers;

/// Mounts name one file in use at a time. After so many, the rest of a list counts as in use too.
const FILES_IN_USE_MAX: usize = 64;

/// A plan with its basis.
pub(super) struct Prepared {
    pub(super) plan: Plan,
    pub(super) history: History,
    pub(super) facts: Facts,
    pub(super) actors: Vec<ActorView>,
    /// The log index of the actor's last event that the plan knows.
    pub(super) last_index: u64,
}

impl Prepared {
    pub(super) async fn of(
        access: &Access,
        selection: &Selection,
        powers: Powers,
        memory: &Reservation,
    ) -> Result<Prepared, ApiError> {
        let mut reader = Reader::new(access, selection, memory);
        let own = reader.own(None).await?;
        let start = require_changes(selection, &own)?;
        let snapshots = access.query(Query::snapshots()).await?.snapshots;
        let last_index = own.records.last().map_or(0, |record| record.moment.index);
        reader.last_index = last_index;
        let first = own.records.iter().map(Record::first_index).min();

        let mut trees = Trees::new(access, &snapshots, memory);
        let mut interest = Interest::default();
        let mut records = own.records;
        interest.add(&records);
        interest.add(&trees.implied(&records).await?);
        if let Some(first) = first {
            let from =
                snapshot_before(&snapshots, first).map_or(first.saturating_sub(1), |before| before.index);
            loop {
                records.clear();
                records = reader.all(after_entry(from), &mut interest).await?;
                let implied = trees.implied(&records).await?;
                // Others may have moved entries into a tree before the actor removed it.
                if !interest.add(&implied) {
                    records.extend(implied);
                    break;
                }
            }
        }
        let history = History::of(records);
        let inquiry = Inquiry {
            access,
            powers,
            history: &history,
            snapshots: &snapshots,
            places: &reader.places,
        };
        let mut facts = inquiry.facts().await?;
        for directory in trees.hidden {
            facts
                .blocked
                .insert(history.original(directory), KeptReason::NotPermitted);
        }
        if first.is_some() {
            let end = reader.end;
            for record in reader.all(end, &mut interest).await? {
                if record.role != Role::Undo {
                    facts
                        .blocked
                        .insert(history.original(record.subject.inode), KeptReason::ChangedByOther);
                }
            }
        }
        facts.holes = Vec::from_iter(reader.holes);
        facts.complete_after = start.index;

        let mut plan = Plan::of(&history, &facts);
        let in_use = in_use(access, selection, powers, &plan, &facts).await?;
        if !in_use.is_empty() {
            facts
                .blocked
                .extend(in_use.into_iter().map(|inode| (inode, KeptReason::InUse)));
            plan = Plan::of(&history, &facts);
        }
        for record in &own.undone {
            // An undo of the actor's own changes concerns only inodes that the plan has judged.
            if !history
                .lives
                .contains_key(&history.original(record.subject.inode))
            {
                plan.keep(record.to.path().unwrap_or_default(), KeptReason::ByUndo);
            }
        }
        for path in own.incomplete {
            plan.keep(path, KeptReason::Gap);
        }
        if begins_late(access, selection, start).await? {
            plan.keep(selection.path.clone(), KeptReason::Gap);
        }
        let mut actors = Vec::new();
        for view in own.actors.iter().map(|named| access.actor_view(named)) {
            if !actors.contains(&view) {
                actors.push(view);
            }
        }
        Ok(Prepared {
            plan,
            history,
            facts,
            actors,
            last_index,
        })
    }

    /// Returns the present paths that the plan changes.
    pub(super) fn paths(&self) -> Vec<Vec<Name>> {
        let slots = self.plan.steps.iter().flat_map(slots_of);
        Vec::from_iter(slots.filter_map(|slot| self.facts.path_of(slot)))
    }
}

/// Fails unless the name selects one actor that has made changes. Returns the beginning of the journal.
fn require_changes(selection: &Selection, own: &Own) -> Result<Moment, ApiError> {
    let start = own.complete_after.ok_or_else(no_journal)?;
    if own.actors.is_empty() && own.undone.is_empty() && own.incomplete.is_empty() {
        let path = display_names(&selection.path);
        return Err(ErrorCode::NotFound
            .because(format!(
                "nobody of that name has changed anything in '/{path}' since that time"
            ))
            .hint("`quorumfs log PATH` shows the names and the times"));
    }
    if let ActorName::Any(name) = &selection.name {
        let user = ActorName::User(name.clone());
        let is_user = |named: &NamedActor| named.is_called(&user);
        if own.actors.iter().any(is_user) && !own.actors.iter().all(is_user) {
            let name = printable(name);
            return Err(ErrorCode::InvalidParameter
                .because(format!(
                    "'{name}' is the name of a user, and of a machine or token that others have used"
                ))
                .hint(format!("specify user:{name}, machine:{name} or token:{name}")));
        }
    }
    Ok(start)
}

pub(super) fn no_journal() -> ApiError {
    ErrorCode::NotSupported
        .because("the cluster has no journal of changes yet")
        .hint("it begins soon after all nodes are upgraded; until then, restore from a snapshot with --at")
}

/// Whether the requested period begins before the journal, at a time when the caller's files existed.
async fn begins_late(access: &Access, selection: &Selection, start: Moment) -> Result<bool, ApiError> {
    let created = access.attributes(InodeNumber::ROOT).await?.birth_time;
    let horizon = access.horizon_at(&selection.path).unwrap_or_default();
    Ok(selection.since.max(created).max(horizon) < start.time)
}

fn slots_of(step: &Step) -> Vec<&Slot> {
    match &step.action {
        Action::Revert { at, .. } => Vec::from_iter(at),
        Action::Place {
            source: Source::Move { at, .. },
            to,
            ..
        } => vec![at, to],
        Action::Place { to, .. } => vec![to],
        Action::Remove { at, .. } => vec![at],
    }
}

/// Returns the inodes of `plan` whose data a mount writes or locks, or that a WebDAV lock protects.
async fn in_use(
    access: &Access,
    selection: &Selection,
    powers: Powers,
    plan: &Plan,
    facts: &Facts,
) -> Result<Vec<InodeNumber>, ApiError> {
    let mut found = Vec::new();
    let mut locks = Vec::new();
    if !powers.is_administrator && !plan.steps.is_empty() {
        locks = locks_around(access, &selection.path).await?;
    }
    let mut originals = HashMap::new();
    for step in &plan.steps {
        let is_locked = locks.iter().any(|locked| {
            let mut paths = slots_of(step).into_iter().filter_map(|slot| facts.path_of(slot));
            paths.any(|path| {
                path == locked.path || (locked.lock.covers_below && path.starts_with(&locked.path))
            })
        });
        found.extend(is_locked.then_some(step.inode));
        let losing_data = match &step.action {
            Action::Revert { parts, .. } => parts.contents.then_some(step.inode),
            Action::Place {
                displaced: Some(Displaced { inode, aside: None }),
                ..
            } => Some(*inode),
            Action::Place { .. } => None,
            Action::Remove { is_created, .. } => is_created.then_some(step.inode),
        };
        if let Some(original) = losing_data
            && let Some(live) = facts.live.get(&original)
            && live.state.attributes.kind == FileKind::File
        {
            originals.insert(live.state.attributes.inode, original);
        }
    }
    let files = Vec::from_iter(originals.keys().copied());
    for some in files.chunks(FILES_ASKED_MAX) {
        let used = used_by_mounts(access, some.to_vec()).await?;
        found.extend(used.iter().filter_map(|inode| originals.get(inode)));
    }
    Ok(found)
}

async fn used_by_mounts(access: &Access, mut files: Vec<InodeNumber>) -> Result<Vec<InodeNumber>, ApiError> {
    let mut used = Vec::new();
    while used.len() < FILES_IN_USE_MAX && !files.is_empty() {
        let Some(user) = access.user_of(files.clone()).await? else {
            return Ok(used);
        };
        // A mount that does not respond may use any of them.
        let Some(file) = user.file else { break };
        files.retain(|other| *other != file);
        used.push(file);
    }
    used.extend(files);
    Ok(used)
}
