//! Applies deferred operations, whose effects applications saw before they were committed.
//!
//! A session defers changes under write leases, which keep the state that it relied on valid. After an
//! eviction, another session may have changed the same inodes. A deferred operation must then fail instead of
//! destroying that session's work.

use quorumfs_proto::conflict::{Intent, Seen};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::rules::attributes::valid_time;
use quorumfs_proto::rules::xattrs::{Access, AclDigest};
use quorumfs_proto::{
    Attributes, Command, FileKind, FsError, InodeNumber, Operation, OperationResult, Timestamp,
};

use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::limits::level;
use crate::sessions::deferral::Deferred;
use crate::tables::{DirentKey, Dirents};
use crate::tokens::apply::confinement::record_reservation;
use crate::unlinked::apply::prepare_first_link;

pub(crate) fn begin_deferred(
    transaction: &mut Transaction,
    at: Timestamp,
    inode: InodeNumber,
    other: Option<InodeNumber>,
) -> Result<OperationResult, Failure> {
    // The time ends up in attributes that other mounts read.
    if transaction.confinement().is_some() {
        valid_time(at)?;
    }
    transaction.deferral.begin(Deferred {
        at,
        inode,
        other,
        default_acl: None,
    });
    Ok(OperationResult::Done)
}

/// Applies [`Operation::DeferredCreation`].
pub(crate) fn begin_deferred_creation(
    transaction: &mut Transaction,
    at: Timestamp,
    inode: InodeNumber,
    default_acl: AclDigest,
) -> Result<OperationResult, Failure> {
    let result = begin_deferred(transaction, at, inode, None)?;
    if let Some(deferred) = &mut transaction.deferral.current {
        deferred.default_acl = Some(default_acl);
    }
    Ok(result)
}

/// Applies [`Operation::DeferredAccess`].
pub(crate) fn begin_deferred_access(
    transaction: &mut Transaction,
    at: Timestamp,
    inode: InodeNumber,
    seen: Access,
) -> Result<OperationResult, Failure> {
    let with = |access: Access| Seen {
        access: Some(access),
        ..Seen::unknown(inode)
    };
    require_no_conflict(
        &with(seen),
        &with(Access::of(transaction, inode)?),
        Intent::SetAccess,
    )?;
    begin_deferred(transaction, at, inode, None)
}

/// Applies [`Operation::DeferredPermissions`].
pub(crate) fn begin_deferred_permissions(
    transaction: &mut Transaction,
    at: Timestamp,
    inode: InodeNumber,
    mode: u16,
    uid: u32,
    gid: u32,
) -> Result<OperationResult, Failure> {
    let now = &transaction.inode(inode)?.attributes;
    match (now.mode & 0o777, now.uid, now.gid) == (mode & 0o777, uid, gid) {
        true => begin_deferred(transaction, at, inode, None),
        false => Err(FsError::Stale.into()),
    }
}

/// Applies [`Operation::DeferredWriteV1`] and [`quorumfs_proto::command::Condition::Version`].
pub(crate) fn require_content_version(
    transaction: &mut Transaction,
    inode: InodeNumber,
    version: u64,
) -> Result<OperationResult, Failure> {
    let now = Seen::of(&transaction.inode(inode)?.attributes);
    let seen = Seen {
        content_version: Some(version),
        ..Seen::unknown(inode)
    };
    require_no_conflict(&seen, &now, Intent::Write).map(|()| OperationResult::Done)
}

/// Checks an inode that a late [`Operation::DeferredRemoval`] removes or moves.
pub(crate) fn require_unchanged(transaction: &mut Transaction, seen: &Seen) -> Result<(), Failure> {
    let loaded = transaction.load(seen.inode)?;
    if loaded.is_new() {
        return Ok(());
    }
    let mut now = Seen {
        ctime: Some(loaded.ctime_before),
        ..Seen::of(&loaded.record.attributes)
    };
    // A mount can predict a directory's version, but not a file's, which depends on how many writes commit
    // its data.
    if loaded.record.attributes.kind != FileKind::Directory {
        now.content_version = Some(loaded.version_before);
    }
    if seen.access.is_some() {
        now.access = Some(Access::of(transaction, seen.inode)?);
    }
    require_no_conflict(seen, &now, Intent::Remove)
}

/// Applies [`Operation::DeferredWrite`].
pub(crate) fn require_unwritten(
    transaction: &mut Transaction,
    inode: InodeNumber,
    tenure: Tenure,
    version: u64,
    is_named: bool,
) -> Result<OperationResult, Failure> {
    if !is_late(transaction, tenure)? {
        return Ok(OperationResult::Done);
    }
    let loaded = transaction.load(inode)?;
    // The command itself may have removed the name.
    let had_name = loaded.is_new() || loaded.charge.was_linked();
    let now = Seen {
        links: Some(had_name.into()),
        ..Seen::of(&transaction.inode(inode)?.attributes)
    };
    let seen = Seen {
        content_version: Some(version),
        links: Some(is_named.into()),
        ..Seen::unknown(inode)
    };
    require_no_conflict(&seen, &now, Intent::Write).map(|()| OperationResult::Done)
}

fn require_no_conflict(seen: &Seen, now: &Seen, intent: Intent) -> Result<(), Failure> {
    if seen.conflicts(now, intent) {
        Err(FsError::Stale.into())
    } else {
        Ok(())
    }
}

/// Whether the sender has lost the write leases of `tenure`.
pub(crate) fn is_late(transaction: &mut Transaction, tenure: Tenure) -> Result<bool, Failure> {
    if transaction.deferral.tenure.is_none() {
        transaction.deferral.tenure = Some(transaction.writer.tenure(transaction.session()?)?);
    }
    Ok(transaction.deferral.tenure != Some(tenure))
}

/// Returns the inodes whose write leases a leader recalls for `command` in the current state.
pub(crate) fn recalled_for(transaction: &Transaction, command: &Command) -> Vec<InodeNumber> {
    command.concerned_inodes(|directory, name| {
        // Ignore storage faults here: the operation itself will report them.
        let entry = transaction
            .writer
            .get::<Dirents>(&DirentKey::new(directory, name));
        Some(entry.ok()??.inode)
    })
}

/// Asserts that every linked inode that `command` has used is in `recalled`. Otherwise another session could
/// still have deferred changes to that inode.
pub(crate) fn assert_recalled(transaction: &Transaction, command: &Command, recalled: &[InodeNumber]) {
    // Locks and access times are never deferred, and a new boundary recalls every lease. A release frees the
    // inodes below a removed tree, whose removal has recalled every lease.
    let is_exempt = |operation: &Operation| {
        matches!(
            operation,
            Operation::Locks { .. }
                | Operation::Accessed { .. }
                | Operation::SetQuota { .. }
                | Operation::RebindScopes(_)
                | Operation::ReleaseUnlinked { .. }
        )
    };
    for (inode, loaded) in &transaction.inodes {
        assert!(
            !loaded.charge.was_linked()
                || recalled.binary_search(inode).is_ok()
                || command.operations.iter().any(is_exempt),
            "{command} uses inode {inode}, whose write lease is not recalled"
        );
    }
}

/// Applies [`Operation::ReserveInodes`]. The owner of the numbers is recorded only if it is a mount token.
pub(crate) fn reserve_inodes(transaction: &mut Transaction, count: u32) -> Result<OperationResult, Failure> {
    let first = transaction.take_numbers(count)?;
    record_reservation(transaction, first, count)?;
    Ok(OperationResult::Reserved { first })
}

/// Whether a creation may use this number: it has been issued, and no inode has it.
pub(crate) fn is_reserved(transaction: &Transaction, inode: InodeNumber) -> Result<bool, Failure> {
    let summary = &transaction.writer.summary;
    let was_given = (InodeNumber::ROOT.0..summary.next_inode).contains(&inode.0);
    Ok(summary.feature_level >= level::WRITE_BACK && was_given && transaction.peek(inode)?.is_none())
}

/// Turns an unused, unnamed inode of this session into a new inode with `attributes`. Older mounts reserve
/// inode numbers this way.
///
/// # Errors
/// [`FsError::Stale`] if no such inode has that number.
pub(crate) fn adopt_unnamed(transaction: &mut Transaction, attributes: Attributes) -> Result<(), Failure> {
    let inode = attributes.inode;
    let unnamed = &transaction.inode(inode)?.attributes;
    let is_unused = unnamed.links == 0
        && unnamed.kind == FileKind::File
        && unnamed.xattr_count == 0
        && unnamed.content_version == 1;
    if !is_unused {
        return Err(FsError::Stale.into());
    }
    prepare_first_link(transaction, inode)?;
    transaction.inode_mut(inode)?.attributes = attributes;
    Ok(())
}
