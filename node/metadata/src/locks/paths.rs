//! Applies operations on WebDAV path locks ([`quorumfs_proto::path_lock`]).
//!
//! A lock ends when it expires, when its user is removed, or when its path no longer exists, since mounts
//! remove and rename files regardless of path locks. Ended locks are ignored. Their rows are deleted when
//! another lock is acquired or an ancestor directory is removed.

use quorumfs_proto::lock::LockMode;
use quorumfs_proto::path_lock::{LockToken, PathLock, PathLockAction, PathUse};
use quorumfs_proto::{FsError, InodeNumber, Name, OperationResult};

use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::limits::{PATH_LOCKS_MAX, level};
use crate::store::overlay::KeyRange;
use crate::tables::{DirentKey, Dirents, PathLocks, RowOf};
use crate::view::View;

impl View {
    /// Returns the name of the user `uid`, unless that user was removed.
    pub fn user_name(&self, uid: u32) -> Option<String> {
        self.summary.people.user_with(uid).map(String::from)
    }

    /// Whether the user who has taken `lock` was removed. Asking this each time also covers a lock that a
    /// lagging node has granted since.
    pub(crate) fn has_lost_user(&self, lock: &PathLock) -> bool {
        self.summary.feature_level >= level::LAPTOPS
            && lock.token.user().is_some_and(|uid| self.user_name(uid).is_none())
    }
}

/// Selects which of the locks on a path are relevant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Concerning {
    All,
    /// Only recursive locks.
    Covering,
}

pub(crate) fn change_path_locks(
    transaction: &mut Transaction,
    path: &Vec<Name>,
    action: &PathLockAction,
) -> Result<OperationResult, Failure> {
    let mut here = living_locks(transaction, path, Concerning::All)?;
    match action {
        PathLockAction::Take(lock) => {
            let mut others = here.clone();
            for names in 0..path.len() {
                others.extend(living_locks(transaction, &path[..names], Concerning::Covering)?);
            }
            if lock.covers_below {
                others.extend(
                    locks_below(transaction, path)?
                        .into_iter()
                        .flat_map(|(_, locks)| locks),
                );
            }
            if others
                .iter()
                .any(|other| lock.mode == LockMode::Exclusive || other.mode == LockMode::Exclusive)
            {
                return Err(FsError::WouldBlock.into());
            }
            forget_ended_locks(transaction)?;
            here.push(lock.clone());
        }
        PathLockAction::Extend { token, expires } => {
            let lock = here.iter_mut().find(|lock| lock.token == *token);
            lock.ok_or(FsError::NotFound)?.expires = *expires;
        }
        PathLockAction::Release { token } => {
            let before = here.len();
            here.retain(|lock| lock.token != *token);
            if here.len() == before {
                return Err(FsError::NotFound.into());
            }
        }
    }
    transaction.writer.put_or_remove::<PathLocks>(path, &here);
    Ok(OperationResult::Done)
}

/// Checks that no lock forbids `change` for the holder of `tokens`, and releases the locks on the paths that
/// the change removes.
pub(crate) fn require_unlocked(
    transaction: &mut Transaction,
    path: &Vec<Name>,
    change: PathUse,
    tokens: &[LockToken],
) -> Result<(), Failure> {
    // Any one holder of a shared lock may make the change.
    let permits =
        |locks: &[PathLock]| locks.is_empty() || locks.iter().any(|lock| tokens.contains(&lock.token));
    let here = living_locks(transaction, path, Concerning::All)?;
    let mut is_permitted = permits(&here);
    for names in 0..path.len() {
        let is_directory = names + 1 == path.len();
        let concerning = match change {
            PathUse::Adds | PathUse::Replaces | PathUse::Removes if is_directory => Concerning::All,
            _ => Concerning::Covering,
        };
        is_permitted &= permits(&living_locks(transaction, &path[..names], concerning)?);
    }
    let below = match change {
        PathUse::Replaces | PathUse::Removes => locks_below(transaction, path)?,
        PathUse::Changes | PathUse::Adds => Vec::new(),
    };
    is_permitted &= below.iter().all(|(_, locks)| permits(locks));
    if !is_permitted {
        return Err(FsError::WouldBlock.into());
    }
    for (path, _) in below {
        transaction.writer.remove::<PathLocks>(&path);
    }
    if change == PathUse::Removes && !here.is_empty() {
        transaction.writer.remove::<PathLocks>(path);
    }
    Ok(())
}

/// Returns the active locks on a path.
fn living_locks(
    transaction: &Transaction,
    path: &[Name],
    concerning: Concerning,
) -> Result<Vec<PathLock>, Failure> {
    let locks = transaction
        .writer
        .get::<PathLocks>(&path.to_vec())?
        .unwrap_or_default();
    let mut locks = only_living(transaction, path, locks)?;
    locks.retain(|lock| concerning == Concerning::All || lock.covers_below);
    Ok(locks)
}

fn only_living(
    transaction: &Transaction,
    path: &[Name],
    mut locks: Vec<PathLock>,
) -> Result<Vec<PathLock>, Failure> {
    locks.retain(|lock| lock.expires > transaction.now && !transaction.writer.has_lost_user(lock));
    if locks.is_empty() {
        return Ok(locks);
    }
    let mut at = InodeNumber::ROOT;
    for name in path {
        match transaction.writer.get::<Dirents>(&DirentKey::new(at, name))? {
            Some(entry) => at = entry.inode,
            None => return Ok(Vec::new()),
        }
    }
    Ok(locks)
}

/// Returns the active locks below a path, and deletes those that have ended.
fn locks_below(transaction: &mut Transaction, path: &Vec<Name>) -> Result<Vec<RowOf<PathLocks>>, Failure> {
    let within = KeyRange::prefix(path);
    let mut living = Vec::new();
    for (below, locks) in transaction.writer.collect::<PathLocks>(within, usize::MAX)? {
        if below == *path {
            continue;
        }
        let left = only_living(transaction, &below, locks.clone())?;
        if left.len() < locks.len() {
            transaction.writer.put_or_remove::<PathLocks>(&below, &left);
        }
        if !left.is_empty() {
            living.push((below, left));
        }
    }
    Ok(living)
}

/// Deletes the locks that have ended.
///
/// # Errors
/// [`FsError::NoLocks`] if the remaining locks have reached the limit.
fn forget_ended_locks(transaction: &mut Transaction) -> Result<(), Failure> {
    let at_root = living_locks(transaction, &[], Concerning::All)?.len();
    let below: usize = locks_below(transaction, &Vec::new())?
        .iter()
        .map(|(_, locks)| locks.len())
        .sum();
    match at_root + below < PATH_LOCKS_MAX {
        true => Ok(()),
        false => Err(FsError::NoLocks.into()),
    }
}
