//! Asks the journal where a tree has lost entries, so that the search for them need not walk it.
//!
//! Invariant: the result is only a list of places to look. What a request sees there is decided as in a walk.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use quorumfs_proto::journal::{JournalPage, Location, RETENTION_S};
use quorumfs_proto::{FileKind, InodeNumber, Name, Timestamp};

use super::authors::{end_of_gaps, removals_before};
use crate::files::access::Access;
use crate::files::error::CallError;

/// With more places than this, or after this time, a walk is no slower.
pub(super) const PLACES_MAX: usize = 4096;
const SEARCH_TIME_MAX: Duration = Duration::from_secs(1);

/// The places below one directory that may have lost entries, by their paths from the root.
#[derive(Default)]
pub(super) struct Losses {
    /// The directories in which a name was removed or renamed.
    pub(super) directories: BTreeSet<Vec<Name>>,
    /// The names that a directory has lost or got. What is there today may lack entries at any depth: those
    /// of its predecessor, and those that it lost at an earlier place.
    pub(super) trees: BTreeSet<Vec<Name>>,
}

impl Losses {
    /// Returns the losses of the directory `top` at `path` after the log entry `since`, as far as the journal
    /// is meant to keep them. Returns `None` if it began later, has gaps, or cannot tell in time.
    pub(super) async fn find(
        access: &Access,
        path: &[Name],
        top: InodeNumber,
        since: u64,
    ) -> Result<Option<Losses>, CallError> {
        let deadline = Instant::now() + SEARCH_TIME_MAX;
        let mut losses = Losses::default();
        let mut beyond = None;
        while Instant::now() < deadline && losses.directories.len() + losses.trees.len() <= PLACES_MAX {
            let page = access.journal_page(removals_before(path, beyond)).await?;
            if !covers(&page, since, SystemTime::now().into()) {
                break;
            }
            losses.add(&page, path, top, since);
            if page.is_end || page.next.index <= since {
                return Ok(Some(losses));
            }
            beyond = Some(page.next);
        }
        Ok(None)
    }

    fn add(&mut self, page: &JournalPage, path: &[Name], top: InodeNumber, since: u64) {
        for event in page.events.iter().filter(|event| event.position.index > since) {
            let change = &event.change;
            let lost = change.from.as_ref().unwrap_or(&change.location);
            self.directories.extend(directory_of(page, lost, path, top));
            if change.subject.kind == FileKind::Directory {
                for location in [lost, &change.location] {
                    if let Some(mut tree) = directory_of(page, location, path, top) {
                        tree.extend(location.name.clone());
                        self.trees.insert(tree);
                    }
                }
            }
        }
    }
}

/// Whether `page` misses no event after the entry `since`, apart from those that have expired.
fn covers(page: &JournalPage, since: u64, now: Timestamp) -> bool {
    let expired_until = now.seconds.saturating_sub(RETENTION_S);
    let is_old_enough = (page.complete_after)
        .is_some_and(|start| start.index <= since || start.time.seconds <= expired_until);
    is_old_enough && end_of_gaps(page, u64::MAX) <= since
}

/// Returns the path of the directory of `location`, if it still exists and was in `top`, which is at `path`
/// today. If a directory between has moved since, that one is among the [`Losses::trees`].
fn directory_of(
    page: &JournalPage,
    location: &Location,
    path: &[Name],
    top: InodeNumber,
) -> Option<Vec<Name>> {
    page.ancestry(location.directory).next()?.now.as_ref()?;
    let levels = (page.ancestry(location.directory)).position(|past| past.then.attributes.inode == top)?;
    let recorded = page.path_of_directory(location.directory);
    Some([path, recorded.get(recorded.len().checked_sub(levels)?..)?].concat())
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::journal::{Gap, GapCause, Moment};

    use super::*;

    fn at(index: u64) -> Moment {
        let time = Timestamp::from_seconds(index as i64);
        Moment { index, time }
    }

    #[test]
    fn a_late_start_or_a_gap_needs_the_walk() {
        let now = Timestamp::from_seconds(100);
        let mut page = JournalPage::default();
        assert!(!covers(&page, 10, now));
        page.complete_after = Some(at(10));
        assert!(covers(&page, 10, now));
        assert!(!covers(&page, 9, now));
        assert!(covers(&page, 9, Timestamp::from_seconds(10 + RETENTION_S)));
        page.gaps.push(Gap {
            actor: 0,
            first: at(11),
            last: at(20),
            directory: 0,
            cause: GapCause::Cap,
        });
        assert!(!covers(&page, 19, now));
        assert!(covers(&page, 20, now));
    }
}
