//! A model of the files and snapshots, which decides what must fit and which snapshots must exist.
//!
//! The model learns only the IDs, names and kinds of snapshots from the cluster. It derives their contents,
//! ages, sizes and protection from the calls that were made and from the true time, by the rules in
//! `node/docs/space.md`. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::Name;
use quorumfs_proto::snapshot::{Schedule, SnapshotId};

pub const MINUTE_S: i64 = 60;
pub const HOUR_S: i64 = 3600;
pub const DAY_S: i64 = 86_400;
pub const BLOCK_BYTES: usize = 64 << 10;
/// The cluster judges ages once a minute, and a failover costs it some seconds. The oracle therefore relies
/// on a result only if it also holds this many seconds earlier and later.
const SLACK_S: i64 = 2 * MINUTE_S;

/// The content of a file: a number for each block, which is unique to the write that produced it. A hole
/// is 0.
pub type Blocks = Vec<u32>;
/// Files by path.
pub type Tree = BTreeMap<String, Blocks>;

pub struct Known {
    pub id: SnapshotId,
    pub name: Name,
    pub is_manual: bool,
    pub taken_s: i64,
    pub locked_until_s: i64,
    pub files: Tree,
}

#[derive(Default)]
pub struct Oracle {
    pub live: Tree,
    pub snapshots: BTreeMap<SnapshotId, Known>,
    /// The times at which a shortage that still lasts may have begun. During a shortage, ages count from its
    /// beginning.
    pub short_since_s: Vec<i64>,
}

impl Oracle {
    /// Returns the size of the live data and of all snapshots that may be protected.
    pub fn needed_bytes(&self, now_s: i64) -> u64 {
        let protected = self.verdicts(now_s).flatten().collect::<BTreeSet<_>>();
        let trees = protected
            .iter()
            .map(|id| &self.snapshots[id].files)
            .chain([&self.live]);
        let blocks: BTreeSet<_> = trees.flat_map(Tree::values).flatten().collect();
        (blocks.len() * BLOCK_BYTES) as u64
    }

    /// Whether a snapshot is certainly protected.
    pub fn is_protected(&self, id: SnapshotId, now_s: i64) -> bool {
        self.verdicts(now_s).all(|protected| protected.contains(&id))
    }

    /// Returns the protected set for each view of the time that the cluster may have.
    fn verdicts(&self, now_s: i64) -> impl Iterator<Item = Vec<SnapshotId>> {
        let beginnings = self.short_since_s.iter().copied().chain([now_s]);
        beginnings.flat_map(move |from_s| {
            [-SLACK_S, 0, SLACK_S].map(|off_s| self.protected(now_s + off_s, from_s + off_s))
        })
    }

    fn protected(&self, now_s: i64, ages_from_s: i64) -> Vec<SnapshotId> {
        let unexpired = self.unexpired(now_s);
        let newest_older_than = |age_s: i64| {
            let found = unexpired
                .iter()
                .rfind(|known| known.taken_s <= ages_from_s - age_s);
            found.or(unexpired.first()).copied()
        };
        let by_age = [10 * MINUTE_S, HOUR_S, DAY_S]
            .into_iter()
            .filter_map(newest_older_than);
        let by_choice = self
            .snapshots
            .values()
            .filter(|known| known.is_manual || known.locked_until_s > now_s);
        by_age.chain(by_choice).map(|known| known.id).collect()
    }

    /// Returns the automatic snapshots that show the start of a minute, hour or day that the default schedule
    /// keeps.
    pub fn unexpired(&self, now_s: i64) -> Vec<&Known> {
        let Schedule {
            minutes, hours, days, ..
        } = Schedule::USUAL;
        let mut kept = Vec::new();
        let mut last_s = now_s + SLACK_S;
        for known in self.snapshots.values().rev().filter(|known| !known.is_manual) {
            let first_s = known.taken_s - known.taken_s % MINUTE_S;
            let shows_start = |(count, length_s): (u16, i64)| {
                let start_s = last_s - last_s % length_s;
                start_s >= first_s && start_s > now_s - i64::from(count) * length_s
            };
            if [(minutes, MINUTE_S), (hours, HOUR_S), (days, DAY_S)]
                .into_iter()
                .any(shows_start)
            {
                kept.insert(0, known);
            }
            last_s = first_s - 1;
        }
        kept
    }
}
