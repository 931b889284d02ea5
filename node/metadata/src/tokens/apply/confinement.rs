//! Confines the mutations of a session that was opened with a mount token.
//!
//! Invariant: a confined transaction loads no inode outside its scope, whether an operation gives its number
//! or finds it by name ([`RowWriter::load_inode`]). Outcomes contain only loaded inodes. The few operations
//! that use an inode without loading it call [`self::is_outside`].

use std::ops::RangeInclusive;

use quorumfs_proto::rules::attributes::drop_privileges;
use quorumfs_proto::{AclKind, ChunkId, Command, FileKind, FsError, InodeNumber, Operation, SessionId};

use crate::apply::transaction::Transaction;
use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::{COMMAND_FREED_EXTENTS_MAX, RESERVED_BLOCK_S, RESERVED_BLOCKS_MAX, level};
use crate::quotas::queries::NO_DIRECTORY;
use crate::store::overlay::KeyRange;
use crate::tables::{InodeRecord, Inodes, NumberBlock, Rows as _};
use crate::tokens::TokenId;
use crate::tokens::scope_index::Confinement;
use crate::tokens::tables::{DeadChunks, Reservations, ReservedUntil};

const SET_GROUP_ID: u16 = 0o2000;

impl RowWriter {
    /// Reads a live inode. Fails with [`FsError::Stale`] if it does not exist or is outside the scope.
    pub(crate) fn load_inode(
        &self,
        confinement: Option<&Confinement>,
        inode: InodeNumber,
    ) -> Result<InodeRecord, Failure> {
        let record = self.get::<Inodes>(&inode)?.ok_or(FsError::Stale)?;
        if let Some(Confinement { scope, .. }) = confinement
            && inode != scope.root
            && !self.has_name_in(None, inode, record.quota_directory, scope.root)?
        {
            return Err(FsError::Stale.into());
        }
        Ok(record)
    }

    /// Keeps a confined session from referencing a dead chunk again, which the sweep would free regardless.
    pub(crate) fn note_dead_chunk(&mut self, ChunkId { session, counter }: ChunkId) {
        if self.summary.feature_level >= level::IDENTITIES
            && self.summary.scopes.sessions.contains_key(&session)
            && self
                .summary
                .sessions
                .low_water(session)
                .is_some_and(|low_water| counter >= low_water)
        {
            self.put::<DeadChunks>(&(session, counter), &());
        }
    }

    /// Drops a bounded number of a session's [`DeadChunks`] with these `counters`, and returns that number.
    pub(crate) fn drop_dead_chunks(
        &mut self,
        session: SessionId,
        counters: RangeInclusive<u64>,
    ) -> Result<u32, StorageFault> {
        if !self.summary.scopes.sessions.contains_key(&session) {
            return Ok(0);
        }
        let [first, last] =
            [counters.start(), counters.end()].map(|counter| DeadChunks::key(&(session, *counter)));
        let beyond = [&last[..], &[0]].concat();
        let range = KeyRange::ALL.starting_at(&first[..]).before(&beyond[..]);
        let keys = self.collect_keys::<DeadChunks>(range, COMMAND_FREED_EXTENTS_MAX as usize)?;
        for key in &keys {
            self.remove::<DeadChunks>(key);
        }
        Ok(keys.len() as u32)
    }

    /// Returns the number of a token's blocks of unused inode numbers that count towards its limit.
    fn counted_blocks(&self, token: TokenId) -> Result<usize, StorageFault> {
        if self.summary.feature_level >= level::IDENTITIES {
            return Ok(self.reserved_for_s(token)?.div_ceil(RESERVED_BLOCK_S) as usize);
        }
        Ok(self
            .collect_keys::<Reservations>(KeyRange::prefix(&token), RESERVED_BLOCKS_MAX)?
            .len())
    }

    /// Counts a new block, or one that is used up.
    fn count_block(&mut self, token: TokenId, change: fn(u64, u64) -> u64) -> Result<(), StorageFault> {
        if self.summary.feature_level >= level::IDENTITIES {
            let until =
                self.now.seconds.unsigned_abs() + change(self.reserved_for_s(token)?, RESERVED_BLOCK_S);
            self.put::<ReservedUntil>(&token, &until);
        }
        Ok(())
    }

    fn reserved_for_s(&self, token: TokenId) -> Result<u64, StorageFault> {
        let until = self.get::<ReservedUntil>(&token)?.unwrap_or(0);
        let left_s = until.saturating_sub(self.now.seconds.unsigned_abs());
        // A longer time was recorded under a wrong date.
        Ok(if left_s > 2 * RESERVED_BLOCKS_MAX as u64 * RESERVED_BLOCK_S {
            0
        } else {
            left_s
        })
    }
}

/// Checks that the session may send the operations of `command`.
pub(crate) fn require_permitted(
    transaction: &Transaction,
    command: &Command,
    is_for_person: bool,
) -> Result<(), FsError> {
    let Some(Confinement { scope, .. }) = transaction.confinement() else {
        return Ok(());
    };
    let mut reservations = 0;
    for operation in &command.operations {
        match operation {
            // The leader appends this operation, and rejects it from a client.
            Operation::RecordWriteLeases { .. } => {}
            _ if is_for_person => scope.permits_person(operation)?,
            _ => scope.permits(operation)?,
        }
        reservations += usize::from(matches!(operation, Operation::ReserveInodes { .. }));
    }
    // Commands full of reservations could use up the cluster's inode numbers.
    if reservations > 1 {
        Err(FsError::NotPermitted)
    } else {
        Ok(())
    }
}

/// Checks that `operation` changes neither the data nor the attributes of a file that also has a name outside
/// the scope.
pub(crate) fn require_unshared(transaction: &mut Transaction, operation: &Operation) -> Result<(), Failure> {
    let Some(Confinement { scope, .. }) = transaction.confinement() else {
        return Ok(());
    };
    let changed = match operation {
        _ if transaction.writer.summary.feature_level < level::IDENTITIES => None,
        Operation::SetAttributes { inode, .. }
        | Operation::SetXattr { inode, .. }
        | Operation::RemoveXattr { inode, .. } => Some(*inode),
        _ => operation.signature().content.map(|(file, _)| file),
    };
    if let Some(target) = changed {
        let file = transaction.resolve(target)?;
        let loaded = transaction.load(file)?;
        let boundary = loaded.record.quota_directory;
        if loaded.charge.is_hard_linked()
            && transaction.writer.has_name_outside(file, boundary, scope.root)?
        {
            return Err(FsError::NotPermitted.into());
        }
    }
    Ok(())
}

/// Whether the session is confined, and `inode` is outside its scope or does not exist.
pub(crate) fn is_outside(transaction: &Transaction, inode: InodeNumber) -> Result<bool, StorageFault> {
    match &transaction.confinement() {
        Some(confinement) if !transaction.inodes.contains_key(&inode) => {
            Ok(!transaction.writer.is_inside(confinement, inode)?)
        }
        _ => Ok(false),
    }
}

pub(crate) fn has_fixed_owner(transaction: &Transaction) -> bool {
    transaction
        .confinement()
        .is_some_and(|confinement| confinement.scope.owner.is_some())
}

/// Runs after each operation. A session with a fixed owner must not give more users access to a device or a
/// privileged executable that an administrator has put into its directory.
pub(crate) fn restrict_privileges(
    transaction: &mut Transaction,
    operation: &Operation,
) -> Result<(), Failure> {
    let (target, mode) = match operation {
        _ if !has_fixed_owner(transaction) => return Ok(()),
        Operation::SetAttributes { inode, changes }
            if changes.mode.is_some() || changes.uid.is_some() || changes.gid.is_some() =>
        {
            (inode, changes.mode.unwrap_or(0))
        }
        Operation::SetXattr { inode, name, .. } | Operation::RemoveXattr { inode, name }
            if AclKind::of(name).is_some() =>
        {
            (inode, 0)
        }
        _ => return Ok(()),
    };
    let inode = transaction.resolve(*target)?;
    let attributes = &transaction.inode(inode)?.attributes;
    match attributes.kind {
        FileKind::Directory => Ok(()),
        FileKind::CharacterDevice | FileKind::BlockDevice => Err(FsError::NotPermitted.into()),
        // On a person's mount, the bit has been dropped already.
        _ if mode & attributes.mode & SET_GROUP_ID != 0 => Err(FsError::NotPermitted.into()),
        _ => drop_privileges(transaction, inode),
    }
}

/// Makes a new file unnamed. It stays inside the session's scope, whatever happens to its destination
/// directory.
pub(crate) fn make_unnamed(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    let root = transaction
        .confinement()
        .map(|confinement| confinement.scope.root);
    let record = transaction.inode_mut(inode)?;
    record.attributes.links = 0;
    record.quota_directory = root
        .filter(|root| *root != InodeNumber::ROOT)
        .unwrap_or(NO_DIRECTORY);
    Ok(())
}

/// Keeps an inode that has lost its last name in its scope, even if a quota directory in between is removed
/// while it is open.
pub(crate) fn keep_in_scope(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    if transaction.writer.summary.scopes.roots.is_empty() {
        return Ok(());
    }
    let boundary = transaction.inode(inode)?.quota_directory;
    if let Some(root) = transaction.writer.summary.innermost_scope(boundary) {
        transaction.inode_mut(inode)?.quota_directory = root;
    }
    Ok(())
}

/// Records reserved inode numbers for the session's token. A mount keeps its numbers when it opens a new
/// session.
pub(crate) fn record_reservation(
    transaction: &mut Transaction,
    first: InodeNumber,
    count: u32,
) -> Result<(), Failure> {
    let Some(Confinement { token, .. }) = transaction.confinement() else {
        return Ok(());
    };
    // Old numbers cannot be dropped instead, because a mount may have given them to files that it has yet to
    // commit.
    if transaction.writer.counted_blocks(token)? >= RESERVED_BLOCKS_MAX {
        return Err(FsError::NoSpace.into());
    }
    let numbers = first.0..first.0 + u64::from(count);
    for block in numbers.start / NumberBlock::NUMBERS..numbers.end.div_ceil(NumberBlock::NUMBERS) {
        let mut unused = transaction
            .writer
            .get::<Reservations>(&(token, block))?
            .unwrap_or_default();
        if unused == NumberBlock::default() {
            transaction.writer.count_block(token, u64::saturating_add)?;
        }
        for number in numbers
            .clone()
            .filter(|number| number / NumberBlock::NUMBERS == block)
        {
            unused.insert(number);
        }
        transaction.writer.put::<Reservations>(&(token, block), &unused);
    }
    Ok(())
}

/// Uses up a number of the session's token, or fails with [`FsError::Stale`]. A number works only once,
/// because its inode may leave the scope, and other mounts may still refer to it after it has been freed.
pub(crate) fn use_reservation(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    let Some(Confinement { token, .. }) = transaction.confinement() else {
        return Ok(());
    };
    let key = (token, inode.0 / NumberBlock::NUMBERS);
    let mut unused = transaction.writer.get::<Reservations>(&key)?.unwrap_or_default();
    if !unused.remove(inode.0) {
        return Err(FsError::Stale.into());
    }
    if unused == NumberBlock::default() {
        transaction.writer.count_block(token, u64::saturating_sub)?;
    }
    transaction.writer.put_or_remove::<Reservations>(&key, &unused);
    Ok(())
}
