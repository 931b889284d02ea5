//! Reports what a plan would do, or has done.

use std::collections::HashSet;

use quorumfs_local::output::say;
use quorumfs_local::tree::split;

use super::plan::Action::{Add, Replace, Update};
use super::plan::Outcome::{Added, Equal, Failed, Kept, Own, Replaced, Skipped};
use super::plan::State::{Done, Planned};
use super::plan::{Extra, Group, Plan};
use super::views::{Live as _, Saved as _};
use super::{Mode, Restored};

/// The maximum number of extra entries that are named.
const NAMED_MAX: usize = 100;

impl Plan<'_> {
    /// Prints what a restore would do.
    pub(super) fn show(&self) -> anyhow::Result<()> {
        let Plan { source, target, .. } = self;
        for item in self.items() {
            let action = match item.state {
                Planned(Add) => "add",
                Planned(Replace | Update) => "replace",
                _ => continue,
            };
            say!(
                "{action:<7}  {}",
                target.shown(&target.path_of(&source.record(item.offset)?.path))
            );
        }
        let action = if self.may_delete() { "delete" } else { "extra" };
        for path in self.unwanted() {
            say!("{action:<7}  {}", target.shown(path));
        }
        Ok(())
    }

    /// Counts the fates, and names the extra entries that matter.
    pub(super) fn summary(&mut self) -> Restored {
        if self.options.mode != Mode::Write && self.may_delete() {
            self.deleted = self.unwanted().count() as u64;
            self.extras.retain(|_, extra| *extra == Extra::Spared);
        }
        let mut result = Restored {
            failed: self.faults + self.source.half_restored().count() as u64,
            deleted: self.deleted,
            extra: self.unwanted().count() as u64,
            ..Restored::default()
        };
        if self.options.delete && result.extra > 0 && !self.may_delete() {
            self.progress
                .warn("extra entries stay despite --delete, because some files were kept or have failed");
        }
        for item in self.items() {
            let counts = &mut result.entries;
            *match item.state {
                Planned(_) | Done(Added | Replaced) => &mut counts.restored,
                Done(Equal) => &mut counts.equal,
                Done(Own | Kept) => &mut counts.kept,
                Done(Skipped) => &mut counts.skipped,
                Done(Failed) => &mut counts.failed,
            } += 1;
            result.failed += u64::from(matches!(item.state, Done(Kept | Failed)));
        }
        for item in self.groups.iter().flat_map(|group| &group.entries) {
            if !matches!(item.state, Done(Kept | Skipped | Failed)) {
                result.files += 1;
                // The backup's disk may have gone, which must not cost the rest of the summary.
                let size = self
                    .source
                    .record(item.offset)
                    .map_or(0, |record| record.version.size);
                result.bytes = result.bytes.saturating_add(size);
                if item.state != Done(Equal) {
                    result.written_files += 1;
                    result.written_bytes = result.written_bytes.saturating_add(size);
                }
            }
        }
        self.name_extras();
        result
    }

    /// Names the extra entries in and below the directories in which a file was replaced.
    fn name_extras(&self) {
        let has_replaced = |group: &&Group| group.entries.iter().any(|item| item.state == Done(Replaced));
        let touched = HashSet::<&[u8]>::from_iter(
            self.groups
                .iter()
                .filter(has_replaced)
                .map(|group| &group.path[..]),
        );
        let is_near = |path: &&Vec<u8>| {
            let above =
                std::iter::successors(Some(&path[..]), |path| (!path.is_empty()).then(|| split(path).0));
            above.skip(1).any(|directory| touched.contains(directory))
        };
        let mut near = self.extras.keys().filter(is_near).peekable();
        if near.peek().is_some() {
            self.progress.warn(
                "these entries are not in the backup, and lie beside replaced files. A newer log can ruin a restored database, \
                 so check them before you start it; --delete removes those of a restored directory:",
            );
        }
        for path in near.by_ref().take(NAMED_MAX) {
            self.progress.warn(&format!("  {}", self.target.shown(path)));
        }
        let more = near.count();
        if more > 0 {
            self.progress
                .warn(&format!("  and {more} more, which --dry-run lists"));
        }
    }
}
