//! The account of a restore: what is to be done with each selected entry, and then what has become of it.
//! [`directories`] and [`entries`] compare the backup with the target.
//!
//! Invariant: planning touches no disk, network or terminal itself. It asks [`Saved`] and [`Live`], and tells
//! a [`Report`], so the same answers give the same plan.

mod directories;
mod entries;
mod listed;
mod logs;
mod publicity;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};

use quorumfs_api::transfer::Details;

use self::Action::{Add, Replace};
use self::Outcome::{Failed, Kept};
use self::State::{Done, Planned};
pub(super) use self::listed::Listed;
use super::Restore;
use super::sharing::{Origins, Space};
use super::source::Source;
use super::target::Target;
use super::views::{Live, Report, Saved};

pub(super) const HAS_ENTRIES: &str =
    "a directory with entries exists there; move it away first, or use --delete";
pub(super) const COLLIDES: &str =
    "this disk takes its name for that of another entry; restore it alone, to another path";

/// A selected entry has an action until the plan or the writer knows its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Planned(Action),
    Done(Outcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// The target has no such entry.
    Add,
    /// The target has a different entry, of any kind.
    Replace,
    /// The target has the directory, with other metadata.
    Update,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Added,
    Replaced,
    Equal,
    /// The directory keeps its own metadata, which is no failure.
    Own,
    Kept,
    Skipped,
    Failed,
}

impl State {
    /// Whether the entry has yet to be created.
    pub(super) fn is_pending(self) -> bool {
        matches!(self, Planned(Add | Replace))
    }
}

pub(super) struct Item {
    pub(super) offset: u64,
    pub(super) state: State,
    /// Whether a quota has rejected the last attempt.
    pub(super) is_over_quota: bool,
}

/// A directory of the target, with the selected entries in it that are not directories.
pub(super) struct Group {
    /// The path in the target.
    pub(super) path: Vec<u8>,
    pub(super) own: Option<Item>,
    pub(super) entries: Vec<Item>,
    /// The present metadata of a directory that will be updated, unless it is unfinished.
    pub(super) live: Option<Box<Details>>,
    /// Whether a public bucket will serve the files in the directory.
    is_public: bool,
}

impl Group {
    pub(super) fn items(&self) -> impl Iterator<Item = &Item> {
        self.own.iter().chain(&self.entries)
    }
}

/// Why an entry that only the target has is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extra {
    Unwanted,
    /// The backup has omitted it, or it is outside the selection.
    Spared,
}

pub(super) struct Plan<'a, S = Source<'a>, T = Target<'a>> {
    pub(super) source: &'a S,
    pub(super) target: &'a T,
    pub(super) options: &'a Restore,
    /// Parents come before their subdirectories.
    pub(super) groups: Vec<Group>,
    /// The missing and unfinished directories above the copy, with their metadata if the backup has it.
    pub(super) ancestors: Vec<(Vec<u8>, Option<Details>)>,
    /// The root of a new cluster, which is restored like a missing directory.
    pub(super) claims_root: bool,
    pub(super) extras: BTreeMap<Vec<u8>, Extra>,
    /// The drafts that other restores have left.
    pub(super) drafts: Vec<Vec<u8>>,
    pub(super) skipped: Vec<Vec<u8>>,
    pub(super) origins: Origins<'a, S>,
    pub(super) needed_bytes: u64,
    pub(super) written_bytes: u64,
    pub(super) deleted: u64,
    /// The failures that are not those of a selected entry.
    pub(super) faults: u64,
    pub(super) progress: Box<dyn Report>,
    /// The files of the target that may differ from the backup, and stay or have yet to be replaced.
    pub(super) unrestored_files: HashSet<Vec<u8>>,
    /// The target's inodes with several names that stand for an inode of the backup.
    claimed: HashSet<u64>,
    /// The paths of the directories still to be planned whose exact names the target lists.
    listed_directories: HashSet<Vec<u8>>,
    /// The public buckets that were named, because they get no files.
    named_buckets: HashSet<Vec<u8>>,
}

impl<'a, S: Saved, T: Live> Plan<'a, S, T> {
    pub(super) fn new(
        source: &'a S,
        target: &'a T,
        options: &'a Restore,
        progress: Box<dyn Report>,
    ) -> anyhow::Result<Self> {
        let mut plan = Plan {
            source,
            target,
            options,
            groups: Vec::new(),
            ancestors: Vec::new(),
            claims_root: false,
            extras: BTreeMap::new(),
            drafts: Vec::new(),
            skipped: Vec::new(),
            origins: Origins::new(source),
            needed_bytes: 0,
            written_bytes: 0,
            deleted: 0,
            faults: 0,
            progress,
            unrestored_files: HashSet::new(),
            claimed: HashSet::new(),
            listed_directories: HashSet::from([target.to().to_vec()]),
            named_buckets: HashSet::new(),
        };
        plan.plan_ancestors()?;
        let mut space = Space::default();
        for (path, listing) in source.listings() {
            let group = plan.plan_group(path, listing, &mut space)?;
            plan.groups.push(group);
        }
        plan.needed_bytes = space.needed(&plan.origins);
        plan.written_bytes = space.written_bytes;
        Ok(plan)
    }

    /// Names a failure.
    pub(super) fn fail(&self, path: &[u8], error: &anyhow::Error) -> State {
        self.warn(path, &format!("{error:#}"));
        Done(Failed)
    }

    pub(super) fn warn(&self, path: &[u8], text: &str) {
        self.progress
            .warn(&format!("{}: {text}", self.target.shown(path)));
    }

    fn group(&self, path: &[u8]) -> Option<&Group> {
        let index = self.groups.binary_search_by(|group| group.path[..].cmp(path));
        self.groups.get(index.ok()?)
    }

    /// Returns the selected directory whose copy is at `path`.
    pub(super) fn directory(&self, path: &[u8]) -> Option<&Item> {
        self.group(path)?.own.as_ref()
    }

    pub(super) fn items(&self) -> impl Iterator<Item = &Item> {
        self.groups.iter().flat_map(Group::items)
    }

    /// Whether `--delete` applies. It must not remove what may be the only good copy of a missing file, or
    /// the log of a database that stays.
    pub(super) fn may_delete(&self) -> bool {
        self.options.delete && !self.items().any(|item| matches!(item.state, Done(Kept | Failed)))
    }

    pub(super) fn unwanted(&self) -> impl Iterator<Item = &Vec<u8>> {
        let unwanted = self.extras.iter().filter(|(_, extra)| **extra == Extra::Unwanted);
        unwanted.map(|(path, _)| path)
    }

    pub(super) fn replaces_anything(&self) -> bool {
        let is_updated = self.groups.iter().any(|group| group.live.is_some());
        is_updated
            || self.items().any(|item| item.state == Planned(Replace))
            || (self.may_delete() && self.unwanted().next().is_some())
    }

    pub(super) fn changes_anything(&self) -> bool {
        self.replaces_anything() || self.items().any(|item| item.state == Planned(Add))
    }
}

impl Item {
    fn new(offset: u64, state: State) -> Item {
        Item {
            offset,
            state,
            is_over_quota: false,
        }
    }
}
