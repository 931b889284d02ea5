//! Finds in the journal who wrote a version of a file, and who removed an entry.
//!
//! Invariant: nobody is named on a guess. If events may be missing, if the request may not see the event, or
//! if the time is up, the author stays unknown.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use quorumfs_api::actor::ActorView;
use quorumfs_proto::journal::{
    Event, EventKind, JournalPage, JournalQuery, Location, Order, PAGE_EVENTS_MAX, Position,
};
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Timestamp};

use crate::files::access::Access;
use crate::files::error::CallError;

/// The time that one request may spend on the writers, and again on the removers.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(1);
/// The maximum number of pages that are read for one version.
const VERSION_PAGES_MAX: usize = 8;
/// The size of those pages. The wanted event is usually the first.
const VERSION_EVENTS_MAX: u32 = 16;

/// A name that is gone, and what the journal knows about its end.
pub(super) struct Removal {
    /// The live number of the directory that had it.
    pub(super) directory: InodeNumber,
    pub(super) name: Name,
    /// The live number of its inode in the snapshot.
    pub(super) inode: InodeNumber,
    /// The log index of that snapshot.
    pub(super) seen_at: u64,
    /// Who removed or renamed it, and when.
    pub(super) by: Option<(ActorView, Timestamp)>,
}

/// A search for the writers of one request's versions.
pub(super) struct Writers<'a> {
    access: &'a Access,
    deadline: Instant,
}

impl<'a> Writers<'a> {
    pub(super) fn new(access: &'a Access) -> Writers<'a> {
        Writers {
            access,
            deadline: Instant::now() + SEARCH_TIME_MAX,
        }
    }

    /// Returns who last wrote `file` before `snapshot`, in which it is at `path`.
    pub(super) async fn of(
        &self,
        path: &[Name],
        file: &Attributes,
        snapshot: &Snapshot,
    ) -> Result<Option<ActorView>, CallError> {
        // The writes to a file with several names may be recorded under another one.
        if file.kind == FileKind::Directory || file.links > 1 {
            return Ok(None);
        }
        let inode = file.inode.in_present();
        let mut path = path.to_vec();
        let mut beyond = Position {
            index: snapshot.index,
            number: 0,
        };
        let mut missing_until = 0;
        for _ in 0..VERSION_PAGES_MAX {
            if Instant::now() >= self.deadline {
                break;
            }
            let kinds = vec![
                EventKind::Created,
                EventKind::Linked,
                EventKind::Written,
                EventKind::Renamed,
            ];
            let query = backwards(&path, kinds, Some(beyond), VERSION_EVENTS_MAX);
            let page = self.access.journal_page(query).await?;
            missing_until = missing_until.max(end_of_gaps(&page, snapshot.index));
            let Some(event) = page
                .events
                .iter()
                .find(|event| event.change.subject.inode == inode)
            else {
                if page.is_end {
                    break;
                }
                beyond = page.next;
                continue;
            };
            match (event.change.kind, &event.change.from) {
                // Editors write under another name, and then rename the file.
                (_, Some(from)) => (path, beyond) = (page.path_of(from), event.position),
                (EventKind::Created | EventKind::Written, _) if event.position.index > missing_until => {
                    return actor_of(self.access, &page, event, &event.change.location).await;
                }
                _ => break,
            }
        }
        Ok(None)
    }
}

/// Fills in [`Removal::by`] for names that were at or below `path`.
pub(super) async fn find_removers(
    access: &Access,
    path: &[Name],
    removals: Vec<&mut Removal>,
) -> Result<(), CallError> {
    let deadline = Instant::now() + SEARCH_TIME_MAX;
    let mut open = HashMap::new();
    for removal in removals {
        open.insert((removal.directory, removal.name.clone()), removal);
    }
    let (mut beyond, mut missing_until) = (None, 0);
    while !open.is_empty() && Instant::now() < deadline {
        let page = access.journal_page(removals_before(path, beyond)).await?;
        missing_until = missing_until.max(end_of_gaps(&page, u64::MAX));
        for event in &page.events {
            let (change, index) = (&event.change, event.position.index);
            let location = change.from.as_ref().unwrap_or(&change.location);
            let directory = page.ancestry(location.directory).next();
            let key = (directory.map(|past| past.then.attributes.inode)).zip(location.name.clone());
            let Some(removal) = key.and_then(|key| open.remove(&key)) else {
                continue;
            };
            // A gap could hide that the name came back and went again, but not that this inode was removed.
            let is_certain = index > missing_until
                || (change.kind == EventKind::Removed && change.subject.inode == removal.inode);
            if is_certain && index > removal.seen_at {
                removal.by =
                    (actor_of(access, &page, event, location).await?).map(|actor| (actor, event.time));
            }
        }
        if page.is_end {
            break;
        }
        open.retain(|_, removal| removal.seen_at < page.next.index);
        beyond = Some(page.next);
    }
    Ok(())
}

/// Returns the query for the removals and renames at or below `path`, newest first.
pub(super) fn removals_before(path: &[Name], beyond: Option<Position>) -> JournalQuery {
    backwards(
        path,
        vec![EventKind::Removed, EventKind::Renamed],
        beyond,
        PAGE_EVENTS_MAX,
    )
}

fn backwards(
    path: &[Name],
    kinds: Vec<EventKind>,
    beyond: Option<Position>,
    events_max: u32,
) -> JournalQuery {
    JournalQuery {
        path: path.to_vec(),
        order: Order::NewestFirst,
        beyond,
        since: None,
        kinds,
        actor: None,
        with_acts: false,
        with_hard_links: false,
        events_max,
    }
}

/// Returns the last index of those gaps of `page` that begin before the index `end`, or 0 if there are none.
pub(super) fn end_of_gaps(page: &JournalPage, end: u64) -> u64 {
    let earlier = page.gaps.iter().filter(|gap| gap.first.index < end);
    earlier.map(|gap| gap.last.index).max().unwrap_or(0)
}

/// Returns the actor of `event`, if the request may see its name at `location`.
async fn actor_of(
    access: &Access,
    page: &JournalPage,
    event: &Event,
    location: &Location,
) -> Result<Option<ActorView>, CallError> {
    let is_visible = access.sight(page, location, event.time).await?;
    let named = page.actors.get(event.change.actor as usize);
    Ok(named.filter(|_| is_visible).map(|named| access.actor_view(named)))
}
