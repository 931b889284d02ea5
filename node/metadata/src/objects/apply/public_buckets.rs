//! Applies [`quorumfs_proto::Operation::SetPublic`] and [`quorumfs_proto::Operation::RebindPublicBuckets`].
//!
//! An unsigned request has no token whose directory could tell buckets of the same name apart. The last name
//! of a public bucket's path is therefore unique in the cluster.
//!
//! Invariant: the setting names both a path and an inode, and has an effect only while they agree. Neither a
//! new directory at that path nor the old one at another path is public.
//!
//! From [`level::THEFT`] on, the setting outlives its directory, so that an administrator's restore can move
//! it to the copy. It then gives way to a new public bucket that needs its name or its room.

use quorumfs_proto::limits::PUBLIC_BUCKETS_MAX;
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, OperationResult, level};

use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::objects::tables::{FormerPublicBuckets, PublicBuckets};

/// Maximum number of earlier directories that a public bucket remembers. It gains one whenever it is deleted
/// and restored.
const FORMER_DIRECTORIES_MAX: usize = 64;

impl RowWriter {
    pub(crate) fn publish(&mut self, path: &[Name]) -> Result<OperationResult, Failure> {
        let found = self.resolve(InodeNumber::ROOT, path)?;
        if found.kind != FileKind::Directory {
            return Err(FsError::NotDirectory.into());
        }
        if path.is_empty() || found.inode.is_past() {
            return Err(FsError::InvalidArgument.into());
        }
        if self.published_at(path) == Some(found.inode) {
            return Ok(OperationResult::Done);
        }
        // The directory may have been public at another path, and another directory at this path.
        self.end_publication(found.inode)?;
        if let Some(moved) = self.published_at(path) {
            self.end_publication(moved)?;
        }
        let is_namesake = |other: &[Name]| other.last() == path.last();
        if self.public_buckets().any(|(_, other)| is_namesake(other))
            && !self.end_deleted_publication(is_namesake)?
        {
            return Err(FsError::Exists.into());
        }
        if self.summary.objects.public_buckets.len() >= PUBLIC_BUCKETS_MAX
            && !self.end_deleted_publication(|_| true)?
        {
            return Err(FsError::TooBig.into());
        }
        self.put_publication(found.inode, path.to_vec());
        Ok(OperationResult::Done)
    }

    pub(crate) fn withdraw(&mut self, path: &[Name]) -> Result<OperationResult, Failure> {
        let directory = self.published_at(path).ok_or(FsError::NoAttribute)?;
        self.end_publication(directory)?;
        Ok(OperationResult::Done)
    }

    pub(crate) fn rebind_public_buckets(
        &mut self,
        copies: &[(InodeNumber, InodeNumber)],
    ) -> Result<OperationResult, Failure> {
        for (directory, path) in self.summary.objects.public_buckets.clone() {
            if !self.is_deleted(directory)? {
                continue;
            }
            let Ok(found) = Failure::split(self.resolve(InodeNumber::ROOT, &path))? else {
                continue;
            };
            // The snapshot may be older than an earlier restore.
            let mut former = self.get::<FormerPublicBuckets>(&directory)?.unwrap_or_default();
            former.insert(0, directory);
            let is_copy = |(original, copy): &(InodeNumber, InodeNumber)| {
                *copy == found.inode && former.contains(original)
            };
            if copies.iter().any(is_copy) {
                former.truncate(FORMER_DIRECTORIES_MAX);
                self.end_publication(directory)?;
                self.put_publication(found.inode, path);
                self.put::<FormerPublicBuckets>(&found.inode, &former);
            }
        }
        Ok(OperationResult::Done)
    }

    /// Removes the setting of `inode`, if it has one.
    pub(crate) fn end_publication(&mut self, inode: InodeNumber) -> Result<(), StorageFault> {
        if self.summary.objects.public_buckets.contains_key(&inode) {
            self.objects_mut().public_buckets.remove(&inode);
            self.remove::<PublicBuckets>(&inode);
            self.remove_existing::<FormerPublicBuckets>(&inode)?;
        }
        Ok(())
    }

    /// Removes the setting of the oldest deleted directory whose path `matches`. Returns whether there was
    /// one.
    fn end_deleted_publication(&mut self, matches: impl Fn(&[Name]) -> bool) -> Result<bool, StorageFault> {
        if self.summary.feature_level < level::THEFT {
            return Ok(false);
        }
        for (directory, path) in self.summary.objects.public_buckets.clone() {
            if matches(&path) && self.is_deleted(directory)? {
                self.end_publication(directory)?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn put_publication(&mut self, directory: InodeNumber, path: Vec<Name>) {
        self.put::<PublicBuckets>(&directory, &path);
        self.objects_mut().public_buckets.insert(directory, path);
    }

    fn published_at(&self, path: &[Name]) -> Option<InodeNumber> {
        let found = self.public_buckets().find(|(_, published)| *published == path);
        found.map(|(directory, _)| directory)
    }
}
