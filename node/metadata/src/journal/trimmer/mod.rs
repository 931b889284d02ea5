//! Plans the trimming of the journal for the leader, in this order: purges, the cap, expiry, thinning, and
//! the actors that nothing names. The cap thus holds even while writes come faster than they are thinned.
//!
//! The trimmer *counts* the whole journal once, and then only new entries and those that its own steps have
//! changed. It recounts when as much has been removed as is left, or a day after it last did, which finds
//! the unused actors.
//!
//! Invariants:
//! - Its state is only a summary of the rows, so a new leader begins with an empty one.
//! - Each call does a bounded amount of work, and nothing is proposed unless it changes a row.

mod entries;
mod shares;
#[cfg(test)]
mod tests;
mod thinning;

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::journal::RETENTION_S;

use self::entries::{Content, WORK_MAX, Work, entries_after, entry_at};
use self::shares::Shares;
use self::thinning::Thinning;
use super::steps::{TrimPlan, TrimStep};
use super::tables::{ActorKey, JournalActors, JournalGaps, JournalStart};
use crate::fault::StorageFault;
use crate::store::overlay::KeyRange;
use crate::view::View;

/// Expiry and thinning wait this long between rounds, so that one command serves many entries.
const AGING_INTERVAL_S: u64 = 60;
const RECOUNT_INTERVAL_S: u64 = 24 * 3600;
/// Maximum number of actors whose use one count checks: about 4 MiB.
const CHECKED_ACTORS_MAX: usize = if cfg!(test) { 16 } else { 256 << 10 };
/// A journal that exceeds its cap loses one part in this many beyond the excess, so that this is rare.
const SLACK_DIVISOR: u64 = 16;

/// The leader's knowledge of the journal.
#[derive(Default)]
pub struct JournalTrimmer {
    count: Option<Count>,
    /// The entries of the last step, which are left out of the count until it has been applied.
    changing: BTreeSet<u64>,
    /// The purge whose names are being erased, and the last entry that has been read for it.
    erasing: Option<(u64, u64)>,
    thinning: Thinning,
    /// The observed time at which nothing was left to expire or to thin.
    aged_s: Option<i64>,
    is_evicting: bool,
}

/// What is known of the entries up to a log index.
#[derive(Default)]
struct Count {
    through: u64,
    began_s: i64,
    shares: Shares,
    /// The checked actors that none of these entries names.
    unnamed: BTreeSet<ActorKey>,
    /// The last checked actor, if the next count must check further ones.
    actors_after: Option<ActorKey>,
    /// The size of the entries that steps have changed; `None` if there was no step.
    changed_bytes: Option<u64>,
}

impl Count {
    fn begin(view: &View, actors_after: Option<ActorKey>, now_s: i64) -> Result<Count, StorageFault> {
        let range = KeyRange::following(actors_after);
        let actors = view.collect_keys::<JournalActors>(range, CHECKED_ACTORS_MAX)?;
        Ok(Count {
            began_s: now_s,
            actors_after: actors.get(CHECKED_ACTORS_MAX - 1).copied(),
            unnamed: actors.into_iter().collect(),
            ..Count::default()
        })
    }

    /// Counts further entries. Returns whether it has reached the end.
    fn advance(&mut self, view: &View) -> Result<bool, StorageFault> {
        let (entries, is_end) = entries_after(view, self.through)?;
        for entry in &entries {
            self.shares.add(view, entry)?;
            for actor in entry.actors() {
                self.unnamed.remove(actor);
            }
            self.through = entry.index;
        }
        Ok(is_end)
    }

    fn is_outdated(&self, now_s: i64) -> bool {
        let is_old = now_s.abs_diff(self.began_s) >= RECOUNT_INTERVAL_S;
        let has_changed = |bytes: u64| is_old || bytes >= self.shares.total_bytes();
        self.actors_after.is_some() || self.changed_bytes.is_some_and(has_changed)
    }

    /// Takes the oldest entries of the largest share, but not so many that another should have given way.
    fn plan_eviction(&mut self, view: &View, excess_bytes: u64) -> Result<TrimPlan, StorageFault> {
        let Some(largest) = self.shares.largest() else {
            return Ok(TrimPlan::Done);
        };
        let mut wanted_bytes = excess_bytes.min(largest.bytes / SLACK_DIVISOR + 1);
        let (entries, is_end) = entries_after(view, largest.after)?;
        let mut work = Work::default();
        let mut losers = BTreeMap::<u64, Vec<ActorKey>>::new();
        for entry in &entries {
            if wanted_bytes == 0 || work.is_enough() {
                break;
            }
            self.shares.advance(largest.share, entry.index);
            for (actor, share, bytes) in self.shares.divide(view, entry)? {
                if share == largest.share {
                    losers.entry(entry.index).or_default().push(actor);
                    wanted_bytes = wanted_bytes.saturating_sub(bytes);
                }
            }
            if losers.contains_key(&entry.index) {
                work.add(entry.index, entry);
            }
        }
        if !losers.is_empty() {
            return Ok(TrimPlan::Propose(TrimStep::Evict(losers)));
        }
        if is_end {
            // A step of the previous leader has removed entries after they were counted.
            self.shares.forgive(largest.share, largest.bytes);
        }
        Ok(TrimPlan::Continue)
    }

    fn plan_forgetting(&mut self, view: &View) -> Result<TrimPlan, StorageFault> {
        if self.unnamed.is_empty() {
            return Ok(TrimPlan::Done);
        }
        for (actor, _) in view.collect_keys::<JournalGaps>(KeyRange::ALL, usize::MAX)? {
            self.unnamed.remove(&actor);
        }
        let actors = Vec::from_iter(std::iter::from_fn(|| self.unnamed.pop_first()).take(WORK_MAX));
        if actors.is_empty() {
            return Ok(TrimPlan::Done);
        }
        Ok(TrimPlan::Propose(TrimStep::ForgetActors {
            actors,
            checked_through: self.through,
        }))
    }
}

impl JournalTrimmer {
    /// Plans the next step at the observed time `now_s`. `view` must include the previous step. If that has
    /// failed, or this call does, the trimmer must be replaced by a new one.
    pub fn plan(&mut self, view: &View, now_s: i64, cap_bytes: u64) -> Result<TrimPlan, StorageFault> {
        let Some(start) = view.get::<JournalStart>(&())? else {
            return Ok(TrimPlan::Done);
        };
        let mut count = match self.count.take() {
            Some(count) => count,
            None => Count::begin(view, None, now_s)?,
        };
        for index in std::mem::take(&mut self.changing) {
            if let Some(entry) = entry_at(view, index)? {
                count.shares.add(view, &entry)?;
            }
        }
        let mut plan = match count.advance(view)? {
            true => self.plan_erasure(view)?,
            false => TrimPlan::Continue,
        };
        if plan == TrimPlan::Done {
            plan = self.plan_cap(view, &mut count, cap_bytes)?;
        }
        if plan == TrimPlan::Done {
            plan = self.plan_aging(view, start.index, now_s)?;
        }
        if let TrimPlan::Propose(step) = &plan {
            self.changing = step.entries();
            let before_bytes = count.shares.total_bytes();
            for index in &self.changing {
                if let Some(entry) = entry_at(view, *index)? {
                    count.shares.subtract(view, &entry)?;
                }
            }
            *count.changed_bytes.get_or_insert(0) += before_bytes - count.shares.total_bytes();
        }
        if plan == TrimPlan::Done {
            plan = count.plan_forgetting(view)?;
        }
        if plan == TrimPlan::Done && count.is_outdated(now_s) {
            // The actors that were checked before the changes still need a count of their own.
            let changed_bytes = count.changed_bytes.filter(|_| count.actors_after.is_some());
            count = Count::begin(view, count.actors_after, now_s)?;
            count.changed_bytes = changed_bytes;
            plan = TrimPlan::Continue;
        }
        self.count = Some(count);
        Ok(plan)
    }

    /// A pass ends the purges that preceded it, so a stream of later ones cannot keep it from ending.
    fn plan_erasure(&mut self, view: &View) -> Result<TrimPlan, StorageFault> {
        let purges = view.journal_purges()?;
        let next_pass = purges.newest().map(|newest| (newest, 0));
        let Some((purge, mut after)) = self.erasing.take().or(next_pass) else {
            return Ok(TrimPlan::Done);
        };
        let (entries, mut is_end) = entries_after(view, after)?;
        let mut work = Work::default();
        let mut erased = Vec::new();
        for entry in entries {
            if entry.index > purge || work.is_enough() {
                is_end = true;
                break;
            }
            after = entry.index;
            let is_purged = match &entry.content {
                Content::Events(row) => purges.erase_from(after, &mut row.clone()),
                Content::Act(row) => {
                    (row.act.path.as_ref()).is_some_and(|path| purges.hides_path(after, path))
                }
            };
            if is_purged {
                work.add(after, &entry);
                erased.push(after);
            }
        }
        if erased.is_empty() && is_end {
            return Ok(TrimPlan::Propose(TrimStep::EndPurges(purge)));
        }
        self.erasing = Some((purge, after));
        Ok(match erased.is_empty() {
            true => TrimPlan::Continue,
            false => TrimPlan::Propose(TrimStep::Erase(erased)),
        })
    }

    fn plan_aging(&mut self, view: &View, start: u64, now_s: i64) -> Result<TrimPlan, StorageFault> {
        if self
            .aged_s
            .is_some_and(|aged_s| now_s.abs_diff(aged_s) < AGING_INTERVAL_S)
        {
            return Ok(TrimPlan::Done);
        }
        if let Some(step) = plan_expiry(view, start, now_s.saturating_sub(RETENTION_S))? {
            return Ok(TrimPlan::Propose(step));
        }
        let plan = self.thinning.plan(view, now_s)?;
        if plan == TrimPlan::Done {
            self.aged_s = Some(now_s);
        }
        Ok(plan)
    }

    fn plan_cap(&mut self, view: &View, count: &mut Count, cap_bytes: u64) -> Result<TrimPlan, StorageFault> {
        let total_bytes = count.shares.total_bytes();
        let excess_bytes = total_bytes.saturating_sub(cap_bytes - cap_bytes / SLACK_DIVISOR);
        self.is_evicting = total_bytes > cap_bytes || (self.is_evicting && excess_bytes > 0);
        match self.is_evicting {
            true => count.plan_eviction(view, excess_bytes),
            false => Ok(TrimPlan::Done),
        }
    }
}

/// Finds the oldest entries after the log index `start`, and the gaps, from up to the observed time
/// `through_s`.
fn plan_expiry(view: &View, start: u64, through_s: i64) -> Result<Option<TrimStep>, StorageFault> {
    let (read, is_end) = entries_after(view, start)?;
    // A gap expires only after all entries before its end.
    let mut kept_from = read
        .last()
        .filter(|_| !is_end)
        .map_or(u64::MAX, |last| last.index);
    let mut work = Work::default();
    let mut entries = Vec::new();
    let mut last = None;
    for entry in &read {
        if entry.observed_s() > through_s || work.is_enough() {
            kept_from = entry.index;
            break;
        }
        work.add(entry.index, entry);
        entries.push(entry.index);
        last = Some(entry.moment());
    }
    let gaps = view.collect::<JournalGaps>(KeyRange::ALL, usize::MAX)?;
    let gaps = gaps.iter().map(|(_, gap)| gap);
    let expired = gaps.filter(|gap| gap.observed_s <= through_s && gap.last.index < kept_from);
    let through = expired
        .map(|gap| gap.last)
        .chain(last)
        .max_by_key(|moment| moment.index);
    Ok(through.map(|through| TrimStep::Expire { entries, through }))
}
