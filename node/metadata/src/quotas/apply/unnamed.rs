//! Limits the growth of files without a name: uploads in progress, O_TMPFILE files, and deleted files that
//! are still open.
//!
//! The unnamed files below a quota share a second budget of the same size, so a file can be replaced although
//! its two versions do not fit the quota together. A file is charged in full from when it grows without a
//! name until it is linked, released or freed. Deleting a file charges nothing, because freeing it waits for
//! every mount, and the next upload must not. If one session releases a file that another still writes, its
//! next growth charges it again.
//!
//! Each file lists all its quotas, because its directory may be moved or removed while it is open.
//!
//! Invariant: the [`UnnamedBytes`] of a directory are the sum of `charged_bytes` over the [`Unlinked`] rows
//! that list it.

use quorumfs_proto::{FileKind, FsError, InodeNumber, level};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::quotas::tables::UnnamedBytes;
use crate::tables::{Unlinked, UnlinkedRecord};

/// Returns the [`UnlinkedRecord::quotas`] for the quota directory that the inode records.
pub(crate) fn quotas_for_unnamed(
    transaction: &Transaction,
    inode: InodeNumber,
) -> Result<Vec<InodeNumber>, StorageFault> {
    let summary = &transaction.writer.summary;
    if summary.feature_level >= level::UNNAMED_QUOTAS
        && !summary.quotas.records.is_empty()
        && let Some(record) = transaction.peek(inode)?
        && record.attributes.kind == FileKind::File
        && summary
            .chain(record.quota_directory)
            .any(|at| summary.has_quota(at))
    {
        let chain = summary.chain(record.quota_directory);
        return Ok(chain.filter(|at| summary.is_boundary(*at)).collect());
    }
    Ok(Vec::new())
}

/// Charges the mutation's changes to files without a name.
///
/// # Errors
/// [`FsError::QuotaExceeded`] if such a file grows and a total ends up above its limit, unless a write lease
/// admitted the growth.
pub(crate) fn count_unnamed(transaction: &mut Transaction) -> Result<(), Failure> {
    for (&inode, loaded) in &transaction.inodes {
        let bytes = loaded.record.attributes.allocated_bytes;
        if loaded.record.attributes.links > 0 || bytes == loaded.charge.bytes_before {
            continue;
        }
        let Some(mut record) = transaction.writer.get::<Unlinked>(&inode)? else {
            continue;
        };
        // A queue's writes often share a command with the later deletion of their file.
        let is_just_deleted = record.maker.is_none() && record.since == transaction.writer.index;
        let grows = bytes > loaded.charge.bytes_before && transaction.sender().is_some() && !is_just_deleted;
        if record.quotas.is_empty() {
            // The file may predate this feature level, or the quota of its scope.
            record.quotas = quotas_for_unnamed(transaction, inode)?;
        }
        if record.quotas.is_empty() || (!grows && record.charged_bytes == 0) {
            continue;
        }
        let fits = transaction.writer.charge_unnamed(inode, record, bytes)?;
        if grows && !fits && !transaction.charges.is_within_allowance {
            return Err(FsError::QuotaExceeded.into());
        }
    }
    Ok(())
}

impl RowWriter {
    /// Ends the charge for a file, if it has one.
    pub(crate) fn refund_unnamed(&mut self, inode: InodeNumber) -> Result<(), StorageFault> {
        if let Some(record) = self
            .get::<Unlinked>(&inode)?
            .filter(|record| record.charged_bytes > 0)
        {
            self.charge_unnamed(inode, record, 0)?;
        }
        Ok(())
    }

    /// Sets the charge for a file to `bytes`, and returns whether all its totals are within their limits.
    fn charge_unnamed(
        &mut self,
        inode: InodeNumber,
        mut record: UnlinkedRecord,
        bytes: u64,
    ) -> Result<bool, StorageFault> {
        let before = std::mem::replace(&mut record.charged_bytes, bytes);
        self.put::<Unlinked>(&inode, &record);
        let mut fits = true;
        for directory in &record.quotas {
            let total = self.get::<UnnamedBytes>(directory)?.unwrap_or(0);
            let total = total.saturating_sub(before).saturating_add(bytes);
            self.put_or_remove::<UnnamedBytes>(directory, &total);
            let limit = self
                .summary
                .quotas
                .get(*directory)
                .and_then(|quota| quota.limits?.bytes);
            fits &= limit.is_none_or(|limit| total <= limit);
        }
        Ok(fits)
    }
}
