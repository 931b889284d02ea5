//! Finds the entries that snapshots have in a directory, and that are gone from its path.
//!
//! The metadata lists them by inode. If a directory was removed and made again, those of its predecessors are
//! read from the snapshots.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorumfs_proto::permissions::LIST;
use quorumfs_proto::query::NAMES_ASKED_MAX;
use quorumfs_proto::snapshot::{Snapshot, Version};
use quorumfs_proto::{Attributes, FileKind, Name};

use crate::files::access::{Access, if_present};
use crate::files::budget::{ENTRY_BYTES, Purpose};
use crate::files::entries::{Entries, PAGE_BYTES};
use crate::files::error::ApiError;
use crate::files::path::{decode_names, encode_path, joined};
use crate::files::walk::{Depth, OWN_ITEMS_MIN, Step, Walk, WalkEntry};

const LISTED_MAX: usize = 1000;
/// The time after which the search ends with what it has.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(5);

/// The result of a search.
#[derive(Default)]
pub(super) struct Deleted {
    /// The entries that were seen last, each with that snapshot and its path there.
    pub(super) latest: Vec<(Snapshot, WalkEntry)>,
    /// The number of all that were found.
    pub(super) total: u64,
    /// Whether the time has run out.
    pub(super) is_partial: bool,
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
    let bytes = 2 * PAGE_BYTES + (OWN_ITEMS_MIN + 3 * LISTED_MAX) * ENTRY_BYTES;
    let _memory = access.reserve(Purpose::Work, bytes).await?;
    let mut search = Search {
        access,
        deadline: Instant::now() + SEARCH_TIME_MAX,
        found: Deleted::default(),
    };
    search.add_directory(path, directory, versions).await?;
    if depth == Depth::Tree && !versions.is_empty() && access.may(directory, LIST).await? {
        let is_directory = |_: &[u8], kind| kind == FileKind::Directory;
        let start = Vec::from_iter(
            path.iter()
                .flat_map(|name| name.as_bytes().iter().chain(b"/"))
                .copied(),
        );
        let start = (directory.clone(), start);
        let mut walk = Walk::new(
            access,
            &is_directory,
            start,
            Vec::new(),
            Vec::new(),
            depth,
            search.deadline,
        )
        .within(OWN_ITEMS_MIN, access.empty_reservation(Purpose::WalkEntries));
        while search.has_time() {
            match walk.next().await? {
                Step::Entry(below) => search.add_subdirectory(&below).await?,
                Step::Paused { .. } => {}
                Step::End => break,
            }
        }
    }
    search.keep_latest();
    Ok(search.found)
}

impl Search<'_> {
    fn has_time(&mut self) -> bool {
        self.found.is_partial |= Instant::now() >= self.deadline;
        !self.found.is_partial
    }

    fn keep_latest(&mut self) {
        self.found
            .latest
            .sort_by_key(|(snapshot, _)| Reverse(snapshot.id));
        self.found.latest.truncate(LISTED_MAX);
    }

    /// Adds the entry `name` of the directory that has the path `then` in `snapshot`.
    fn add(&mut self, snapshot: &Snapshot, then: &[Name], name: Name, attributes: Attributes) {
        let path = joined(&[then, &[name]].concat());
        self.found
            .latest
            .push((snapshot.clone(), WalkEntry { path, attributes }));
        if self.found.latest.len() == 2 * LISTED_MAX {
            self.keep_latest();
        }
    }

    async fn add_subdirectory(&mut self, below: &WalkEntry) -> Result<(), ApiError> {
        // A path that is too long for a request could not be restored either.
        let Ok(path) = decode_names(&encode_path(&below.path)) else {
            return Ok(());
        };
        let versions = self.access.versions(&path, 0).await?;
        self.add_directory(&path, &below.attributes, &versions).await
    }

    async fn add_directory(
        &mut self,
        path: &[Name],
        now: &Attributes,
        versions: &[Version],
    ) -> Result<(), ApiError> {
        let own = if_present(self.access.deleted(path, now.inode).await)?.unwrap_or_default();
        self.found.total += own.total;
        let mut known = BTreeSet::from_iter(own.entries.iter().map(|entry| entry.name.clone()));
        for entry in own.entries {
            let then = [path, &[Name::of_snapshots(), entry.snapshot.name.clone()]].concat();
            self.add(&entry.snapshot, &then, entry.name, entry.found);
        }
        let mut states = BTreeSet::new();
        for version in versions {
            if let Some(then) = &version.found
                && then.kind == FileKind::Directory
                && then.inode.in_present() != now.inode
                && states.insert((then.inode.in_present(), then.content_version))
                && self.access.may(then, LIST).await?
                && self.access.may(now, LIST).await?
            {
                self.add_predecessor(version, &version.path(path), then, now, &mut known)
                    .await?;
            }
        }
        Ok(())
    }

    /// Adds the entries of the directory `then` that neither `now` has, nor are `known`.
    async fn add_predecessor(
        &mut self,
        version: &Version,
        path: &[Name],
        then: &Attributes,
        now: &Attributes,
        known: &mut BTreeSet<Name>,
    ) -> Result<(), ApiError> {
        let mut entries = Entries::of(then.inode);
        while let Some(mut page) = if_present(entries.next_page(self.access).await)?.flatten() {
            page.retain(|entry| !known.contains(&entry.name));
            for some in page.make_contiguous().chunks(NAMES_ASKED_MAX) {
                let names = Vec::from_iter(some.iter().map(|entry| entry.name.clone()));
                let present = self.access.lookup_all(now.inode, names).await?.entries;
                known.extend(present.into_iter().map(|entry| entry.name));
            }
            for entry in page {
                if let Some(attributes) = entry.attributes.filter(|_| known.insert(entry.name.clone())) {
                    self.found.total += 1;
                    self.add(&version.snapshot, path, entry.name, attributes);
                }
            }
            self.found.is_partial |= known.len() > OWN_ITEMS_MIN + LISTED_MAX && !entries.is_finished();
            if !self.has_time() {
                break;
            }
        }
        Ok(())
    }
}
