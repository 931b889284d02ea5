//! Describes the result of an undo, or of its dry run.

use std::collections::HashSet;

use quorumfs_api::actor::ActorView;
use quorumfs_api::journal::{KeptReason, UndoAction, UndoChange, UndoKept, Undone};
use quorumfs_proto::Name;

use super::commands::Verdict;
use super::plan::Plan;
use super::step::{Action, Displaced, Source};
use crate::files::locate::display_names;

/// The maximum number of changes, and of kept changes, that are listed.
const LISTED_MAX: usize = 1000;

/// Returns the result of `plan`, given the verdict on each step. It is that of a real run without a snapshot.
pub(super) fn report(
    path: &[Name],
    actors: Vec<ActorView>,
    mut plan: Plan,
    verdicts: Vec<Verdict>,
) -> Undone {
    let mut undone = Undone {
        path: display_names(path),
        dry_run: false,
        actors,
        moved_back: 0,
        reverted: 0,
        brought_back: 0,
        removed: 0,
        changes: Vec::new(),
        kept: Vec::new(),
        kept_total: 0,
        replaced_in: None,
        ended_locks: Vec::new(),
    };
    let mut returned = HashSet::new();
    for (step, verdict) in std::mem::take(&mut plan.steps).into_iter().zip(verdicts) {
        if let Err(reason) = verdict {
            plan.keep(step.path, reason);
            continue;
        }
        if let Action::Place {
            displaced: Some(Displaced { aside: None, .. }),
            ..
        } = step.action
        {
            undone.removed += 1;
        }
        let (count, action, from) = match &step.action {
            Action::Revert { .. } => (&mut undone.reverted, UndoAction::Revert, None),
            Action::Remove { .. } => (&mut undone.removed, UndoAction::Remove, None),
            Action::Place {
                source: Source::Move { path, .. },
                ..
            } => (&mut undone.moved_back, UndoAction::MoveBack, path.as_deref()),
            Action::Place { to, .. } => {
                returned.insert(step.inode);
                if returned.contains(&to.directory) {
                    undone.brought_back += 1;
                    continue;
                }
                (&mut undone.brought_back, UndoAction::BringBack, None)
            }
        };
        *count += 1;
        if undone.changes.len() < LISTED_MAX {
            undone.changes.push(UndoChange {
                path: display_names(&step.path),
                action,
                from: from.map(display_names),
            });
        }
    }
    undone.kept_total = plan.kept.len() as u64;
    undone.kept = Vec::from_iter(
        plan.kept
            .into_iter()
            .take(LISTED_MAX)
            .map(|(path, reason)| UndoKept {
                path: display_names(&path),
                reason,
                explanation: explain(reason).to_string(),
            }),
    );
    undone
}

fn explain(reason: KeptReason) -> &'static str {
    match reason {
        KeptReason::ChangedByOther => "somebody else has changed, moved or removed it since",
        KeptReason::NameTaken => "another entry has its name, or its directory is gone",
        KeptReason::NotEmpty => "the directory has entries that stay",
        KeptReason::Gap => "the journal lacks changes here; restore from a snapshot with --at instead",
        KeptReason::NoSnapshot => "no snapshot has the version that is needed",
        KeptReason::SnapshotTooOld => "the last snapshot lacks an earlier change; see `quorumfs history`",
        KeptReason::Remains => "it may be all that is left of a deleted entry that cannot return",
        KeptReason::OtherVersion => "an earlier undo brought back another version; see `quorumfs history`",
        KeptReason::ByUndo => "it was changed by undoing somebody else's change; see `quorumfs history`",
        KeptReason::InUse => "it is locked or open for writing; close it, and repeat the command",
        KeptReason::NotPermitted => "you may not make the change, or it reaches outside the specified path",
        KeptReason::Failed | KeptReason::Unknown => {
            "this change or an earlier one has failed; check the quotas, and repeat the command"
        }
    }
}
