//! Keeps an old log away from a newer database, to which SQLite would apply it.
//!
//! Invariant: no entry named `X-*` or `X.*` is written while a file `X` may differ from the backup.

use quorumfs_local::tree::split;

use super::Action::Replace;
use super::Outcome::{Failed, Kept};
use super::State::{Done, Planned};
use super::{Item, Plan, State};
use crate::restore::views::{Live, Saved, Tree as _};

impl<S: Saved, T: Live> Plan<'_, S, T> {
    /// Notes those of the `items` that exist in `live`, unless they are known to be as in the backup.
    pub(in crate::restore) fn note_unrestored<'i>(
        &mut self,
        items: impl Iterator<Item = &'i Item>,
        live: &T::Tree,
    ) {
        for item in items.filter(|item| matches!(item.state, Planned(Replace) | Done(Kept | Failed))) {
            if let Ok(record) = self.source.record(item.offset)
                && let path = self.target.path_of(&record.path)
                && !matches!(live.look_up(split(&path).1), Ok(None))
            {
                self.unrestored_files.insert(path);
            }
        }
    }

    /// If `path` is named after an unrestored file, says why it must not be written.
    pub(in crate::restore) fn outdated_log(&self, path: &[u8]) -> Option<String> {
        let name_start = path.len() - split(path).1.len();
        let database = (name_start..path.len())
            .filter(|end| b"-.".contains(&path[*end]))
            .map(|end| &path[..end])
            .find(|stem| self.unrestored_files.contains(*stem))?;
        Some(format!(
            "not restored, because it may be an outdated log of {}, which stays; if it is not, restore it alone with --only",
            self.target.shown(database)
        ))
    }

    /// Returns `state`, unless that would write an outdated log at `path`.
    pub(super) fn unless_outdated(&self, path: &[u8], state: State) -> State {
        let Some(reason) = self.outdated_log(path).filter(|_| state.is_pending()) else {
            return state;
        };
        self.warn(path, &reason);
        Done(Kept)
    }
}
