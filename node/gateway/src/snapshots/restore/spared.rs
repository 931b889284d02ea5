//! Decides which live entries a restore leaves alone: those that are excluded or purged from the source
//! snapshot, and those that are excluded now, because the before-restore snapshot could not bring them back.

use std::collections::BTreeSet;

use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{InodeNumber, Name};

use crate::files::access::Access;
use crate::files::error::{ApiError, CallError, ErrorCode};
use crate::files::locate::display_names;
use crate::files::omitted::{Omitted, would_lose_excluded};
use crate::files::pairs::{Pair, Pairs};
use crate::files::path::display;

/// The omissions on both sides of a restore.
pub(super) struct Spared {
    pub(super) source: Omitted,
    pub(super) live: Omitted,
}

impl Spared {
    pub(super) async fn of(access: &Access, source: SnapshotId) -> Result<Spared, CallError> {
        Ok(Spared {
            source: Omitted::of(access, Some(source)).await?,
            live: Omitted::of(access, None).await?,
        })
    }

    /// Checks that `top` can be restored to `path`. Returns the excluded directories below it, whose contents
    /// are not restored.
    pub(super) fn check(&self, path: &[Name], top: &Pair) -> Result<Vec<String>, ApiError> {
        if let Some(wanted) = &top.wanted
            && self.source.is_excluded(wanted.inode)
        {
            return Err(ErrorCode::Excluded
                .because("the directory is excluded from that snapshot, which has none of its contents")
                .hint(
                    "choose a snapshot from before the exclusion; `quorumfs history PATH` lists the versions",
                ));
        }
        if top.other.is_some() && (self.live.covers(path) || self.is_spared(None, top)) {
            return Err(would_lose_excluded(path));
        }
        let then = top
            .wanted
            .iter()
            .flat_map(|wanted| self.source.excluded_below(wanted.inode));
        let now = top
            .other
            .iter()
            .flat_map(|other| self.live.excluded_below(other.inode));
        let whole = |below: Vec<u8>| {
            format!("{}/{}", display_names(path), display(&below))
                .trim_start_matches('/')
                .to_string()
        };
        Ok(BTreeSet::from_iter(then.chain(now))
            .into_iter()
            .map(whole)
            .collect())
    }

    /// Returns the next pair that the restore may change.
    pub(super) async fn next(&self, pairs: &mut Pairs, access: &Access) -> Result<Option<Pair>, CallError> {
        while let Some(pair) = pairs.next(access).await? {
            if !self.is_spared(Some(pairs.wanted), &pair) {
                return Ok(Some(pair));
            }
        }
        Ok(None)
    }

    /// `directory` is the pair's parent in the snapshot.
    fn is_spared(&self, directory: Option<InodeNumber>, pair: &Pair) -> bool {
        let Some(present) = &pair.other else {
            return false;
        };
        let is_unknown = match &pair.wanted {
            Some(wanted) => self.source.is_excluded(wanted.inode),
            None => directory
                .is_some_and(|directory| self.source.purged_in(directory).any(|name| *name == pair.name)),
        };
        is_unknown
            || self.live.is_excluded(present.inode)
            || (pair.directories().is_none() && self.live.has_excluded(present.inode))
    }
}
