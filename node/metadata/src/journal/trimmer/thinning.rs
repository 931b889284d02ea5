//! Finds the inner events of runs. A run is one actor's writes to a file within an hour of the clock, without
//! an event of another actor or of another kind on that file in between. Attribute events form runs of their
//! own, and the two kinds do not break each other's.
//!
//! Invariant: forgetting a run only keeps more events, and reading thinned rows again changes nothing.

use std::collections::BTreeMap;

use quorumfs_proto::InodeNumber;
use quorumfs_proto::journal::{Change, EventKind, Moment, Position};

use super::entries::{Content, Work, entries_after};
use crate::fault::StorageFault;
use crate::journal::steps::{TrimPlan, TrimStep};
use crate::journal::tables::ActorKey;
use crate::view::View;

/// Younger events are never thinned.
const AGE_S_MIN: i64 = 600;
const HOUR_S: i64 = 3600;
/// Maximum number of files whose runs are remembered: about 10 MiB.
const FILES_MAX: usize = 64 << 10;

/// The progress through the journal.
#[derive(Default)]
pub(super) struct Thinning {
    /// The last entry that has been read.
    after: u64,
    hour: i64,
    files: BTreeMap<InodeNumber, Runs>,
}

/// The runs on one file.
struct Runs {
    actor: ActorKey,
    writes: Option<Run>,
    attributes: Option<Run>,
}

struct Run {
    first: Moment,
    /// Its latest event, unless that is the first.
    last: Option<Position>,
}

impl Thinning {
    /// Reads the next entries that are old enough at the observed time `now_s`.
    pub(super) fn plan(&mut self, view: &View, now_s: i64) -> Result<TrimPlan, StorageFault> {
        let (entries, mut is_done) = entries_after(view, self.after)?;
        let mut work = Work::default();
        let mut removed = Vec::new();
        let mut ends = BTreeMap::new();
        for entry in &entries {
            // An entry from the far future has a wrong date, and must not hold up all later ones.
            let is_young = (-2 * HOUR_S..AGE_S_MIN).contains(&now_s.saturating_sub(entry.observed_s()));
            if is_young || work.is_enough() {
                is_done = true;
                break;
            }
            self.after = entry.index;
            let Content::Events(row) = &entry.content else {
                continue;
            };
            let hour = row.time.seconds.div_euclid(HOUR_S);
            if std::mem::replace(&mut self.hour, hour) != hour || self.files.len() >= FILES_MAX {
                self.files.clear();
            }
            for (number, change) in &row.events {
                let position = Position {
                    index: entry.index,
                    number: *number,
                };
                let actor = row.actors.get(change.actor as usize).copied();
                if let Some(run) = self.continued_run(actor, change, entry.moment())
                    && let Some(inner) = run.last.replace(position)
                {
                    ends.remove(&inner);
                    ends.insert(position, run.first);
                    removed.push(inner);
                    work.add(inner.index, entry);
                }
            }
        }
        Ok(match (removed.is_empty(), is_done) {
            (true, true) => TrimPlan::Done,
            (true, false) => TrimPlan::Continue,
            (false, _) => TrimPlan::Propose(TrimStep::Thin {
                removed,
                ends: ends.into_iter().collect(),
            }),
        })
    }

    /// Returns the run that `change` continues. Otherwise it begins one, or ends those of its file.
    fn continued_run(
        &mut self,
        actor: Option<ActorKey>,
        change: &Change,
        moment: Moment,
    ) -> Option<&mut Run> {
        let file = change.subject.inode;
        if let Some(replaced) = change.replaced {
            self.files.remove(&replaced.inode);
        }
        let is_repeatable = matches!(change.kind, EventKind::Written | EventKind::Attributes);
        if !is_repeatable
            || self
                .files
                .get(&file)
                .is_some_and(|runs| Some(runs.actor) != actor)
        {
            self.files.remove(&file);
        }
        let runs = self.files.entry(file);
        let runs = runs.or_insert(Runs {
            actor: actor.filter(|_| is_repeatable)?,
            writes: None,
            attributes: None,
        });
        let run = match change.kind {
            EventKind::Written => &mut runs.writes,
            _ => &mut runs.attributes,
        };
        if run.is_some() {
            return run.as_mut();
        }
        *run = Some(Run {
            first: moment,
            last: None,
        });
        None
    }
}
