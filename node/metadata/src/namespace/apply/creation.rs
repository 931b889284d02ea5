//! Creates inodes, with or without a name.

use quorumfs_proto::command::{NewInode, NewKind, Target};
use quorumfs_proto::rules::names::directory;
use quorumfs_proto::{FsError, InodeNumber, OperationResult, level};

use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::omissions::apply::exclusions::inherit_exclusion;
use crate::quotas::apply::accounting::count_in;
use crate::quotas::apply::unnamed::quotas_for_unnamed;
use crate::sessions::apply::deferred::{adopt_unnamed, is_reserved};
use crate::tables::{OrphanRecord, Symlinks};
use crate::tokens::apply::confinement::{make_unnamed, use_reservation};
use crate::unlinked::apply::{hold_unnamed, put_orphan};

/// Creates an inode that inherits from `directory`, if one is given, and returns its number.
pub(crate) fn make_inode(
    transaction: &mut Transaction,
    new: &NewInode,
    directory: Option<InodeNumber>,
) -> Result<InodeNumber, Failure> {
    let now = transaction.now;
    let directory = match directory {
        Some(directory) => Some(transaction.inode(directory)?.attributes.clone()),
        None => None,
    };
    let inode = match transaction.deferral.current() {
        Some(deferred) => {
            use_reservation(transaction, deferred.inode)?;
            deferred.inode
        }
        None => transaction.take_numbers(1)?,
    };
    let attributes = new.attributes(inode, directory.as_ref(), now);
    match transaction.deferral.current().is_none() || is_reserved(transaction, inode)? {
        true => transaction.add_record(attributes),
        false => adopt_unnamed(transaction, attributes)?,
    }
    if let NewKind::Symlink(target) = &new.kind {
        transaction.writer.put::<Symlinks>(&inode, target);
    }
    if let Some(directory) = directory {
        inherit_exclusion(transaction, inode, directory.inode, 0)?;
        count_in(transaction, inode, directory.inode, 0)?;
    }
    Ok(inode)
}

pub(crate) fn create_unlinked(
    transaction: &mut Transaction,
    new: &NewInode,
) -> Result<OperationResult, Failure> {
    if new.kind != NewKind::File {
        return Err(FsError::InvalidArgument.into());
    }
    let maker = transaction.session()?;
    let inode = make_inode(transaction, new, None)?;
    make_unnamed(transaction, inode)?;
    if transaction.bounded_work() {
        hold_unnamed(transaction, inode, maker, Vec::new());
    } else {
        put_orphan(
            transaction,
            inode,
            &OrphanRecord {
                waiting_for: vec![maker],
                maker: Some(maker),
            },
        );
    }
    Ok(OperationResult::Entry { inode, created: true })
}

pub(crate) fn create_detached(
    transaction: &mut Transaction,
    parent: Target,
    new: &NewInode,
) -> Result<OperationResult, Failure> {
    let is_file = new.kind == NewKind::File && transaction.writer.summary.feature_level >= level::RECORDS;
    if !is_file && new.kind != NewKind::Directory {
        return Err(FsError::InvalidArgument.into());
    }
    let maker = transaction.session()?;
    let parent = directory(transaction, parent)?;
    let inode = make_inode(transaction, new, Some(parent))?;
    let quotas = quotas_for_unnamed(transaction, inode)?;
    if is_file {
        make_unnamed(transaction, inode)?;
    }
    hold_unnamed(transaction, inode, maker, quotas);
    Ok(OperationResult::Entry { inode, created: true })
}
