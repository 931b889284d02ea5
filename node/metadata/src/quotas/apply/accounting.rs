//! Quota accounting and enforcement.
//!
//! Each inode records its innermost quota directory, and each quota records the enclosing quota. At the end
//! of a mutation, the previous usage of its inodes is subtracted along that chain, and their new usage is
//! added. An inode has only one quota directory, so a hard link across a quota boundary is rejected, except
//! during a recount. Moving a non-empty directory across a boundary is rejected too, unless it has its own
//! quota, because that would require recounting its subtree.
//!
//! When a non-empty directory gains or loses a quota, [`super::recount`] visits its subtree. Meanwhile, a new
//! or moved inode finds its quota by walking up to the root, because its parent's record may be stale.
//!
//! The directory of a mount token is a boundary too, with or without limits, and [`crate::tokens::scopes`]
//! relies on these records. [`super::links`] tracks the hard links that are older than a boundary between
//! them. Before it did, such a file stayed in the first scope that it entered.
//!
//! Invariant: a quota's `used` is the sum over all linked inodes that record its directory, plus all quotas
//! directly inside it.
//!
//! `apply` never rejects a deferred change for exceeding a quota, because its write lease included an
//! allowance. The exception is a confined session, which may exceed a quota only by a fixed amount, because
//! its claim that a change was deferred cannot be trusted.

use std::collections::BTreeMap;

use quorumfs_proto::command::Target;
use quorumfs_proto::quota::{QuotaLimits, QuotaUse};
use quorumfs_proto::{FileKind, FsError, InodeNumber, OperationResult};

use super::ledger::{Ledger, quota_within};
use super::links::may_have_stale_names;
use super::recount::keep_in_recount;
use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::{OVERDRAFT_BYTES_MAX, OVERDRAFT_INODES_MAX, QUOTAS_MAX, level};
use crate::quotas::charges::Counted;
use crate::tables::{Inodes, QuotaRecord, Quotas};

pub(crate) fn set_quota(
    transaction: &mut Transaction,
    directory: InodeNumber,
    limits: Option<QuotaLimits>,
) -> Result<OperationResult, Failure> {
    quorumfs_proto::rules::names::directory(transaction, Target::Inode(directory))?;
    if limits.is_none() && !transaction.writer.summary.has_quota(directory) {
        return Err(FsError::NoAttribute.into());
    }
    let was_boundary = transaction.writer.summary.is_boundary(directory);
    put_boundary(transaction, directory, limits)?;
    if transaction.inode(directory)?.attributes.size > 0
        && was_boundary != transaction.writer.summary.is_boundary(directory)
    {
        transaction.writer.begin_recount(directory);
    }
    Ok(OperationResult::Done)
}

/// Writes the quota record of a directory, and keeps its usage.
pub(crate) fn put_boundary(
    transaction: &mut Transaction,
    directory: InodeNumber,
    limits: Option<QuotaLimits>,
) -> Result<(), Failure> {
    let record = transaction.inode(directory)?;
    let parent = record.attributes.parent;
    let around = record.quota_directory;
    let known = transaction.writer.summary.quotas.get(directory);
    if known.is_none() && transaction.writer.summary.quotas.records.len() >= QUOTAS_MAX {
        return Err(FsError::NoSpace.into());
    }
    let used = known.map(|quota| quota.used).unwrap_or_default();
    transaction
        .writer
        .put_quota(directory, QuotaRecord { limits, used, around });
    let summary = &transaction.writer.summary;
    if summary.feature_level >= level::MOUNT_TOKENS
        && summary.quotas.is_counting
        && directory != InodeNumber::ROOT
    {
        // A stale record may name a former boundary that is now below this directory, which would close a
        // cycle.
        let towards = quota_within(transaction, parent)?;
        if towards != around {
            // Sessions cannot see this field of a directory, so the inode is not reported as changed.
            let record = &mut transaction.load(directory)?.record;
            record.quota_directory = towards;
            let record = record.clone();
            transaction.writer.put::<Inodes>(&directory, &record);
        }
    }
    Ok(())
}

/// Assigns an inode that is being linked into `directory` to that directory's quota. The inode keeps
/// `names_left` other names.
///
/// # Errors
/// [`FsError::CrossesQuota`] if its other names or its subtree would belong to a different quota.
pub(crate) fn count_in(
    transaction: &mut Transaction,
    inode: InodeNumber,
    directory: InodeNumber,
    names_left: u32,
) -> Result<(), Failure> {
    keep_in_recount(transaction, inode)?;
    if transaction.writer.summary.quotas.records.is_empty() {
        return Ok(());
    }
    let towards = quota_within(transaction, directory)?;
    let record = transaction.inode(inode)?;
    let attributes = &record.attributes;
    let before = record.quota_directory;
    let is_known = record.quota_directory == towards;
    let kind = attributes.kind;
    let parent = attributes.parent;
    let has_entries = attributes.size > 0;
    let has_stale_names = kind == FileKind::Directory && may_have_stale_names(transaction, inode)?;
    let summary = &transaction.writer.summary;
    // Until a recount ends, the inodes that record a directory need not be the ones below it, so they cannot
    // move with it.
    let is_unsettled = || {
        summary.feature_level >= level::MOUNT_TOKENS
            && (summary.quotas.records.contains_key(&inode) || has_stale_names)
            && (summary.quotas.is_counting || !summary.is_boundary(inode))
    };
    let is_tracked =
        kind != FileKind::Directory && names_left > 0 && summary.feature_level >= level::IDENTITIES;
    let takes_stale_entries =
        kind == FileKind::Directory && has_entries && !is_known && !summary.is_boundary(inode);
    let leaves_others = match kind {
        // The subtree of a directory with its own quota stays in that quota.
        FileKind::Directory if (!has_entries || summary.is_boundary(inode)) && !is_unsettled() => false,
        // The subtree may not have been recounted yet, so the record is not reliable.
        FileKind::Directory => quota_within(transaction, parent)? != towards,
        _ if is_tracked && (is_known || transaction.restore_source().is_some()) => false,
        _ if is_tracked
            && transaction
                .writer
                .foreign_names(None, inode)?
                .contains_key(&towards) =>
        {
            false
        }
        _ => {
            names_left > 0
                && !is_known
                && (!summary.quotas.is_counting
                    || summary.leaves_scope(before, towards)
                    || summary.enters_counted_scope(before, towards))
        }
    };
    if leaves_others {
        return Err(FsError::CrossesQuota.into());
    }
    // A detached tree that was begun before the boundary existed does not record it yet.
    if takes_stale_entries
        && (summary.feature_level >= level::SUBTREES
            || (!summary.quotas.is_counting && summary.innermost_scope(towards).is_some()))
    {
        transaction.writer.begin_recount(inode);
    }
    if is_tracked {
        transaction.load(inode)?.charge.is_hard_linked = true;
    } else if !is_known {
        transaction.inode_mut(inode)?.quota_directory = towards;
    }
    Ok(())
}

/// If the command has removed the directory of a multipart upload, returns the bytes that each quota is about
/// to get back.
fn removed_parts(transaction: &Transaction) -> BTreeMap<InodeNumber, u64> {
    if let Some((upload, bytes)) = transaction.charges.completed_upload
        && let Some(loaded) = transaction.inodes.get(&upload)
        && let (Some(before), None) = (loaded.charge.counted_before, loaded.counted())
    {
        transaction
            .writer
            .summary
            .chain(before.towards)
            .map(|quota| (quota, bytes))
            .collect()
    } else {
        BTreeMap::new()
    }
}

/// Charges the mutation's changes to the quotas.
///
/// # Errors
/// [`FsError::QuotaExceeded`] if usage grows and ends up above a limit, unless that growth was admitted under
/// a write lease, saves a rejected change or is the temporary excess of a restore. The excess of a confined
/// session is limited. Steps without a session, such as a recount, are never rejected.
pub(crate) fn count_changes(transaction: &mut Transaction) -> Result<(), Failure> {
    if transaction.writer.summary.quotas.records.is_empty() {
        return Ok(());
    }
    // This clone is cheap, because the maps share their nodes.
    let before = transaction.writer.summary.quotas.records.clone();
    let mut ledger = Ledger {
        before: &before,
        changed: BTreeMap::new(),
    };
    for (inode, loaded) in &transaction.inodes {
        let counted = loaded.counted();
        if counted == loaded.charge.counted_before {
            continue;
        }
        ledger.follow(*inode, counted.map(|counted| counted.towards));
        if let Some(Counted { towards, bytes }) = loaded.charge.counted_before {
            ledger.count(towards, u64::saturating_sub, QuotaUse { bytes, inodes: 1 });
        }
        if let Some(Counted { towards, bytes }) = counted {
            ledger.count(towards, u64::saturating_add, QuotaUse { bytes, inodes: 1 });
        }
    }
    let extra_bytes = overdraft(
        transaction,
        transaction.charges.is_within_allowance,
        OVERDRAFT_BYTES_MAX,
    );
    // A deferred creation may share its command with data that was not deferred.
    let extra_inodes = overdraft(
        transaction,
        transaction.charges.is_within_allowance || transaction.deferral.was_used(),
        OVERDRAFT_INODES_MAX,
    );
    let removed_parts = removed_parts(transaction);
    for (directory, quota) in ledger.changed {
        let used_before = before.get(&directory).map(|quota| quota.used).unwrap_or_default();
        let limits = match quota.limits {
            Some(limits) if transaction.sender().is_some() => limits,
            _ => QuotaLimits::default(),
        };
        let exceeds = |used: u64, before: u64, limit: Option<u64>, overdraft: u64| {
            used > before && limit.is_some_and(|limit| used > limit.saturating_add(overdraft))
        };
        let leaving = removed_parts.get(&directory).copied().unwrap_or(0);
        if exceeds(
            quota.used.bytes.saturating_sub(leaving),
            used_before.bytes,
            limits.bytes,
            extra_bytes,
        ) || exceeds(quota.used.inodes, used_before.inodes, limits.inodes, extra_inodes)
        {
            return Err(FsError::QuotaExceeded.into());
        }
        transaction.writer.put_quota(directory, quota);
    }
    Ok(())
}

/// Returns by how much `transaction` may exceed a quota. Only a change that a lease has admitted may do so.
fn overdraft(transaction: &Transaction, is_admitted: bool, confined_max: u64) -> u64 {
    match (is_admitted, transaction.confinement()) {
        (false, _) => 0,
        // The log does not record allowances, so a client can claim one that it never got.
        (true, Some(_)) => confined_max,
        (true, None) => u64::MAX,
    }
}

impl RowWriter {
    /// Writes a quota, or removes it if its directory is not a boundary and nothing counts towards it.
    pub(super) fn put_quota(&mut self, directory: InodeNumber, quota: QuotaRecord) {
        if quota.limits.is_none()
            && quota.used == QuotaUse::default()
            && !self.summary.scopes.is_root(directory)
        {
            self.remove::<Quotas>(&directory);
            self.quotas_mut().records.remove(&directory);
        } else {
            self.put::<Quotas>(&directory, &quota);
            self.quotas_mut().records.insert(directory, quota);
        }
    }

    /// Gives a restored boundary the limits of its original.
    pub(crate) fn restore_limits(&mut self, directory: InodeNumber, limits: Option<QuotaLimits>) {
        if let Some(mut quota) = self.summary.quotas.get(directory).cloned() {
            quota.limits = limits;
            self.put_quota(directory, quota);
        }
    }

    /// Ends the boundary of a former scope, unless its directory has a quota.
    pub(crate) fn end_boundary(&mut self, root: InodeNumber) -> Result<(), StorageFault> {
        let quota = self.summary.quotas.get(root);
        if let Some(quota) = quota.filter(|quota| quota.limits.is_none()).cloned() {
            self.put_quota(root, quota);
            let directory = self.get::<Inodes>(&root)?.map(|record| record.attributes);
            if directory.is_some_and(|directory| directory.links > 0 && directory.size > 0) {
                self.begin_recount(root);
            }
        }
        Ok(())
    }
}
