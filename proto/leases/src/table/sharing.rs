//! Tracks the directories that several sessions have used recently.
//!
//! Such a directory gets no write lease. A lease there would bounce between the mounts, and a holder that
//! vanishes would block a path that the others need.
//!
//! By default a use counts for half a second. A repeated one adds twice the pause before it, up to 10 s, so
//! that a consumer which polls keeps the directory, and a single pass over a tree does not.
//! A new file in such a directory does get a write lease.

use quorumfs_proto::{InodeNumber, SessionId};

use super::LeaseTable;
use crate::{Map, Time};

/// Maximum number of directories whose use is remembered, about 24 MiB. Further uses are ignored, which costs
/// only speed.
const DIRECTORIES_MAX: usize = 256 << 10;

/// The recent uses of a directory by one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Use {
    session: SessionId,
    /// The time until which the uses count.
    counts_until: Time,
    /// The time until which a further use is a repetition.
    known_until: Time,
}

#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
pub(super) struct Sharing {
    /// The last use of each directory, and the last one by a different session.
    uses: Map<InodeNumber, [Option<Use>; 2]>,
}

impl Sharing {
    pub(super) fn is_used_by_others(&self, directory: InodeNumber, session: SessionId, now: Time) -> bool {
        let mut uses = self.uses.get(&directory).into_iter().flatten().flatten();
        uses.any(|used| used.session != session && used.counts_until > now)
    }

    /// Forgets the uses by a session that was closed, so that a new mount on the same machine is not slowed
    /// down by them.
    pub(super) fn forget(&mut self, session: SessionId) {
        for used in self.uses.values_mut().flatten() {
            used.take_if(|used| used.session == session);
        }
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.uses
            .retain(|_, uses| uses.iter().flatten().any(|used| used.known_until > now));
    }
}

impl LeaseTable {
    /// Whether a use of `directory` by a session other than `session` still counts.
    pub fn is_used_by_others(&self, directory: InodeNumber, session: SessionId, now: Time) -> bool {
        self.sharing.is_used_by_others(directory, session, now)
    }

    /// Records that `session` has looked into `directory`, changed a name in it, or waited for its write
    /// lease.
    pub fn note_use(&mut self, session: SessionId, directory: InodeNumber, now: Time) {
        let uses = &mut self.sharing.uses;
        if self.options.shared_for.is_zero()
            || (uses.len() >= DIRECTORIES_MAX && !uses.contains_key(&directory))
        {
            return;
        }
        let [last, before] = uses.entry(directory).or_default();
        let known_until = now + self.options.shared_for;
        let earlier = [*last, *before]
            .into_iter()
            .flatten()
            .filter(|used| used.known_until > now);
        let counts_until = match earlier.clone().find(|used| used.session == session) {
            Some(own) => {
                let pause = known_until.saturating_sub(own.known_until);
                (now + self.options.idle_check + 2 * pause)
                    .clamp(own.counts_until.min(known_until), known_until)
            }
            // With two other users, this session's earlier use may have been forgotten.
            None if earlier.count() < 2 => now + self.options.idle_check,
            None => known_until,
        };
        if last.is_some_and(|used| used.session != session) {
            *before = *last;
        }
        *last = Some(Use {
            session,
            counts_until,
            known_until,
        });
    }
}
