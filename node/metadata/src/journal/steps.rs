//! The steps in which the journal is trimmed. `trimmer` plans them, and `trim` applies them.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::journal::{Moment, Position};
use serde::{Deserialize, Serialize};

/// One step of trimming the journal. The order of the variants is part of the encoding: append, never
/// reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrimStep {
    /// Removes the oldest events, acts and gaps.
    Expire {
        /// The log indexes of all rows and acts up to `through`.
        entries: Vec<u64>,
        /// The new start of the journal.
        through: Moment,
    },
    /// Removes the inner events of runs.
    Thin {
        /// Those events.
        removed: Vec<Position>,
        /// The last event of each run, with its first one.
        ends: Vec<(Position, Moment)>,
    },
    /// Replaces events and acts by gaps. It has log indexes, each with the actors that lose their part.
    Evict(BTreeMap<u64, Vec<u64>>),
    /// Erases the purged names from the rows and acts with these log indexes.
    Erase(Vec<u64>),
    /// Erases the purged names from the gaps, and forgets the purges up to this log index.
    EndPurges(u64),
    /// Removes actors, unless a gap or a later entry names them.
    ForgetActors {
        /// Their keys.
        actors: Vec<u64>,
        /// The log index up to which no row or act names them.
        checked_through: u64,
    },
}

impl TrimStep {
    /// Returns the log indexes of the rows and acts that this step changes.
    pub(super) fn entries(&self) -> BTreeSet<u64> {
        match self {
            TrimStep::Expire { entries, .. } | TrimStep::Erase(entries) => entries.iter().copied().collect(),
            TrimStep::Thin { removed, ends } => {
                let positions = removed.iter().chain(ends.iter().map(|(end, _)| end));
                positions.map(|position| position.index).collect()
            }
            TrimStep::Evict(losers) => losers.keys().copied().collect(),
            TrimStep::EndPurges(_) | TrimStep::ForgetActors { .. } => BTreeSet::new(),
        }
    }
}

/// What the leader does next.
#[derive(Debug, PartialEq, Eq)]
pub enum TrimPlan {
    /// It commits this step, and asks again.
    Propose(TrimStep),
    /// It asks again.
    Continue,
    /// Nothing, until the journal has changed or time has passed.
    Done,
}
