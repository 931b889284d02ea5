//! The pending data of a file in a saved queue.
//!
//! The bytes are written once, as [`SavedData`], while the mount goes on accepting and committing data. It
//! remembers the [`SavedBounds`] of those bytes, and before each command it writes the small [`Remainder`]:
//! the part of them that is still pending. A later mount restores that part.
//!
//! Invariant: saved queues store the fields of [`SavedData`] and [`Remainder`] in their order.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorumfs_client::Author;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::{InodeNumber, Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::{HeldAppend, PendingWrites, Queued, Route, Through};
use crate::state::buffer::Pack;

/// The bytes that were pending when the queue was saved.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedData {
    /// The bytes of the [`HeldAppend`], which precede the packs.
    pub append: Option<Bytes>,
    pub packs: Vec<Arc<Pack>>,
}

/// Tells the pending data that a [`SavedData`] has from what was written later, without keeping the packs.
#[derive(Debug)]
pub struct SavedBounds {
    append: Option<Bytes>,
    /// The sequence of the last saved pack, or 0.
    last_pack: u64,
}

/// How much of a [`SavedData`] is still pending, and how it is to be committed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Remainder {
    has_append: bool,
    /// The sequence of the first pack that is not committed.
    first_pack: u64,
    queued: Option<Queued>,
    mtime: Option<Timestamp>,
    privileges: Privileges,
    pub is_conflicting: bool,
    rewritten_names: BTreeMap<u64, (InodeNumber, Name)>,
}

impl SavedData {
    /// Returns what identifies this data in a [`PendingWrites`].
    pub fn bounds(&self) -> SavedBounds {
        SavedBounds {
            append: self.append.clone(),
            last_pack: self.packs.last().map_or(0, |pack| pack.sequence),
        }
    }
}

impl SavedBounds {
    /// Whether `append` is the saved one, judging by its first part.
    fn has_start_of(&self, append: &HeldAppend) -> bool {
        self.append
            .as_ref()
            .is_some_and(|saved| saved.starts_with(&append.first))
    }

    fn has_all_of(&self, append: &HeldAppend) -> bool {
        self.has_start_of(append) && self.append.as_ref().map(Bytes::len) == Some(append.bytes())
    }

    /// Returns the saved part of `queued`, all of which `sync` has acknowledged.
    fn part_of(&self, queued: Queued) -> Queued {
        let through = queued.through.min(Through::Pack(self.last_pack));
        Queued {
            through,
            acknowledged: through,
            ..queued
        }
    }
}

impl<Put> PendingWrites<Put> {
    /// Returns the held append and the sealed data.
    pub fn to_saved(&self) -> SavedData {
        SavedData {
            append: self.held_append.clone().map(HeldAppend::joined),
            packs: self.buffer.packs_through(u64::MAX),
        }
    }

    /// Whether all pending data is within `saved`.
    pub fn is_within(&self, saved: &SavedBounds) -> bool {
        let has_buffer = self.buffer.is_clean() || self.everything() <= Through::Pack(saved.last_pack);
        has_buffer
            && self
                .held_append
                .as_ref()
                .is_none_or(|append| saved.has_all_of(append))
    }

    /// Returns what is left of `saved`, if anything.
    pub fn remainder_of(&self, saved: &SavedBounds) -> Option<Remainder> {
        let is_still_held = self
            .held_append
            .as_ref()
            .is_some_and(|append| saved.has_start_of(append));
        // An append that is on its way to the recovery directory has become a newer pack.
        let has_append = is_still_held || (saved.append.is_some() && self.is_conflicting);
        let first_pack = self.buffer.first_sequence().unwrap_or(u64::MAX);
        if !has_append && first_pack > saved.last_pack {
            return None;
        }
        Some(Remainder {
            has_append,
            first_pack,
            queued: self.queued().map(|queued| saved.part_of(queued)),
            mtime: self.mtime,
            privileges: self.privileges_of_all(),
            is_conflicting: self.is_conflicting,
            rewritten_names: self.rewritten_names.clone(),
        })
    }

    /// A restored file drops its privileges if any of its pending data would have.
    fn privileges_of_all(&self) -> Privileges {
        let drops = self.privileges == Privileges::Drop
            || self.privileges_sent == Privileges::Drop
            || self
                .held_append()
                .is_some_and(|append| append.privileges == Privileges::Drop);
        if drops { Privileges::Drop } else { Privileges::Keep }
    }

    /// Makes the `remainder` of `saved` the pending data of a clean file. It is not committed by age.
    pub fn restore(&mut self, saved: &SavedData, remainder: &Remainder) {
        if remainder.has_append
            && let Some(append) = &saved.append
        {
            self.hold_append(append.clone(), remainder.privileges, Author::Unknown, false);
            self.close_append();
        }
        for pack in saved
            .packs
            .iter()
            .filter(|pack| pack.sequence >= remainder.first_pack)
        {
            self.buffer.restore(pack);
        }
        if let Some(queued) = remainder.queued
            && !self.buffer.is_clean()
        {
            self.route = Route::Queued(queued);
            self.entered_through = self.last_of(queued.through);
        }
        self.mtime = remainder.mtime;
        self.privileges = remainder.privileges;
        self.is_conflicting = remainder.is_conflicting;
        self.dirty_since = None;
        self.rewritten_names.clone_from(&remainder.rewritten_names);
    }
}
