//! Keeps the files that were private in the backup out of the buckets that are public now.

use quorumfs_api::transfer::Details;
use quorumfs_local::output::operands;
use quorumfs_local::tree::split;

use super::Outcome::Kept;
use super::State::{Done, Planned};
use super::{Group, Plan};
use crate::omissions::{decoded, rest_of};
use crate::restore::access::{is_blocked, keeping_block};
use crate::restore::views::{Live, Saved, Tree as _, ancestors_of};

impl<S: Saved, T: Live> Plan<'_, S, T> {
    /// Leaves `group`, which is `path` in the backup, as it is if the restore would publish its files.
    pub(super) fn withhold_private(&mut self, path: &[u8], group: &mut Group) -> anyhow::Result<()> {
        let buckets = self.target.public_buckets();
        let Some(bucket) = buckets
            .iter()
            .rfind(|bucket| rest_of(&group.path, bucket).is_some())
        else {
            return Ok(());
        };
        let own = group.own.as_ref().filter(|own| matches!(own.state, Planned(_)));
        let restored = own.map(|own| self.source.record(own.offset)).transpose()?;
        let restored = restored.map_or_else(
            || self.restored_ancestor(&group.path),
            |record| Some(record.details),
        );
        group.is_public = self.will_be_public(bucket, &group.path, restored);
        if !group.is_public || self.was_public(path) {
            return Ok(());
        }
        for item in group.own.iter_mut().chain(&mut group.entries) {
            if !matches!(item.state, Planned(_)) {
                continue;
            }
            item.state = Done(Kept);
            if self.named_buckets.insert(bucket.clone()) {
                let text = format!(
                    "this bucket is public, so it gets no files that were private at the time of the backup; restore them to \
                     another path with --to, or first run `quorumfs public remove {}`",
                    operands([self.target.shown(bucket)])
                );
                self.warn(bucket, &text);
            }
        }
        Ok(())
    }

    /// Whether the visitors of `bucket` can reach the files in the directory `path` after the restore, which
    /// may give it the `restored` metadata.
    fn will_be_public(&self, bucket: &[u8], path: &[u8], restored: Option<Details>) -> bool {
        let live = self
            .target
            .root()
            .subdirectory(path)
            .and_then(|found| found.details());
        let details = match (restored, live) {
            (Some(restored), Ok(live)) => keeping_block(&restored, &live),
            (Some(details), Err(_)) | (None, Ok(details)) => details,
            // An ancestor that the backup lacks is created closed. Of any other, nothing is known.
            (None, Err(_)) => return self.ancestors.iter().all(|(ancestor, _)| ancestor != path),
        };
        if path == bucket {
            return !is_blocked(&details);
        }
        let parent = split(path).0;
        admits_visitors(&details)
            && self.group(parent).map_or_else(
                || self.will_be_public(bucket, parent, self.restored_ancestor(parent)),
                |group| group.is_public,
            )
    }

    fn restored_ancestor(&self, path: &[u8]) -> Option<Details> {
        self.ancestors
            .iter()
            .find(|(ancestor, _)| ancestor == path)?
            .1
            .clone()
    }

    /// Whether anybody could read the files in the backup's directory `path`, as far as the backup tells.
    fn was_public(&self, path: &[u8]) -> bool {
        let Some(settings) = self.source.settings() else {
            return false;
        };
        for step in ancestors_of(path).into_iter().chain([path]).rev() {
            if settings
                .public_buckets
                .iter()
                .any(|bucket| decoded(bucket) == step)
            {
                return true;
            }
            if !self
                .source
                .directory(step)
                .is_some_and(|saved| admits_visitors(&saved))
            {
                return false;
            }
        }
        settings.is_in_public_bucket
    }
}

/// Visitors have the permissions of other users, except in the bucket's own directory.
fn admits_visitors(directory: &Details) -> bool {
    directory.mode & 0o001 != 0 && !is_blocked(directory)
}
