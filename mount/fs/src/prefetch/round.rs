//! Selects the prefetch requests of one round: whatever is missing from the caches within the windows of the
//! walks. This module does no I/O.
//!
//! A window covers the rest of the application's directory with its subdirectories, and then the rest of the
//! directories above.

use quorumfs_proto::query::{PREFETCH_REQUESTS_MAX, PrefetchRequest};
use quorumfs_proto::{Extent, FileKind, InodeNumber};

use super::walk::{DEPTH_MAX, INODE_COST, Kind, LEASE_COST, Walk};
use crate::caches::chunk_cache::SMALL_FILE_BYTES_MAX;
use crate::caches::known_names::KnownNames;
use crate::mount::Mount;
use crate::mount::leased::Leased;

/// The usual and the largest size of an entry with its attributes.
pub(super) const ENTRY_BYTES: u64 = 144;
const ENTRY_BYTES_MAX: u64 = 384;
/// The size of a page that is fetched for misses in one directory.
pub(super) const PAGE_BYTES: u64 = 32 << 10;
/// The assumed sizes of a directory, in entries, and of a file whose attributes are not cached.
const USUAL_ENTRIES: u64 = 32;
const USUAL_FILE_BYTES: u64 = 16 << 10;

/// One query, and the reads that follow it.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) requests: Vec<PrefetchRequest>,
    /// The files whose data is fetched, each up to this offset.
    pub(super) heads: Vec<(InodeNumber, u64)>,
    /// Everything that the round provides.
    pub(super) provided: Vec<(Kind, InodeNumber)>,
    /// The estimated size of the replies, and its limit.
    pub(super) bytes: u64,
    pub(super) bytes_max: u64,
}

impl Round {
    /// Adds a listing of about `bytes`, unless the round has one of that directory.
    pub(super) fn add_listing(&mut self, inode: InodeNumber, after: u64, bytes: u64, bytes_max: u64) {
        if !self.provided.contains(&(Kind::Listings, inode)) {
            self.provided.push((Kind::Listings, inode));
            self.requests.push(PrefetchRequest::Listing {
                inode,
                after,
                bytes_max: bytes_max as u32,
            });
            self.bytes += bytes;
        }
    }
}

/// Returns the parts of `extents` before the offset `end`.
pub(super) fn head_of(extents: &[Extent], end: u64) -> Vec<Extent> {
    extents
        .iter()
        .filter_map(|extent| extent.within(0..end))
        .collect()
}

/// Adds the prefetch requests of one walk to a round. Its methods return `None` once the window, the credit
/// or the round is used up.
pub(super) struct Selection<'a> {
    pub(super) mount: &'a Mount,
    pub(super) leased: &'a Leased,
    pub(super) kind: Kind,
    pub(super) walk: &'a mut Walk,
    pub(super) round: &'a mut Round,
    /// The unused part of the window.
    pub(super) left: u64,
    /// How much of a large file the application is expected to read.
    pub(super) reach: u64,
}

impl<'a> Selection<'a> {
    pub(super) fn select(mut self) {
        self.walk.is_due = false;
        let path = self.walk.path.clone();
        // The trees below the root tend to have different users, whom a write lease blocks if this mount
        // vanishes.
        let takes_write_leases = matches!(self.kind, Kind::DirectoryLeases | Kind::FileLeases);
        path.into_iter()
            .filter(|directory| !takes_write_leases || *directory != InodeNumber::ROOT)
            .try_for_each(|directory| self.add_entries(directory, 0));
    }

    /// Adds the entries of `directory` that the application may still use, or the listing that will show
    /// them.
    fn add_entries(&mut self, directory: InodeNumber, depth: usize) -> Option<()> {
        let names = self
            .leased
            .view
            .peek_names(directory)
            .filter(|names| names.is_listed());
        // The application may have removed or used up the entries of a directory that it is in.
        if names.is_none_or(|names| depth > 0 && self.lacks_attributes(names))
            && self.add_listing(directory, depth)?
        {
            return Some(());
        }
        let names = match names {
            Some(names) if depth < DEPTH_MAX => names,
            _ => return Some(()),
        };
        self.walk
            .entries(self.kind, directory, names)
            .try_for_each(|(inode, found)| match (found, self.kind) {
                (FileKind::Directory, _) => self.add_directory(inode, depth + 1),
                _ if self.walk.used.contains(&inode) => Some(()),
                (_, Kind::Data) => self.add_data(inode),
                _ => self.add_lease(inode, directory),
            })
    }

    fn add_directory(&mut self, inode: InodeNumber, depth: usize) -> Option<()> {
        let cost = self.entries_of(inode) * ENTRY_BYTES;
        match self.kind {
            Kind::DirectoryLeases => self.add_lease(inode, inode)?,
            _ => self.spend(INODE_COST)?,
        }
        // A huge subdirectory must not hide what follows it.
        if self.spend(cost).is_none() {
            return (cost > self.walk.window).then_some(());
        }
        if !self.kind.concerns_files() {
            self.walk.expected.entry(inode).or_default().cost = LEASE_COST + cost;
        }
        self.add_entries(inode, depth)
    }

    fn provide(&mut self, inode: InodeNumber, bytes: u64) -> Option<()> {
        self.require_room(ENTRY_BYTES + bytes)?;
        self.round.bytes += ENTRY_BYTES + bytes;
        self.round.provided.push((self.kind, inode));
        Some(())
    }

    /// Judges from a sample whether the attributes of listed entries have been evicted or recalled.
    fn lacks_attributes(&self, names: &'a KnownNames) -> bool {
        let mut sample = names.present().take(2).chain(names.present().next_back());
        sample.any(|(_, _, inode, _)| self.leased.view.peek_attributes(inode).is_none())
    }

    fn entries_of(&self, directory: InodeNumber) -> u64 {
        self.leased
            .view
            .peek_attributes(directory)
            .map_or(USUAL_ENTRIES, |directory| directory.size)
    }

    /// Returns whether the listing was added. One that exceeds a round is left to the application, whose own
    /// query then matters little.
    fn add_listing(&mut self, directory: InodeNumber, depth: usize) -> Option<bool> {
        let entries = self.entries_of(directory);
        let bytes = (entries + 1) * ENTRY_BYTES;
        if bytes > self.round.bytes_max || self.walk.listed.contains(&directory) {
            return Some(false);
        }
        if depth == 0 {
            self.spend(bytes)?;
        }
        self.require_room(bytes)?;
        self.round
            .add_listing(directory, 0, bytes, (entries + 1) * ENTRY_BYTES_MAX);
        self.walk.listed.insert(directory);
        self.walk
            .expected
            .entry(directory)
            .and_modify(|expected| expected.is_prefetched = true);
        let is_leaf = self
            .leased
            .view
            .peek_attributes(directory)
            .is_some_and(|directory| directory.links <= 2);
        self.walk.is_due |= self.kind.concerns_files() || !is_leaf;
        if self.kind.concerns_files() {
            self.spend(entries * LEASE_COST)?;
        }
        Some(true)
    }

    fn add_lease(&mut self, inode: InodeNumber, directory: InodeNumber) -> Option<()> {
        self.spend(LEASE_COST)?;
        // This also keeps a lease within the window from becoming idle.
        let is_missing =
            !self.leased.queue.is_private(inode) && self.mount.cluster.write_lease(inode).is_none();
        if self.expect(inode, LEASE_COST, is_missing, 0)? {
            self.round
                .requests
                .push(PrefetchRequest::WriteLease { inode, directory });
        }
        Some(())
    }

    fn add_data(&mut self, inode: InodeNumber) -> Option<()> {
        let file = self.leased.view.peek_attributes(inode);
        let wanted = match file.map_or(USUAL_FILE_BYTES, |file| file.size) {
            size @ ..=SMALL_FILE_BYTES_MAX => size,
            _ => self.reach.min(SMALL_FILE_BYTES_MAX),
        };
        // Without its data, the extents of a file still save a round trip.
        let fits = INODE_COST + wanted <= self.walk.window.min(self.round.bytes_max);
        let end = if fits && wanted <= self.walk.head_bytes_max {
            wanted
        } else {
            0
        };
        let cost = INODE_COST + end;
        self.spend(cost)?;
        if self
            .walk
            .expected
            .get(&inode)
            .is_some_and(|expected| expected.cost >= cost)
        {
            return Some(());
        }
        let extents = file.and_then(|file| self.mount.leases.extents.get(self.mount.cluster.session(), file));
        let is_missing = !self.leased.queue.creates(inode)
            && extents
                .as_ref()
                .is_none_or(|extents| !self.mount.chunks.has_head(inode, &head_of(extents, end)));
        if self.expect(inode, cost, is_missing, end)? {
            self.round
                .requests
                .extend(extents.is_none().then_some(PrefetchRequest::Extents(inode)));
            self.round.heads.extend((end > 0).then_some((inode, end)));
        }
        Some(())
    }

    /// Records that `inode` is within the window. Returns whether this round must request it, with `bytes` of
    /// data.
    fn expect(&mut self, inode: InodeNumber, cost: u64, is_missing: bool, bytes: u64) -> Option<bool> {
        let paid = self.walk.expected.get(&inode).map_or(0, |expected| expected.cost);
        let is_needed = is_missing && paid < cost;
        if is_needed {
            let credit = self.walk.credit.checked_sub(cost - paid)?;
            self.provide(inode, bytes)?;
            self.walk.credit = credit;
        }
        let expected = self.walk.expected.entry(inode).or_default();
        expected.cost = expected.cost.max(cost);
        expected.is_prefetched |= is_needed;
        Some(is_needed)
    }

    fn spend(&mut self, cost: u64) -> Option<()> {
        self.left = self.left.checked_sub(cost)?;
        Some(())
    }

    fn require_room(&mut self, bytes: u64) -> Option<()> {
        let has_room = self.round.bytes + bytes <= self.round.bytes_max
            && self.round.provided.len() < PREFETCH_REQUESTS_MAX;
        self.walk.is_due |= !has_room;
        has_room.then_some(())
    }
}
