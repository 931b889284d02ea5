//! Tallies who has how many bytes of the journal, and finds who must give way.
//!
//! Bytes belong to an owner, within it to a machine, and within that to a user ID. An owner is a person with
//! all their tokens and links, or else a credential. Only the owner is verified, so whatever a client claims
//! only divides its owner's share.
//!
//! Invariant: no share is ever removed, and the limits only tighten. An actor thus keeps its share, even if
//! that is the common one for those that found no room.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use quorumfs_proto::FileKind;
use quorumfs_proto::journal::{NamedActor, Principal};

use super::entries::{Content, Entry};
use crate::fault::StorageFault;
use crate::journal::tables::{ActorKey, JournalActors};
use crate::view::View;

/// Maximum number of owners, and of the machines and user IDs of each, that have shares of their own.
const OWNERS_MAX: usize = 1024;
const PARTS_MAX: usize = if cfg!(test) { 32 } else { 512 };
const CACHED_ACTORS_MAX: usize = 4096;
/// The key of a row, its rows in `journal_segments`, and the database's own bytes, approximately.
const ENTRY_OVERHEAD_BYTES: u64 = 48;
/// The further rows of `journal_segments` for an event about a directory, approximately.
const DIRECTORY_EVENT_BYTES: u64 = 64;
/// The row of an actor, approximately. In a common share, each entry may have brought its own.
const ACTOR_BYTES: u64 = 128;
/// Stands for all that found no room.
const OTHERS: u64 = 0;

/// The digests of an owner, a machine and a user ID.
pub(super) type Share = [u64; 3];

/// An owner, a machine or a user ID, or the whole journal.
#[derive(Default)]
struct Tally {
    bytes: u64,
    /// For a user ID, a log index up to which it has no entry.
    after: u64,
    parts: BTreeMap<u64, Tally>,
}

/// The bytes of all shares.
#[derive(Default)]
pub(super) struct Shares {
    all: Tally,
    /// The number of machines and user IDs of each owner.
    part_counts: BTreeMap<u64, usize>,
    /// The shares of recent actors: for their events, or with `true` for their acts.
    cache: BTreeMap<(ActorKey, bool), Share>,
}

fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    // It must differ from `OTHERS`.
    hasher.finish() | 1
}

/// Acts count as a machine of their own, so that changes of files cannot push out the same owner's acts.
fn wanted_share(named: &NamedActor, is_act: bool) -> Share {
    let principal = &named.actor.principal;
    let person = named.person.as_ref().filter(|person| person.is_verified);
    let name = person
        .map(|person| &person.name)
        .or(named.credential_name.as_ref());
    let owner = match (name, principal) {
        (Some(name), _) => digest(name),
        (None, Principal::Link { issuer, .. }) => digest(Principal::Token(*issuer)),
        (None, _) => digest(principal),
    };
    let origin = &named.actor.origin;
    let machine = (origin.machine.map(|id| id.0), &origin.host, origin.address);
    [owner, digest((is_act, principal, machine)), digest(named.uid)]
}

impl Shares {
    pub(super) fn total_bytes(&self) -> u64 {
        self.all.bytes
    }

    /// Returns the actors of `entry`, each with its share and its bytes.
    pub(super) fn divide(
        &mut self,
        view: &View,
        entry: &Entry,
    ) -> Result<Vec<(ActorKey, Share, u64)>, StorageFault> {
        let mut parts = Vec::new();
        let all_bytes = entry.bytes + ENTRY_OVERHEAD_BYTES;
        for (position, actor) in (0_u32..).zip(entry.actors()) {
            let share = self.share_of(view, *actor, matches!(entry.content, Content::Act(_)))?;
            let bytes = match &entry.content {
                Content::Events(row) => {
                    let changes = row.events.iter().map(|(_, change)| change);
                    let own = changes.filter(|change| change.actor == position);
                    let part_bytes =
                        (all_bytes * own.clone().count() as u64).div_ceil(row.events.len().max(1) as u64);
                    let directories = own.filter(|change| change.subject.kind == FileKind::Directory);
                    part_bytes + directories.count() as u64 * DIRECTORY_EVENT_BYTES
                }
                Content::Act(_) => all_bytes,
            };
            let actor_bytes = if share.contains(&OTHERS) { ACTOR_BYTES } else { 0 };
            parts.push((*actor, share, bytes + actor_bytes));
        }
        Ok(parts)
    }

    fn share_of(&mut self, view: &View, actor: ActorKey, is_act: bool) -> Result<Share, StorageFault> {
        if let Some(share) = self.cache.get(&(actor, is_act)) {
            return Ok(*share);
        }
        let named = view.get::<JournalActors>(&actor)?;
        let share = self.admit(named.map_or([OTHERS; 3], |named| wanted_share(&named, is_act)));
        if self.cache.len() == CACHED_ACTORS_MAX {
            self.cache.clear();
        }
        self.cache.insert((actor, is_act), share);
        Ok(share)
    }

    /// Makes room for `wanted`, or returns the nearest common share.
    fn admit(&mut self, wanted: Share) -> Share {
        let mut share = [OTHERS; 3];
        if self.all.parts.len() >= OWNERS_MAX && !self.all.parts.contains_key(&wanted[0]) {
            return share;
        }
        share[0] = wanted[0];
        let count = self.part_counts.entry(wanted[0]).or_default();
        let mut tally = self.all.parts.entry(wanted[0]).or_default();
        for (granted, key) in share.iter_mut().zip(wanted).skip(1) {
            let is_new = !tally.parts.contains_key(&key);
            if is_new && *count >= PARTS_MAX {
                break;
            }
            *count += usize::from(is_new);
            *granted = key;
            tally = tally.parts.entry(key).or_default();
        }
        share
    }

    /// Changes the bytes of `share` and of all that contain it, and returns its tally.
    fn change(&mut self, share: Share, change: impl Fn(u64) -> u64) -> &mut Tally {
        let mut tally = &mut self.all;
        tally.bytes = change(tally.bytes);
        for key in share {
            tally = tally.parts.entry(key).or_default();
            tally.bytes = change(tally.bytes);
        }
        tally
    }

    pub(super) fn add(&mut self, view: &View, entry: &Entry) -> Result<(), StorageFault> {
        let before = entry.index.saturating_sub(1);
        for (_, share, bytes) in self.divide(view, entry)? {
            let tally = self.change(share, |had| had + bytes);
            if tally.bytes == bytes || tally.after > before {
                tally.after = before;
            }
        }
        Ok(())
    }

    pub(super) fn subtract(&mut self, view: &View, entry: &Entry) -> Result<(), StorageFault> {
        for (_, share, bytes) in self.divide(view, entry)? {
            self.forgive(share, bytes);
        }
        Ok(())
    }

    /// Takes up to `bytes` off the tally of `share`.
    pub(super) fn forgive(&mut self, share: Share, bytes: u64) {
        let bytes = bytes.min(self.change(share, |had| had).bytes);
        self.change(share, |had| had - bytes);
    }

    /// Records that `share` has no entry up to the log index `after`.
    pub(super) fn advance(&mut self, share: Share, after: u64) {
        self.change(share, |had| had).after = after;
    }

    /// Returns the largest user ID of the largest machine of the largest owner.
    pub(super) fn largest(&self) -> Option<Largest> {
        let mut share = [OTHERS; 3];
        let mut tally = &self.all;
        for key in &mut share {
            let (largest, part) = tally.parts.iter().max_by_key(|(_, part)| part.bytes)?;
            *key = *largest;
            tally = part;
        }
        Some(Largest {
            share,
            bytes: tally.bytes,
            after: tally.after,
        })
    }
}

/// The share that must give way.
pub(super) struct Largest {
    pub(super) share: Share,
    pub(super) bytes: u64,
    /// A log index up to which it has no entry.
    pub(super) after: u64,
}
