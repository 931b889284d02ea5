//! Detects inodes that are recalled so often that a lease on them costs more than it saves.
//!
//! Such an inode is not leased for a while: its calls then cost one round trip each, and wait for no other
//! session.
//!
//! By default, eight recalls in a second suspend leases for the next second.
//!
//! In three cases the lease still pays. A session that alone causes the recalls keeps it. So does a session
//! that uses the other names in a directory ([`LeaseTable::grant_names`]). So do two sessions that take turns
//! at a directory, because each gets the new attributes with the recall ([`LeaseTable::take_turn`]).

use quorumfs_proto::{InodeNumber, SessionId};
use smallvec::SmallVec;

use super::{LeaseOptions, LeaseTable};
use crate::{Map, Time};

/// After this many changes in a row by one session, its partner is assumed to have left the directory.
const STREAK_MAX: u32 = 3;

/// A session counts as a writer of the inode for up to this many conflicts after its last one.
const WRITER_CONFLICTS_MAX: u32 = 64;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Conflicts {
    /// When the counting began, or when the count last reached a multiple of
    /// [`LeaseOptions::contended_recalls`].
    since: Time,
    count: u32,
    /// The session that caused the last conflict.
    by: SessionId,
    /// The number of consecutive conflicts that were changes by that session.
    streak: u32,
    /// The session that changed the directory before `by`, and the time until which a third one's change
    /// counts.
    partner: Option<SessionId>,
    crowded_until: Time,
    /// The sessions that have caused the recent conflicts.
    writers: SmallVec<SessionId, 2>,
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
pub(super) struct Contention(Map<InodeNumber, Conflicts>);

impl Contention {
    /// Whether `inode` is currently too contended to be leased.
    pub(super) fn is_contended(&self, options: &LeaseOptions, inode: InodeNumber, now: Time) -> bool {
        self.0.get(&inode).is_some_and(|conflicts| {
            conflicts.count >= options.contended_recalls && now < conflicts.since + options.contended_for
        })
    }

    /// Whether `session` gets no read lease on `inode` because it is contended. A session that `uses_names`
    /// in it gets one, unless it is among the writers, which would all wait for each other.
    pub(super) fn denies_lease(
        &self,
        options: &LeaseOptions,
        inode: InodeNumber,
        session: SessionId,
        uses_names: bool,
        now: Time,
    ) -> bool {
        self.is_contended(options, inode, now) && {
            let conflicts = &self.0[&inode];
            let is_alone = conflicts.streak > options.contended_recalls / 2 && conflicts.by == session;
            !is_alone && (!uses_names || conflicts.writers.contains(&session))
        }
    }

    /// Counts a recall of the write lease on `inode`, which a call of the session `by` has caused.
    pub(super) fn count_recall(
        &mut self,
        options: &LeaseOptions,
        inode: InodeNumber,
        by: SessionId,
        now: Time,
    ) {
        let conflicts = self.count_change(options, inode, by, now);
        conflicts.streak = 0;
        // The call may have been a query.
        conflicts.writers.retain(|writer| *writer != by);
    }

    /// Counts a recall of the read leases on `inode`, which a change by the session `by` has caused.
    pub(super) fn count_change(
        &mut self,
        options: &LeaseOptions,
        inode: InodeNumber,
        by: SessionId,
        now: Time,
    ) -> &mut Conflicts {
        let is_over = |counted: &Conflicts| now >= counted.since + options.contended_for;
        if self.0.len() > options.changes_max {
            self.0.retain(|_, counted| !is_over(counted));
        }
        let new = Conflicts {
            since: now,
            count: 0,
            by,
            streak: 0,
            partner: None,
            crowded_until: Time::ZERO,
            writers: SmallVec::new(),
        };
        let counted = self.0.entry(inode).or_insert_with(|| new.clone());
        if is_over(counted) {
            *counted = new;
        }
        counted.streak = if counted.by == by {
            counted.streak.saturating_add(1)
        } else {
            1
        };
        counted.count = counted.count.saturating_add(1);
        counted.by = by;
        if counted.count.is_multiple_of(options.contended_recalls) {
            counted.since = now;
        }
        if counted.count.is_multiple_of(WRITER_CONFLICTS_MAX) {
            counted.writers.clear();
        }
        if !counted.writers.contains(&by) {
            counted.writers.push(by);
        }
        counted
    }

    /// Records a change of `inode` by the session `by`. While sessions take turns at a contended inode, it
    /// stays contended, because each of their changes would recall the lease of the other.
    pub(super) fn note_change(
        &mut self,
        options: &LeaseOptions,
        inode: InodeNumber,
        by: SessionId,
        now: Time,
    ) {
        if self.is_contended(options, inode, now) && self.0[&inode].by != by {
            self.count_change(options, inode, by, now);
        }
    }
}

impl LeaseTable {
    /// Call this before [`LeaseTable::changed`], if the session `by` changes names in `directory` at `index`.
    /// If it takes turns with one other session that `is_near`, the directory is not contended. Returns that
    /// session if its recall may carry the new attributes.
    ///
    /// The recall then reveals the change, so nobody else may serve an older state (P5). No third session has
    /// a lease or an open recall. Neither of the two serves the attributes, or a name that it changes, until
    /// the response to its own change has arrived.
    pub fn take_turn(
        &mut self,
        directory: InodeNumber,
        index: u64,
        by: SessionId,
        is_near: impl FnOnce(SessionId) -> bool,
        now: Time,
    ) -> Option<SessionId> {
        let conflicts = self.contention.0.get_mut(&directory)?;
        let is_turn = conflicts.by != by;
        if is_turn
            && conflicts
                .partner
                .replace(conflicts.by)
                .is_some_and(|earlier| earlier != by)
        {
            conflicts.crowded_until = now + self.options.contended_for;
        }
        let is_active = is_turn || conflicts.streak < STREAK_MAX;
        if !is_active || conflicts.crowded_until > now {
            return None;
        }
        let partner = conflicts.partner?;
        if !is_near(partner)
            || self
                .readers(directory, now)
                .any(|reader| reader != by && reader != partner)
        {
            return None;
        }
        if is_turn {
            let conflicts = self.contention.0.get_mut(&directory)?;
            conflicts.since = now;
            conflicts.count = 0;
            conflicts.by = by;
            conflicts.streak = 0;
        }
        let mut pending = self.pending.get(&directory).into_iter().flatten();
        let is_safe = pending.all(|pending| {
            pending.session == partner || (pending.session == by && pending.names_changed_by == Some(partner))
        });
        if !is_safe || self.wait_for_inherited(partner, now).is_some() {
            return None;
        }
        self.revealed_through = index;
        Some(partner)
    }

    /// Returns the index of the last change that a recall has revealed. Recalls leave before queries can see
    /// a change, and a query that arrives afterwards must not read an earlier state.
    pub fn revealed_through(&self) -> u64 {
        self.revealed_through
    }
}
