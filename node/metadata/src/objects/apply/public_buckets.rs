//! Applies [`quorumfs_proto::Operation::SetPublic`].
//!
//! An unsigned request has no token whose directory could tell buckets of the same name apart. The last name of a public bucket's
//! path is therefore unique in the cluster.
//!
//! Invariant: the setting names both a path and an inode, and has an effect only while they agree. Neither a new directory at that
//! path nor the old one at another path is public.

use quorumfs_proto::limits::PUBLIC_BUCKETS_MAX;
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, OperationResult};

use crate::apply::writer::RowWriter;
use crate::fault::Failure;
use crate::objects::tables::PublicBuckets;

impl RowWriter {
    pub(crate) fn publish(&mut self, path: &[Name]) -> Result<OperationResult, Failure> {
        let found = self.resolve(InodeNumber::ROOT, path)?;
        if found.kind != FileKind::Directory {
            return Err(FsError::NotDirectory.into());
        }
        if path.is_empty() || found.inode.is_past() {
            return Err(FsError::InvalidArgument.into());
        }
        // The directory may have been public at another path, and another directory at this path.
        self.end_publication(found.inode);
        if let Some(moved) = self.published_at(path) {
            self.end_publication(moved);
        }
        let public = &mut self.summary.public_buckets;
        if public.values().any(|other| other.last() == path.last()) {
            return Err(FsError::Exists.into());
        }
        if public.len() >= PUBLIC_BUCKETS_MAX {
            return Err(FsError::TooBig.into());
        }
        public.insert(found.inode, path.to_vec());
        self.put::<PublicBuckets>(&found.inode, &path.to_vec());
        Ok(OperationResult::Done)
    }

    pub(crate) fn withdraw(&mut self, path: &[Name]) -> Result<OperationResult, Failure> {
        let directory = self.published_at(path).ok_or(FsError::NoAttribute)?;
        self.end_publication(directory);
        Ok(OperationResult::Done)
    }

    /// Removes the setting of `inode`, if it has one.
    pub(crate) fn end_publication(&mut self, inode: InodeNumber) {
        if self.summary.public_buckets.contains_key(&inode) {
            self.summary.public_buckets.remove(&inode);
            self.remove::<PublicBuckets>(&inode);
        }
    }

    fn published_at(&self, path: &[Name]) -> Option<InodeNumber> {
        let found = self.public_buckets().find(|(_, published)| *published == path);
        found.map(|(directory, _)| directory)
    }
}
