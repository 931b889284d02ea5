//! Applies operations on WebDAV path locks ([`quorumfs_proto::path_lock`]).
//!
//! A lock ends when it expires or when its path no longer exists, since mounts remove and rename files regardless of path locks.
//! Ended locks are ignored. Their rows are deleted when another lock is acquired or an ancestor directory is removed.

use quorumfs_proto::lock::LockMode;
use quorumfs_proto::path_lock::{LockToken, PathLock, PathLockAction, PathUse};
use quorumfs_proto::{FsError, InodeNumber, Name, OperationResult};

use super::super::fault::Failure;
use super::super::limits::PATH_LOCKS_MAX;
use super::super::overlay::KeyRange;
use super::super::tables::{DirentKey, Dirents, PathLocks, RowOf, Rows as _};
use super::transaction::Transaction;

/// Selects which of the locks on a path are relevant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Concerning {
    All,
    /// Only recursive locks.
    Covering,
}

impl Transaction<'_> {
    pub(super) fn change_path_locks(
        &mut self,
        path: &Vec<Name>,
        action: &PathLockAction,
    ) -> Result<OperationResult, Failure> {
        let mut here = self.living_locks(path, Concerning::All)?;
        match action {
            PathLockAction::Take(lock) => {
                let is_free = |others: &[PathLock]| {
                    let is_shared = |other: &PathLock| other.mode == LockMode::Shared;
                    others.is_empty() || lock.mode == LockMode::Shared && others.iter().all(is_shared)
                };
                let mut others = vec![here.clone()];
                for names in 0..path.len() {
                    others.push(self.living_locks(&path[..names], Concerning::Covering)?);
                }
                if lock.covers_below {
                    others.extend(self.locks_below(path)?.into_iter().map(|(_, locks)| locks));
                }
                if !others.iter().all(|others| is_free(others)) {
                    return Err(FsError::WouldBlock.into());
                }
                self.forget_ended_locks()?;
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
        self.put_path_locks(path, &here);
        Ok(OperationResult::Done)
    }

    /// Checks that no lock forbids `change` for the holder of `tokens`, and releases the locks on the paths that the change
    /// removes.
    pub(super) fn require_unlocked(
        &mut self,
        path: &Vec<Name>,
        change: PathUse,
        tokens: &[LockToken],
    ) -> Result<(), Failure> {
        // Any one holder of a shared lock may make the change.
        let permits =
            |locks: &[PathLock]| locks.is_empty() || locks.iter().any(|lock| tokens.contains(&lock.token));
        let here = self.living_locks(path, Concerning::All)?;
        let mut is_permitted = permits(&here);
        for names in 0..path.len() {
            let is_directory = names + 1 == path.len();
            let concerning = match change {
                PathUse::Adds | PathUse::Replaces | PathUse::Removes if is_directory => Concerning::All,
                _ => Concerning::Covering,
            };
            is_permitted &= permits(&self.living_locks(&path[..names], concerning)?);
        }
        let below = match change {
            PathUse::Replaces | PathUse::Removes => self.locks_below(path)?,
            PathUse::Changes | PathUse::Adds => Vec::new(),
        };
        is_permitted &= below.iter().all(|(_, locks)| permits(locks));
        if !is_permitted {
            return Err(FsError::WouldBlock.into());
        }
        for (path, _) in below {
            self.writer.remove::<PathLocks>(&path);
        }
        if change == PathUse::Removes && !here.is_empty() {
            self.writer.remove::<PathLocks>(path);
        }
        Ok(())
    }

    /// Returns the active locks on a path.
    fn living_locks(&self, path: &[Name], concerning: Concerning) -> Result<Vec<PathLock>, Failure> {
        let locks = self.writer.get::<PathLocks>(&path.to_vec())?.unwrap_or_default();
        let mut locks = self.living(path, locks)?;
        locks.retain(|lock| concerning == Concerning::All || lock.covers_below);
        Ok(locks)
    }

    fn living(&self, path: &[Name], mut locks: Vec<PathLock>) -> Result<Vec<PathLock>, Failure> {
        locks.retain(|lock| lock.expires > self.now);
        if locks.is_empty() {
            return Ok(locks);
        }
        let mut at = InodeNumber::ROOT;
        for name in path {
            match self.writer.get::<Dirents>(&DirentKey::new(at, name))? {
                Some(entry) => at = entry.inode,
                None => return Ok(Vec::new()),
            }
        }
        Ok(locks)
    }

    /// Returns the active locks below a path, and deletes those that have ended.
    fn locks_below(&mut self, path: &Vec<Name>) -> Result<Vec<RowOf<PathLocks>>, Failure> {
        let within = KeyRange::prefix(&PathLocks::key(path));
        let mut living = Vec::new();
        for (below, locks) in self.writer.collect::<PathLocks>(within, usize::MAX)? {
            if below == *path {
                continue;
            }
            let left = self.living(&below, locks.clone())?;
            if left.len() < locks.len() {
                self.put_path_locks(&below, &left);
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
    fn forget_ended_locks(&mut self) -> Result<(), Failure> {
        let at_root = self.living_locks(&[], Concerning::All)?.len();
        let below: usize = self
            .locks_below(&Vec::new())?
            .iter()
            .map(|(_, locks)| locks.len())
            .sum();
        match at_root + below < PATH_LOCKS_MAX {
            true => Ok(()),
            false => Err(FsError::NoLocks.into()),
        }
    }

    fn put_path_locks(&mut self, path: &Vec<Name>, locks: &Vec<PathLock>) {
        match locks.is_empty() {
            true => self.writer.remove::<PathLocks>(path),
            false => self.writer.put::<PathLocks>(path, locks),
        }
    }
}
