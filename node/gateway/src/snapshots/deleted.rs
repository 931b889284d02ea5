//! Finds the entries that snapshots have in a directory, and that are gone from its path.
//!
//! The metadata lists them by inode. If a directory was removed and made again, those of its predecessors are
//! read from the snapshots. In a tree, the journal tells which directories to ask. The tree is walked only if
//! the journal does not cover the period.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorumfs_proto::permissions::LIST;
use quorumfs_proto::query::NAMES_ASKED_MAX;
use quorumfs_proto::snapshot::{Snapshot, Version};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::authors::{Removal, find_removers};
use super::losses::{Losses, PLACES_MAX};
use super::slow_deletion::Rewind;
use crate::files::access::{Access, if_present, if_visible};
use crate::files::budget::{ENTRY_BYTES, Purpose};
use crate::files::entries::{Entries, PAGE_BYTES};
use crate::files::error::ApiError;
use crate::files::path::{decode_names, encode_path, joined};
use crate::files::walk::{Depth, OWN_ITEMS_MIN, Start, Step, Walk, WalkEntry};

const LISTED_MAX: usize = 1000;
/// The time after which the search ends with what it has.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(5);

/// The result of a search.
#[derive(Default)]
pub(super) struct Deleted {
    /// The entries that disappeared last.
    pub(super) latest: Vec<LastSeen>,
    /// The number of all that were found.
    pub(super) total: u64,
    /// Whether the time has run out.
    pub(super) is_partial: bool,
}

/// A deleted entry in the last snapshot that has it.
pub(super) struct LastSeen {
    pub(super) snapshot: Snapshot,
    /// Its path leads through the snapshot.
    pub(super) entry: WalkEntry,
    pub(super) removal: Removal,
}

/// Another directory that had the path of the searched one when `snapshot` was taken.
struct Predecessor<'a> {
    snapshot: &'a Snapshot,
    /// The path that leads through the snapshot.
    path: &'a [Name],
    inode: InodeNumber,
}

struct Search<'a> {
    access: &'a Access,
    deadline: Instant,
    found: Deleted,
}

/// Searches `directory`, which is at `path` and has these `versions`, and at [`Depth::Tree`] all below it.
pub(super) async fn search(
    access: &Access,
    path: &[Name],
    directory: &Attributes,
    versions: &[Version],
    depth: Depth,
) -> Result<Deleted, ApiError> {
    let bytes = 2 * PAGE_BYTES + (OWN_ITEMS_MIN + 4 * LISTED_MAX + PLACES_MAX) * ENTRY_BYTES;
    let _memory = access.reserve(Purpose::Work, bytes).await?;
    let mut search = Search {
        access,
        deadline: Instant::now() + SEARCH_TIME_MAX,
        found: Deleted::default(),
    };
    search.add_directory(path, directory, versions).await?;
    let oldest = versions.iter().map(|version| version.snapshot.index).min();
    if let Some(oldest) = oldest
        && depth == Depth::Tree
        && access.may(directory, LIST).await?
    {
        // The journal has nothing about a predecessor's subdirectories that the present ones replace.
        let is_replaced = versions.iter().any(|version| {
            (version.found.as_ref()).is_some_and(|earlier| earlier.inode.in_present() != directory.inode)
        });
        let losses = match is_replaced {
            true => None,
            false => Losses::find(access, path, directory.inode, oldest).await?,
        };
        match losses {
            Some(losses) => Box::pin(search.add_losses(path, losses)).await?,
            None => Box::pin(search.add_tree(path, directory)).await?,
        }
    }
    search.keep_latest();
    let removals = Vec::from_iter(search.found.latest.iter_mut().map(|seen| &mut seen.removal));
    find_removers(access, path, removals).await?;
    let mut rewind = Rewind::new(access, Some(SEARCH_TIME_MAX));
    for seen in &mut search.found.latest {
        rewind.offer_whole(&mut seen.snapshot, &mut seen.entry).await?;
    }
    search.found.is_partial |= rewind.is_partial;
    Ok(search.found)
}

impl Search<'_> {
    fn has_time(&mut self) -> bool {
        self.found.is_partial |= Instant::now() >= self.deadline;
        !self.found.is_partial
    }

    fn keep_latest(&mut self) {
        self.found.latest.sort_by_key(|seen| Reverse(seen.snapshot.id));
        self.found.latest.truncate(LISTED_MAX);
    }

    /// Adds the entry `name` of the directory `parent`, which is at `parent_path` in `snapshot`.
    fn add(
        &mut self,
        snapshot: &Snapshot,
        parent: InodeNumber,
        parent_path: &[Name],
        name: Name,
        attributes: Attributes,
    ) {
        let removal = Removal {
            directory: parent.in_present(),
            name: name.clone(),
            inode: attributes.inode.in_present(),
            seen_at: snapshot.index,
            by: None,
        };
        let path = joined(&[parent_path, &[name]].concat());
        self.found.latest.push(LastSeen {
            snapshot: snapshot.clone(),
            entry: WalkEntry { path, attributes },
            removal,
        });
        if self.found.latest.len() == 2 * LISTED_MAX {
            self.keep_latest();
        }
    }

    /// Searches the places below `path` that the journal has named, each once.
    async fn add_losses(&mut self, path: &[Name], losses: Losses) -> Result<(), ApiError> {
        let Losses { directories, trees } = losses;
        for place in directories.union(&trees) {
            let is_in_a_tree = (path.len()..place.len()).any(|depth| trees.contains(&place[..depth]));
            if place.len() <= path.len() || is_in_a_tree {
                continue;
            }
            if !self.has_time() {
                break;
            }
            let found = if_visible(self.access.resolve(place).await)?;
            let Some(found) = found.filter(|found| found.kind == FileKind::Directory) else {
                continue;
            };
            if !self.access.would_list(path.len(), place).await? {
                continue;
            }
            let below = WalkEntry {
                path: joined(place),
                attributes: found,
            };
            self.add_subdirectory(&below).await?;
            if trees.contains(place) && self.access.may(&below.attributes, LIST).await? {
                self.add_tree(place, &below.attributes).await?;
            }
        }
        Ok(())
    }

    /// Searches the directories below `top`, which is at `path`.
    async fn add_tree(&mut self, path: &[Name], top: &Attributes) -> Result<(), ApiError> {
        let access = self.access;
        let prefix = path.iter().flat_map(|name| name.as_bytes().iter().chain(b"/"));
        let start = Start::whole(top.clone(), prefix.copied().collect());
        let mut walk = Walk::new(access, &is_directory, start, Depth::Tree, self.deadline)
            .within(OWN_ITEMS_MIN, access.empty_reservation(Purpose::WalkEntries));
        while self.has_time() {
            match walk.next().await? {
                Step::Entry(below) => self.add_subdirectory(&below).await?,
                Step::Paused { .. } => {}
                Step::End => break,
            }
        }
        Ok(())
    }

    async fn add_subdirectory(&mut self, below: &WalkEntry) -> Result<(), ApiError> {
        // A path that is too long for a request could not be restored either.
        let Ok(path) = decode_names(&encode_path(&below.path)) else {
            return Ok(());
        };
        let versions = self.access.versions(&path, 0).await?;
        self.add_directory(&path, &below.attributes, &versions).await
    }

    /// Adds what is gone from the directory `present`, and from its predecessors among the `versions`.
    async fn add_directory(
        &mut self,
        path: &[Name],
        present: &Attributes,
        versions: &[Version],
    ) -> Result<(), ApiError> {
        let own = if_present(self.access.deleted(path, present.inode).await)?.unwrap_or_default();
        self.found.total += own.total;
        let mut known_names = BTreeSet::new();
        for entry in own.entries {
            known_names.insert(entry.name.clone());
            let parent_path = [path, &[Name::of_snapshots(), entry.snapshot.name.clone()]].concat();
            self.add(
                &entry.snapshot,
                present.inode,
                &parent_path,
                entry.name,
                entry.found,
            );
        }
        // Many snapshots may have a predecessor with the same entries.
        let mut searched = BTreeSet::new();
        for version in versions {
            if let Some(earlier) = &version.found
                && earlier.kind == FileKind::Directory
                && earlier.inode.in_present() != present.inode
                && searched.insert((earlier.inode.in_present(), earlier.content_version))
                && self.access.may(earlier, LIST).await?
                && self.access.may(present, LIST).await?
            {
                let predecessor = Predecessor {
                    snapshot: &version.snapshot,
                    path: &version.path(path),
                    inode: earlier.inode,
                };
                self.add_predecessor(predecessor, present.inode, &mut known_names)
                    .await?;
            }
        }
        Ok(())
    }

    /// Adds the entries of `predecessor` whose names are neither in `present` nor among the `known_names`.
    async fn add_predecessor(
        &mut self,
        predecessor: Predecessor<'_>,
        present: InodeNumber,
        known_names: &mut BTreeSet<Name>,
    ) -> Result<(), ApiError> {
        let mut entries = Entries::of(predecessor.inode);
        while let Some(mut page) = if_present(entries.next_page(self.access).await)?.flatten() {
            page.retain(|entry| !known_names.contains(&entry.name));
            for some in page.make_contiguous().chunks(NAMES_ASKED_MAX) {
                let names = some.iter().map(|entry| entry.name.clone()).collect();
                let existing = self.access.lookup_all(present, names).await?.entries;
                known_names.extend(existing.into_iter().map(|entry| entry.name));
            }
            for entry in page {
                if let Some(attributes) = entry.attributes
                    && known_names.insert(entry.name.clone())
                {
                    self.found.total += 1;
                    self.add(
                        predecessor.snapshot,
                        predecessor.inode,
                        predecessor.path,
                        entry.name,
                        attributes,
                    );
                }
            }
            self.found.is_partial |= known_names.len() > OWN_ITEMS_MIN + LISTED_MAX && !entries.is_finished();
            if !self.has_time() {
                break;
            }
        }
        Ok(())
    }
}

fn is_directory(_path: &[u8], kind: FileKind) -> bool {
    kind == FileKind::Directory
}
