//! Finds the snapshot that has all of a deleted directory.
//!
//! A file manager removes a tree entry by entry, so the last snapshots that have it may have only a part. The
//! search steps back over them for as long as the tree did nothing but lose entries.
//!
//! Invariant: the chosen snapshot has every entry of those that were stepped over, in the same version.

use std::time::{Duration, Instant};

use quorumfs_proto::snapshot::{Snapshot, Version};
use quorumfs_proto::{Attributes, FileKind, Name, Timestamp};

use crate::files::access::{Access, if_visible};
use crate::files::error::{ApiError, CallError};
use crate::files::pairs::{Pair, Pairs};
use crate::files::path::{decode_names, encode_path, joined};
use crate::files::walk::WalkEntry;

/// What a tree lost earlier than this before its end was deleted on another occasion.
const DELETION_TIME_MAX: Duration = Duration::from_hours(1);
/// A deletion may pause for this many snapshots in a row. Each costs a walk of the tree.
const UNCHANGED_MAX: usize = 5;

/// How a tree has changed from one snapshot to the next.
enum Change {
    None,
    Shrank,
    Other,
}

/// A search for one or many directories. Its user reserves the memory for two pages.
pub(super) struct Rewind<'a> {
    access: &'a Access,
    deadline: Option<Instant>,
    /// Whether the time has run out, so that a chosen snapshot may lack entries.
    pub(super) is_partial: bool,
}

impl<'a> Rewind<'a> {
    /// Without `time_max`, the search takes as long as it needs.
    pub(super) fn new(access: &'a Access, time_max: Option<Duration>) -> Rewind<'a> {
        Rewind {
            access,
            deadline: time_max.map(|time| Instant::now() + time),
            is_partial: false,
        }
    }

    /// Returns the version to restore in place of `last`, the newest of `versions` that has the deleted
    /// entry. That is `last` itself for anything but a directory.
    pub(super) async fn whole<'v>(
        &mut self,
        versions: &'v [Version],
        last: &'v Version,
    ) -> Result<&'v Version, CallError> {
        let Some(directory) = last
            .found
            .as_ref()
            .filter(|found| found.kind == FileKind::Directory)
        else {
            return Ok(last);
        };
        let (later, earlier) =
            versions.split_at(versions.partition_point(|version| version.snapshot.id > last.snapshot.id));
        let end = self.gone_by(directory, later.last()).await?;
        let (mut whole, mut unchanged) = (last, 0);
        for [newer, older] in earlier.array_windows() {
            let (Some(after), Some(before)) = (&newer.found, &older.found) else {
                break;
            };
            // A snapshot follows each change, so the age of the older one says nothing about the deletion.
            if newer.snapshot.time.plus(DELETION_TIME_MAX) < end {
                break;
            }
            match if_visible(self.compare(before, after).await)? {
                Some(Change::Shrank) => (whole, unchanged) = (older, 0),
                Some(Change::None) if unchanged < UNCHANGED_MAX => unchanged += 1,
                _ => break,
            }
        }
        Ok(whole)
    }

    /// Like [`Rewind::whole`], for an `entry` whose path leads through its last `snapshot`. Replaces both.
    pub(super) async fn offer_whole(
        &mut self,
        snapshot: &mut Snapshot,
        entry: &mut WalkEntry,
    ) -> Result<(), ApiError> {
        if entry.attributes.kind != FileKind::Directory || self.is_late() {
            return Ok(());
        }
        let Some(path) = live_path(&entry.path, &snapshot.name) else {
            return Ok(());
        };
        let versions = self.access.versions(&path, 0).await?;
        let inode = Some(entry.attributes.inode);
        let last = (versions.iter()).find(|version| version.found.as_ref().map(|found| found.inode) == inode);
        let Some(last) = last else {
            return Ok(());
        };
        let whole = self.whole(&versions, last).await?;
        if let Some(found) = &whole.found
            && whole.snapshot.id != snapshot.id
        {
            snapshot.clone_from(&whole.snapshot);
            entry.path = joined(&whole.path(&path));
            entry.attributes = found.clone();
        }
        Ok(())
    }

    fn is_late(&mut self) -> bool {
        self.is_partial |= self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        self.is_partial
    }

    /// Returns a time at which `directory` was gone. The `next` snapshot may be much later, because those
    /// between have expired, so the last change of the parent counts too.
    async fn gone_by(&self, directory: &Attributes, next: Option<&Version>) -> Result<Timestamp, CallError> {
        let parent = directory.parent.in_present();
        let (parent, seen) = match next {
            Some(next) => (parent.in_snapshot(next.snapshot.id), next.snapshot.time),
            None => (parent, std::time::SystemTime::now().into()),
        };
        let parent = if_visible(self.access.attributes(parent).await)?;
        Ok(parent.map_or(seen, |parent| parent.ctime.min(seen)))
    }

    async fn compare(&mut self, before: &Attributes, after: &Attributes) -> Result<Change, CallError> {
        if !is_same_directory(before, after) {
            return Ok(Change::Other);
        }
        let mut change = Change::None;
        let mut left = vec![(before.inode, after.inode)];
        while let Some((older, newer)) = left.pop() {
            let mut pairs = Pairs::of(older, Some(newer));
            // What the request may not list, it could not restore either.
            while let Some(pair) = if_visible(pairs.next(self.access).await)?.flatten() {
                if self.is_late() || !is_kept_or_lost(&pair) {
                    return Ok(Change::Other);
                }
                if pair.wanted.is_some() && pair.other.is_none() {
                    change = Change::Shrank;
                }
                left.extend(
                    pair.directories()
                        .map(|(older, newer)| (older.inode, newer.inode)),
                );
            }
        }
        Ok(change)
    }
}

/// Whether the newer snapshot, which is [`Pair::other`], has the entry as the older one does, or not at all.
fn is_kept_or_lost(pair: &Pair) -> bool {
    match pair.directories() {
        Some((before, after)) => is_same_directory(before, after),
        None => pair.other.is_none() || pair.is_unchanged() || pair.kept_hard_link().is_some(),
    }
}

/// Whether both are one directory, whose permissions a restore of the older version would not change.
fn is_same_directory(before: &Attributes, after: &Attributes) -> bool {
    let state = |of: &Attributes| (of.inode.in_present(), of.mode, of.uid, of.gid, of.xattr_count);
    state(before) == state(after)
}

/// Removes `.snapshots/SNAPSHOT` from `path`. Returns `None` if it is too long for a request.
fn live_path(path: &[u8], snapshot: &Name) -> Option<Vec<Name>> {
    let mut names = decode_names(&encode_path(path)).ok()?;
    let entrance = [Name::of_snapshots(), snapshot.clone()];
    let at = names.windows(2).rposition(|pair| pair == entrance)?;
    names.drain(at..at + 2);
    Some(names)
}
