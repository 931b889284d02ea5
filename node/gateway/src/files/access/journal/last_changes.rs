//! Finds out from the journal whether a deleted directory ended as an event has recorded it. Its last state
//! is kept only while a snapshot has it.
//!
//! Invariant: a directory that was closed or moved, and then deleted, does not open again. If the search
//! cannot tell, the directory counts as changed.

use std::collections::HashMap;

use quorumfs_proto::journal::{EventKind, JournalPage, JournalQuery, Order, PAGE_EVENTS_MAX};
use quorumfs_proto::{FileKind, InodeNumber, Name, Timestamp};

use crate::files::access::Access;
use crate::files::error::CallError;

/// The maximum number of pages of one search.
const PAGES_MAX: usize = 16;

/// When the directories in one top last got other permissions, and another parent.
pub(super) struct LastChanges {
    /// The time back to which the search was to go.
    since: Timestamp,
    /// The time up to which changes may be missing.
    unknown_until: Option<Timestamp>,
    permissions: HashMap<InodeNumber, Timestamp>,
    moves: HashMap<InodeNumber, Timestamp>,
}

impl LastChanges {
    fn add(&mut self, page: &JournalPage) {
        let inode_at = |position| {
            page.ancestry(position)
                .next()
                .map(|past| past.then.attributes.inode)
        };
        for event in &page.events {
            let change = &event.change;
            let times = match &change.from {
                _ if change.subject.kind != FileKind::Directory => continue,
                None => &mut self.permissions,
                Some(from) if inode_at(from.directory) == inode_at(change.location.directory) => continue,
                Some(_) => &mut self.moves,
            };
            let last = times.entry(change.subject.inode).or_insert(event.time);
            *last = event.time.max(*last);
        }
        let gap_end = page.gaps.iter().map(|gap| gap.last.time).max();
        self.unknown_until = self.unknown_until.max(gap_end);
    }

    /// See [`Access::was_left_alone`].
    fn spare(&self, way: &[InodeNumber], time: Timestamp) -> bool {
        let is_earlier = |last: Option<&Timestamp>| last.is_none_or(|last| *last < time);
        is_earlier(self.unknown_until.as_ref())
            && is_earlier(way.last().and_then(|own| self.permissions.get(own)))
            && way.iter().all(|inode| is_earlier(self.moves.get(inode)))
    }
}

impl Access {
    /// Whether the last directory of `way` has kept its permissions since `time`, and all of them their
    /// parents. `way` begins in the top at the path `top`, and `page` is being judged.
    pub(super) async fn was_left_alone(
        &self,
        page: &JournalPage,
        top: &[Name],
        way: &[InodeNumber],
        time: Timestamp,
    ) -> Result<bool, CallError> {
        let known = (self.seen.lock().journal.last_changes.get(top))
            .filter(|known| known.since <= time)
            .map(|known| known.spare(way, time));
        if let Some(known) = known {
            return Ok(known);
        }
        let since = page.events.iter().map(|event| event.time).fold(time, Ord::min);
        let changes = self.last_changes(top, since).await?;
        let is_spared = changes.spare(way, time);
        self.seen
            .lock()
            .journal
            .last_changes
            .insert(top.to_vec(), changes);
        Ok(is_spared)
    }

    async fn last_changes(&self, top: &[Name], since: Timestamp) -> Result<LastChanges, CallError> {
        let mut changes = LastChanges {
            since,
            unknown_until: None,
            permissions: HashMap::new(),
            moves: HashMap::new(),
        };
        let mut beyond = None;
        let mut reached = Timestamp::from_seconds(i64::MAX);
        for _ in 0..PAGES_MAX {
            let query = JournalQuery {
                path: top.to_vec(),
                order: Order::NewestFirst,
                beyond,
                since: Some(since),
                kinds: vec![EventKind::Permissions, EventKind::Renamed],
                actor: None,
                with_acts: false,
                with_hard_links: false,
                events_max: PAGE_EVENTS_MAX,
            };
            let page = self.journal_page(query).await?;
            changes.add(&page);
            if page.is_end {
                return Ok(changes);
            }
            reached = page.events.last().map_or(reached, |oldest| oldest.time);
            beyond = Some(page.next);
        }
        changes.unknown_until = changes.unknown_until.max(Some(reached));
        Ok(changes)
    }
}
