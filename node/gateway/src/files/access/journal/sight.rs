//! Decides which of the journal's names a request may see, and under which paths.
//!
//! A *top* is a directory at which the request's reach begins: its token's directory, one of its own
//! top-level directories, or one of its user's folders. Tops are recognized by inode.
//!
//! Invariants:
//! - A name is visible only if its directory was in a top at that time, and each directory on the way is in
//!   one today, or was when it was deleted. The permissions of both times must permit the listing.
//! - So must those of the directories on the way, except where the request has itself named the next one.
//! - A visible path begins with today's path of its top, because the names above that were out of reach.

use std::collections::HashMap;

use quorumfs_proto::fate::{Fate, Guard, Whereabouts};
use quorumfs_proto::journal::{Event, EventKind, JournalPage, Location, PastDirectory};
use quorumfs_proto::permissions::{LIST, SEARCH};
use quorumfs_proto::{FileKind, InodeNumber, Name, Query, Timestamp};

use super::last_changes::LastChanges;
use crate::files::access::{Access, if_visible};
use crate::files::error::CallError;
use crate::files::rights::Actor;

/// The maximum number of results of each kind that a request remembers.
const REMEMBERED_MAX: usize = 4096;

/// What a request has learned while it judged the pages of one state of the log.
#[derive(Default)]
pub(in crate::files::access) struct SeenJournal {
    /// The [`JournalPage::applied`] of those pages.
    applied: u64,
    /// The directories at the paths of tops, if the request gets there.
    tops: HashMap<Vec<Name>, Option<InodeNumber>>,
    /// The results of [`Access::is_open_today`] that needed a query.
    fates: HashMap<(InodeNumber, InodeNumber, u16), Option<bool>>,
    /// The results of [`Access::namesake`].
    namesakes: HashMap<(InodeNumber, Name, u16), Option<(InodeNumber, bool)>>,
    /// By the paths of tops.
    pub(super) last_changes: HashMap<Vec<Name>, LastChanges>,
}

/// The top in a list of directories that begins with the root.
#[derive(Default)]
struct Top {
    /// Its position in the list.
    depth: usize,
    /// Its path today.
    path: Vec<Name>,
    /// The position of the outermost directory whose permissions apply.
    checked_from: usize,
}

impl Access {
    /// Whether the request may see an event of `time` at `location`, whose path it knows already.
    pub(crate) async fn sight(
        &self,
        page: &JournalPage,
        location: &Location,
        time: Timestamp,
    ) -> Result<bool, CallError> {
        let known = page.path_of(location);
        Ok(self.visible_path(page, location, time, &known).await?.is_some())
    }

    /// Returns the path to show for `location` in an event of `time`, if a request for the path `asked` may
    /// see it.
    pub(crate) async fn visible_path(
        &self,
        page: &JournalPage,
        location: &Location,
        time: Timestamp,
        asked: &[Name],
    ) -> Result<Option<Vec<Name>>, CallError> {
        let directory = self.visible_directory(page, location.directory, time, LIST, asked);
        Ok(directory.await?.map(|mut path| {
            path.extend(location.name.clone());
            path
        }))
    }

    /// Returns the path of a top that `event` has created or changed. Its directory is out of reach.
    pub(crate) async fn changed_top(
        &self,
        page: &JournalPage,
        event: &Event,
    ) -> Result<Option<Vec<Name>>, CallError> {
        let change = &event.change;
        let is_in_place = !matches!(change.kind, EventKind::Renamed | EventKind::Removed);
        if !is_in_place || change.subject.kind != FileKind::Directory || !self.may_look_back_to(event.time) {
            return Ok(None);
        }
        let mut inodes = Vec::from_iter(
            from_root(page, change.location.directory)
                .into_iter()
                .map(inode_of),
        );
        inodes.push(change.subject.inode);
        let path = page.path_of(&change.location);
        let top = self.top_among(&inodes, path.first(), Some(event.time)).await?;
        Ok(top
            .filter(|top| top.depth + 1 == inodes.len())
            .map(|top| top.path))
    }

    /// Returns the path to show for the directory at position `directory` of `page`, if a request for the
    /// path `asked` has the `wanted` permissions on it both as of `time` and today.
    pub(crate) async fn visible_directory(
        &self,
        page: &JournalPage,
        directory: u32,
        time: Timestamp,
        wanted: u16,
        asked: &[Name],
    ) -> Result<Option<Vec<Name>>, CallError> {
        if !self.may_look_back_to(time) {
            return Ok(None);
        }
        let recorded = page.path_of_directory(directory);
        if self.reaches_everything() {
            return Ok(Some(recorded));
        }
        self.forget_before(page);
        let chain = from_root(page, directory);
        // Nobody knows who could enter the directories that were left out.
        if self.caller.rights.is_restricted() && chain.iter().any(|past| past.follows_omission) {
            return Ok(None);
        }
        let inodes = Vec::from_iter(chain.iter().copied().map(inode_of));
        let top = self.top_among(&inodes, recorded.first(), Some(time)).await?;
        let Some(top) = top.filter(|top| top.depth < chain.len()) else {
            return Ok(None);
        };
        let shown = [&top.path[..], recorded.get(top.depth..).unwrap_or_default()].concat();
        let named = shown.iter().zip(asked).take_while(|(one, other)| one == other);
        // The position of the first directory whose listing the path would give away.
        let listed_from = top.depth + named.count().saturating_sub(top.path.len());
        let wanted_at = |depth: usize| {
            if depth + 1 == chain.len() {
                wanted
            } else if depth < listed_from {
                SEARCH
            } else {
                LIST
            }
        };
        let was_open =
            (top.checked_from..chain.len()).all(|depth| self.passes(&chain[depth].then, wanted_at(depth)));
        let is_top_open =
            (chain[top.depth].now.as_ref()).is_some_and(|now| self.passes(now, wanted_at(top.depth)));
        if !was_open || !is_top_open {
            return Ok(None);
        }
        for depth in top.depth + 1..chain.len() {
            let is_open = match self
                .is_open_today(chain[depth], inodes[depth - 1], wanted_at(depth))
                .await?
            {
                Some(is_open) => is_open,
                None => {
                    let way = &inodes[top.depth + 1..=depth];
                    Box::pin(self.was_left_alone(page, &top.path, way, time)).await?
                }
            };
            if !is_open {
                return Ok(None);
            }
        }
        let mut successor = Some(inodes[top.depth]);
        for (depth, past) in chain.iter().enumerate().skip(top.depth + 1) {
            successor = match (&past.now, successor, &past.entry) {
                (Some(_), ..) => Some(inodes[depth]),
                (None, Some(parent), Some((_, name))) => {
                    match Box::pin(self.namesake(parent, name, wanted_at(depth))).await? {
                        Some((_, false)) => return Ok(None),
                        namesake => namesake.map(|(inode, _)| inode),
                    }
                }
                _ => None,
            };
        }
        Ok(Some(shown))
    }

    /// Returns the directory that has taken the name of a deleted one, and whether it grants `wanted`. As in
    /// snapshots, closing it also closes its predecessor.
    async fn namesake(
        &self,
        parent: InodeNumber,
        name: &Name,
        wanted: u16,
    ) -> Result<Option<(InodeNumber, bool)>, CallError> {
        let key = (parent, name.clone(), wanted);
        let known = self.seen.lock().journal.namesakes.get(&key).copied();
        if let Some(known) = known {
            return Ok(known);
        }
        let namesake = match if_visible(self.ask(Query::lookup(parent, name.clone())).await)? {
            Some(found) if found.kind == FileKind::Directory => {
                Some((found.inode, self.may(&found, wanted).await?))
            }
            _ => None,
        };
        let mut seen = self.seen.lock();
        if seen.journal.namesakes.len() >= REMEMBERED_MAX {
            seen.journal.namesakes.clear();
        }
        seen.journal.namesakes.insert(key, namesake);
        Ok(namesake)
    }

    /// Whether the directory at position `directory` of `page` may have had one of the request's tops below
    /// it at `time`.
    pub(crate) fn is_above_a_top(&self, page: &JournalPage, directory: u32, time: Timestamp) -> bool {
        let rights = &self.caller.rights;
        let path = page.path_of_directory(directory);
        let is_above = |top: &[Name]| top.len() > path.len() && top.starts_with(&path);
        let mut folders = rights.reach.iter().flat_map(|reach| reach.0.iter());
        self.may_look_back_to(time)
            && (is_above(&rights.home)
                || (rights.limited_to.is_some() && path.is_empty())
                || folders.any(|folder| folder.since <= time && is_above(&folder.path)))
    }

    /// Returns the time before which the request sees nothing at `path`.
    pub(crate) fn horizon_at(&self, path: &[Name]) -> Option<Timestamp> {
        let rights = &self.caller.rights;
        let folders = rights.reach.iter().flat_map(|reach| reach.0.iter());
        let around = folders.filter(|folder| path.starts_with(&folder.path));
        rights.horizon.max(around.map(|folder| folder.since).min())
    }

    fn may_look_back_to(&self, time: Timestamp) -> bool {
        let rights = &self.caller.rights;
        !matches!(rights.actor, Actor::Guests { .. }) && Some(time) >= rights.horizon
    }

    fn passes(&self, guard: &Guard, wanted: u16) -> bool {
        let acl = guard.decoded_acl();
        self.caller
            .rights
            .actor
            .may(&guard.attributes, acl.as_ref(), wanted)
    }

    /// Drops what was learned before the node made `page`, unless the log is still the same.
    fn forget_before(&self, page: &JournalPage) {
        let mut seen = self.seen.lock();
        if seen.journal.applied != page.applied {
            seen.journal = SeenJournal {
                applied: page.applied,
                ..SeenJournal::default()
            };
        }
    }

    /// Returns the top among `inodes`, which lead from the root to a directory, and of which the second is
    /// called `first_name`. With `time`, the user must have had a folder among them by then.
    async fn top_among(
        &self,
        inodes: &[InodeNumber],
        first_name: Option<&Name>,
        time: Option<Timestamp>,
    ) -> Result<Option<Top>, CallError> {
        let rights = &self.caller.rights;
        let depth_of = |inode: InodeNumber| inodes.iter().position(|one| *one == inode);
        let mut top = Top::default();
        if !rights.home.is_empty() {
            let Some(depth) = self.top_at(&rights.home).await?.and_then(depth_of) else {
                return Ok(None);
            };
            top = Top {
                depth,
                path: rights.home.to_vec(),
                checked_from: depth,
            };
        }
        if rights.limited_to.is_some() {
            let path = Vec::from_iter(first_name.cloned());
            if self.top_at(&path).await?.and_then(depth_of) != Some(1) {
                return Ok(None);
            }
            if top.depth == 0 {
                (top.depth, top.path) = (1, path);
            }
        }
        if let Some(reach) = &rights.reach {
            let around = (reach.0.iter()).filter_map(|folder| Some((depth_of(folder.inode)?, folder)));
            let had_one = (around.clone()).any(|(_, folder)| time.is_none_or(|time| folder.since <= time));
            let Some((depth, folder)) = around.min_by_key(|(depth, _)| *depth).filter(|_| had_one) else {
                return Ok(None);
            };
            top.checked_from = depth;
            if depth > top.depth {
                (top.depth, top.path) = (depth, folder.path.clone());
            }
        }
        Ok(Some(top))
    }

    /// Returns the inode that the request finds at `path` today.
    async fn top_at(&self, path: &[Name]) -> Result<Option<InodeNumber>, CallError> {
        let known = self.seen.lock().journal.tops.get(path).copied();
        if let Some(known) = known {
            return Ok(known);
        }
        let found = if_visible(Box::pin(self.resolve(path)).await)?.map(|found| found.inode);
        let mut seen = self.seen.lock();
        if seen.journal.tops.len() >= REMEMBERED_MAX {
            seen.journal.tops.clear();
        }
        seen.journal.tops.insert(path.to_vec(), found);
        Ok(found)
    }

    /// Whether `past`, which was in `parent`, grants `wanted` and is within reach today, or did and was when
    /// it was deleted. Returns `None` if nothing is left of it.
    async fn is_open_today(
        &self,
        past: &PastDirectory,
        parent: InodeNumber,
        wanted: u16,
    ) -> Result<Option<bool>, CallError> {
        if let Some(now) = &past.now
            && now.attributes.parent == parent
        {
            return Ok(Some(self.passes(now, wanted)));
        }
        let key = (inode_of(past), parent, wanted);
        let known = self.seen.lock().journal.fates.get(&key).copied();
        if let Some(known) = known {
            return Ok(known);
        }
        let is_open = match self.ask(Query::fate(inode_of(past), Some(parent))).await? {
            Some(fate) => Some(self.is_left_open(&fate, wanted).await?),
            None => None,
        };
        let mut seen = self.seen.lock();
        if seen.journal.fates.len() >= REMEMBERED_MAX {
            seen.journal.fates.clear();
        }
        seen.journal.fates.insert(key, is_open);
        Ok(is_open)
    }

    /// Whether a directory with this `fate` is within reach, and grants `wanted`.
    async fn is_left_open(&self, fate: &Fate, wanted: u16) -> Result<bool, CallError> {
        let is_within_reach = match &fate.whereabouts {
            Whereabouts::Unmoved => true,
            Whereabouts::Lost => false,
            // The list ends with a deleted directory that is also on the recorded way.
            Whereabouts::Moved {
                directories,
                path: None,
            } => directories.iter().all(|above| self.passes(above, SEARCH)),
            Whereabouts::Moved {
                directories,
                path: Some(path),
            } => {
                let mut inodes = Vec::from_iter(directories.iter().rev().map(|above| above.attributes.inode));
                inodes.push(fate.guard.attributes.inode);
                let top = self.top_among(&inodes, path.first(), None).await?;
                top.is_some_and(|top| {
                    let mut checked = directories.iter().rev().skip(top.checked_from);
                    checked.all(|above| self.passes(above, SEARCH))
                })
            }
        };
        Ok(is_within_reach && self.passes(&fate.guard, wanted))
    }
}

/// Returns the directory at position `directory` of `page`, after its ancestors.
fn from_root(page: &JournalPage, directory: u32) -> Vec<&PastDirectory> {
    let mut chain = Vec::from_iter(page.ancestry(directory));
    chain.reverse();
    chain
}

fn inode_of(past: &PastDirectory) -> InodeNumber {
    past.then.attributes.inode
}
