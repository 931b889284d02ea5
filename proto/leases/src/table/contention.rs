//! Detects inodes that are recalled so often that a lease on them costs more than it saves.
//!
//! Such an inode is not leased for a while: its calls then cost one round trip each, and wait for no other session.
//!
//! By default, eight recalls in a second suspend leases for the next second.

use quorumfs_proto::{InodeNumber, SessionId};

use super::LeaseOptions;
use crate::{Map, Time};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Conflicts {
    /// When the counting began, or when the count last reached a multiple of [`LeaseOptions::contended_recalls`].
    since: Time,
    count: u32,
    /// The session that caused the last conflict.
    by: SessionId,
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

    /// Counts a recall of the leases on `inode`, which a call of the session `by` has caused.
    pub(super) fn count_recall(
        &mut self,
        options: &LeaseOptions,
        inode: InodeNumber,
        by: SessionId,
        now: Time,
    ) {
        let is_over = |counted: &Conflicts| now >= counted.since + options.contended_for;
        if self.0.len() > options.changes_max {
            self.0.retain(|_, counted| !is_over(counted));
        }
        let new = Conflicts {
            since: now,
            count: 0,
            by,
        };
        let counted = self.0.entry(inode).or_insert(new);
        if is_over(counted) {
            *counted = new;
        }
        (counted.count, counted.by) = (counted.count.saturating_add(1), by);
        if counted.count.is_multiple_of(options.contended_recalls) {
            counted.since = now;
        }
    }

    /// Records a change of `inode` by the session `by`. While sessions take turns at a contended inode, it stays contended,
    /// because each of their changes would recall the lease of the other.
    pub(super) fn note_change(
        &mut self,
        options: &LeaseOptions,
        inode: InodeNumber,
        by: SessionId,
        now: Time,
    ) {
        if self.is_contended(options, inode, now) && self.0[&inode].by != by {
            self.count_recall(options, inode, by, now);
        }
    }
}
