//! The pending data of a file as a saved queue has it. [`SavedData`] is written once, and the small
//! [`Remainder`] before each command.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::{InodeNumber, Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::{HeldAppend, PendingWrites, Queued, Route, Through};
use crate::state::buffer::Pack;

/// The pending data of a file in a saved queue: the held append and the packs.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedData {
    pub held: Option<Bytes>,
    pub packs: Vec<Arc<Pack>>,
}

/// How much of a [`SavedData`] is still pending, and how it is to be committed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Remainder {
    has_held: bool,
    /// The sequence of the first pack.
    first: u64,
    queued: Option<Queued>,
    mtime: Option<Timestamp>,
    privileges: Privileges,
    pub is_conflicting: bool,
    rewritten_names: BTreeMap<u64, (InodeNumber, Name)>,
}

impl SavedData {
    /// Returns what identifies this data in a [`PendingWrites`].
    pub fn extent(&self) -> SavedExtent {
        SavedExtent {
            held: self.held.clone(),
            last: self.packs.last().map_or(0, |pack| pack.sequence),
        }
    }
}

/// The part of a file's pending data that is saved: this held append, and the packs up to `last`.
#[derive(Debug)]
pub struct SavedExtent {
    held: Option<Bytes>,
    last: u64,
}

impl<Put> PendingWrites<Put> {
    /// Returns the held append and the sealed data.
    pub fn to_saved(&self) -> SavedData {
        SavedData {
            held: self.held_append.clone().map(HeldAppend::joined),
            packs: self.buffer.packs_through(u64::MAX),
        }
    }

    fn holds(&self, saved: &SavedExtent) -> bool {
        let both = self.held_append.as_ref().zip(saved.held.as_ref());
        both.is_some_and(|(held, saved)| saved.starts_with(&held.first))
    }

    /// Whether all pending data is within `saved`.
    pub fn is_within(&self, saved: &SavedExtent) -> bool {
        let saved_bytes = saved.held.as_ref().map_or(0, Bytes::len);
        let is_saved = |held: &HeldAppend| self.holds(saved) && held.bytes() == saved_bytes;
        (self.buffer.is_clean() || self.everything() <= Through::Pack(saved.last))
            && self.held_append.as_ref().is_none_or(is_saved)
    }

    /// Returns what is left of `saved`, if anything.
    pub fn remainder_of(&self, saved: &SavedExtent) -> Option<Remainder> {
        // An append that is on its way to the recovery directory has become a newer pack.
        let has_held = self.holds(saved) || (saved.held.is_some() && self.is_conflicting);
        let first = self.buffer.first_sequence().unwrap_or(u64::MAX);
        let held = self.held_append().map(|held| held.privileges);
        let drops =
            [Some(self.privileges), Some(self.privileges_sent), held].contains(&Some(Privileges::Drop));
        (has_held || first <= saved.last).then(|| Remainder {
            has_held,
            first,
            // `sync` has acknowledged all of it.
            queued: self.queued().map(|queued| {
                let through = queued.through.min(Through::Pack(saved.last));
                Queued {
                    through,
                    acknowledged: through,
                    ..queued
                }
            }),
            mtime: self.mtime,
            privileges: if drops { Privileges::Drop } else { Privileges::Keep },
            is_conflicting: self.is_conflicting,
            rewritten_names: self.rewritten_names.clone(),
        })
    }

    /// Makes the `remainder` of `saved` the pending data of a clean file. It is not committed by age.
    pub fn restore(&mut self, saved: &SavedData, remainder: &Remainder) {
        if let Some(held) = saved.held.clone().filter(|_| remainder.has_held) {
            self.hold_append(held, remainder.privileges, false);
            self.close_append();
        }
        let packs = saved.packs.iter().filter(|pack| pack.sequence >= remainder.first);
        packs.for_each(|pack| self.buffer.restore(pack));
        if let Some(queued) = remainder.queued.filter(|_| !self.buffer.is_clean()) {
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
