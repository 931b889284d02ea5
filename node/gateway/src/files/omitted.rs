//! The omissions of a snapshot, for requests that copy from it. An excluded directory looks empty there and a
//! purged path looks deleted, so such a request must neither replace real data with them nor pass them on
//! without saying so.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::{HeaderMap, HeaderName};
use quorumfs_proto::omission::{ExcludedDirectory, OmissionList};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Query};

use super::access::{Access, if_present};
use super::conditional::ascii;
use super::entries::Entries;
use super::error::{ApiError, CallError, ErrorCode};
use super::locate::display_names;
use super::path::encode_path;

/// The response header that lists the excluded directories in a copy.
const EXCLUDED_HEADER: HeaderName = HeaderName::from_static("quorumfs-excluded");
/// No more paths are added to the header once it has this size, because proxies limit headers.
const HEADER_BYTES_MAX: usize = 2048;

/// The omissions of one snapshot, or the exclusions of the live filesystem.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Omitted {
    excluded: BTreeMap<InodeNumber, ExcludedDirectory>,
    /// The ancestors of all excluded directories.
    above: BTreeSet<InodeNumber>,
    purged: BTreeMap<InodeNumber, BTreeSet<Name>>,
}

impl Omitted {
    pub(crate) async fn of(access: &Access, snapshot: Option<SnapshotId>) -> Result<Omitted, CallError> {
        let mut omitted = Omitted::default();
        let OmissionList { excluded, purged, .. } = access.query(Query::omissions(snapshot)).await?;
        for directory in excluded {
            omitted.above.extend(&directory.ancestors);
            omitted.excluded.insert(directory.inode, directory);
        }
        for (directory, name) in purged {
            omitted.purged.entry(directory).or_default().insert(name);
        }
        Ok(omitted)
    }

    /// Returns the omissions that affect a copy of `source`: none if it is live.
    pub(crate) async fn in_source(access: &Access, source: InodeNumber) -> Result<Omitted, CallError> {
        match source.snapshot() {
            None | Some(SnapshotId::LIST) => Ok(Omitted::default()),
            snapshot => Omitted::of(access, snapshot).await,
        }
    }

    pub(crate) fn is_excluded(&self, directory: InodeNumber) -> bool {
        self.excluded.contains_key(&directory.in_present())
    }

    /// Whether `directory` or a directory below it is excluded.
    pub(crate) fn has_excluded(&self, directory: InodeNumber) -> bool {
        self.is_excluded(directory) || self.above.contains(&directory.in_present())
    }

    /// Whether `path` is an excluded directory or is below one.
    pub(crate) fn covers(&self, path: &[Name]) -> bool {
        self.excluded.values().any(|directory| {
            let mut names = path.iter().map(Name::as_bytes);
            directory
                .path
                .split(|byte| *byte == b'/')
                .all(|name| names.next() == Some(name))
        })
    }

    pub(crate) fn purged_in(&self, directory: InodeNumber) -> impl Iterator<Item = &Name> {
        self.purged.get(&directory.in_present()).into_iter().flatten()
    }

    /// Fails if `replaced`, at `path`, has an entry that a copy of `source` lacks because it was purged.
    pub(crate) async fn protect_purged(
        &self,
        access: &Access,
        source: InodeNumber,
        replaced: &Attributes,
        path: &[Name],
    ) -> Result<(), ApiError> {
        let Some(snapshot) = source.snapshot() else {
            return Ok(());
        };
        // Only the directories on the way to a purged entry are compared.
        let mut on_the_way = BTreeSet::new();
        let mut parents = BTreeSet::new();
        for directory in self.purged.keys() {
            let mut at = directory.in_snapshot(snapshot);
            while on_the_way.insert(at)
                && at != source
                && let Some(found) = if_present(access.attributes(at).await)?
            {
                at = found.parent;
                parents.insert(at);
            }
        }
        let mut left = vec![(source, replaced.clone(), path.to_vec())];
        while let Some((past, live, path)) = left.pop() {
            if live.kind != FileKind::Directory {
                continue;
            }
            let below = |name: &Name| [&path[..], std::slice::from_ref(name)].concat();
            for name in self.purged_in(past) {
                if if_present(access.lookup(None, live.inode, name).await)?.is_some() {
                    return Err(would_lose_purged(&below(name)));
                }
            }
            if parents.contains(&past) {
                let mut entries = Entries::of(past);
                while let Some(entry) = entries.next(access).await? {
                    if let Some(child) = entry.attributes
                        && on_the_way.contains(&child.inode)
                        && let Some(found) = if_present(access.lookup(None, live.inode, &entry.name).await)?
                    {
                        left.push((child.inode, found, below(&entry.name)));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the paths of the excluded directories below `top`, relative to it.
    pub(crate) fn excluded_below(&self, top: InodeNumber) -> impl Iterator<Item = Vec<u8>> {
        self.excluded.values().filter_map(move |directory| {
            let depth = 1 + directory
                .ancestors
                .iter()
                .position(|above| *above == top.in_present())?;
            let names = Vec::from_iter(directory.path.split(|byte| *byte == b'/'));
            Some(names[names.len().saturating_sub(depth)..].join(&b'/'))
        })
    }

    /// Forgets the excluded directories that a listing of `top`, which is at `path`, would not show.
    pub(crate) async fn hide_unlisted(
        &mut self,
        access: &Access,
        top: InodeNumber,
        path: &[Name],
    ) -> Result<(), CallError> {
        let inodes = self
            .excluded
            .iter()
            .filter(|(_, excluded)| excluded.ancestors.contains(&top.in_present()));
        for (inode, below) in Vec::from_iter(inodes.map(|(inode, _)| *inode).zip(self.excluded_below(top))) {
            let below = below
                .split(|byte| *byte == b'/')
                .flat_map(|name| Name::new(name.to_vec()));
            let whole = Vec::from_iter(path.iter().cloned().chain(below));
            if !access.would_list(path.len(), &whole).await? {
                self.excluded.remove(&inode);
            }
        }
        Ok(())
    }

    /// Returns the header that tells the client which directories are empty in a copy of `top`.
    pub(crate) fn headers(&self, top: InodeNumber) -> HeaderMap {
        let own = self.is_excluded(top).then(|| b".".to_vec());
        let mut text = String::new();
        for path in own.into_iter().chain(self.excluded_below(top)) {
            if text.len() < HEADER_BYTES_MAX {
                text += &format!("{} ", encode_path(&path));
            }
        }
        let header = (!text.is_empty()).then(|| (EXCLUDED_HEADER, ascii(text.trim_end().to_string())));
        HeaderMap::from_iter(header)
    }
}

/// Returns the error for replacing `path` from a snapshot, if that would destroy data that no snapshot has.
pub(crate) fn would_lose_excluded(path: &[Name]) -> ApiError {
    let path = display_names(path);
    let message = format!("replacing '/{path}' would destroy data that is excluded from snapshots");
    ErrorCode::Excluded
        .because(message)
        .hint("choose a destination that does not exist, or delete the current version first")
}

/// Returns the error for a backup of the directory `path`, whose contents no snapshot has.
pub(crate) fn lacks_excluded(path: &[Name]) -> ApiError {
    let message = format!("'/{}' is excluded from snapshots", display_names(path));
    ErrorCode::Excluded
        .because(message)
        .hint("`quorumfs snapshot include` ends an exclusion")
}

fn would_lose_purged(path: &[Name]) -> ApiError {
    let path = display_names(path);
    let message = format!("the copy would delete '/{path}', which was purged from that snapshot");
    ErrorCode::Purged
        .because(message)
        .hint("use `quorumfs restore`, which keeps that path, or choose a destination that does not exist")
}
