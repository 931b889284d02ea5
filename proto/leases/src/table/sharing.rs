//! Tracks the directories that several sessions have used recently.
//!
//! Such a directory gets no write lease. A lease there would bounce between the mounts, and a holder that vanishes would block a
//! path that the others need.
//!
//! A use counts for 10 s by default. A new file in such a directory does get a write lease.

use quorumfs_proto::{InodeNumber, SessionId};

use super::LeaseTable;
use crate::{Map, Time};

/// Maximum number of directories whose use is remembered, about 16 MiB. Further uses are ignored, which costs only speed.
const DIRECTORIES_MAX: usize = 256 << 10;

/// A session, and the time until which its use of a directory counts.
type Use = (SessionId, Time);

#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "comparable", derive(PartialEq, Eq, Hash))]
pub(super) struct Sharing {
    /// The last use of each directory, and the last one by a different session.
    uses: Map<InodeNumber, [Option<Use>; 2]>,
}

impl Sharing {
    pub(super) fn is_used_by_others(&self, directory: InodeNumber, session: SessionId, now: Time) -> bool {
        let mut uses = self.uses.get(&directory).into_iter().flatten().flatten();
        uses.any(|(user, until)| *user != session && *until > now)
    }

    /// Forgets the uses by a session that was closed, so that a new mount on the same machine is not slowed down by them.
    pub(super) fn forget(&mut self, session: SessionId) {
        for used in self.uses.values_mut().flatten() {
            used.take_if(|(user, _)| *user == session);
        }
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.uses
            .retain(|_, uses| uses.iter().flatten().any(|(_, until)| *until > now));
    }
}

impl LeaseTable {
    /// Records that `session` has looked into `directory`, changed a name in it, or waited for its write lease.
    pub fn note_use(&mut self, session: SessionId, directory: InodeNumber, now: Time) {
        let uses = &mut self.sharing.uses;
        if self.options.shared_for.is_zero()
            || (uses.len() >= DIRECTORIES_MAX && !uses.contains_key(&directory))
        {
            return;
        }
        let [last, before] = uses.entry(directory).or_default();
        if last.is_some_and(|(user, _)| user != session) {
            *before = *last;
        }
        *last = Some((session, now + self.options.shared_for));
    }
}
