//! Charges usage to quotas, without checking their limits.
//!
//! Invariant: what is charged to a quota is also charged to all quotas around it.

use std::collections::BTreeMap;

use imbl::OrdMap;
use quorumfs_proto::InodeNumber;
use quorumfs_proto::quota::QuotaUse;

use crate::apply::transaction::Transaction;
use crate::fault::{Failure, StorageFault};
use crate::tables::QuotaRecord;

/// The quotas that a mutation changes.
pub(super) struct Ledger<'a> {
    pub(super) before: &'a OrdMap<InodeNumber, QuotaRecord>,
    pub(super) changed: BTreeMap<InodeNumber, QuotaRecord>,
}

impl Ledger<'_> {
    pub(super) fn quota(&mut self, directory: InodeNumber) -> Option<&mut QuotaRecord> {
        if !self.changed.contains_key(&directory) {
            let quota = self.before.get(&directory)?;
            self.changed.insert(directory, quota.clone());
        }
        self.changed.get_mut(&directory)
    }

    /// Updates the usage of the quota of `directory` and of all enclosing quotas.
    pub(super) fn count(&mut self, directory: InodeNumber, change: fn(u64, u64) -> u64, counted: QuotaUse) {
        let mut at = directory;
        while let Some(quota) = self.quota(at) {
            quota.used.bytes = change(quota.used.bytes, counted.bytes);
            quota.used.inodes = change(quota.used.inodes, counted.inodes);
            at = quota.around;
        }
    }

    /// If `directory` has its own quota, moves its usage to the enclosing quota `around`. `None` means that
    /// the directory was removed.
    pub(super) fn follow(&mut self, directory: InodeNumber, around: Option<InodeNumber>) {
        let Some(quota) = self.quota(directory) else {
            return;
        };
        let Some(around) = around else {
            quota.limits = None;
            return;
        };
        let used = quota.used;
        let before = std::mem::replace(&mut quota.around, around);
        if before != around {
            self.count(before, u64::saturating_sub, used);
            self.count(around, u64::saturating_add, used);
        }
    }
}

/// Charges a file to another boundary regardless of its limits, which must not prevent the removal of a name
/// elsewhere.
pub(super) fn move_charge(
    transaction: &mut Transaction,
    file: InodeNumber,
    towards: InodeNumber,
) -> Result<(), Failure> {
    transaction.inode_mut(file)?.quota_directory = towards;
    let before = transaction.writer.summary.quotas.records.clone();
    let mut ledger = Ledger {
        before: &before,
        changed: BTreeMap::new(),
    };
    if let Some(counted) = &mut transaction.load(file)?.charge.counted_before {
        let used = QuotaUse {
            bytes: counted.bytes,
            inodes: 1,
        };
        ledger.count(counted.towards, u64::saturating_sub, used);
        ledger.count(towards, u64::saturating_add, used);
        counted.towards = towards;
    }
    for (directory, quota) in ledger.changed {
        transaction.writer.put_quota(directory, quota);
    }
    Ok(())
}

pub(super) fn quota_within(
    transaction: &Transaction,
    directory: InodeNumber,
) -> Result<InodeNumber, StorageFault> {
    let summary = &transaction.writer.summary;
    summary.quota_within(directory, |inode| transaction.peek(inode))
}
