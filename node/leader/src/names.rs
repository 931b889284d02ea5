//! Shared and exclusive locks on directory entry names.
//!
//! A command that finds an inode by name first recalls that inode's write lease, and is applied later. If
//! another command rebound the name in between, the first command would act on a different inode, whose
//! deferred changes would be lost. Such a command therefore locks its names exclusively from the lookup until
//! it is applied.
//!
//! The caller decides which names a command needs.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::mem::DropGuard;

use parking_lot::Mutex;
use quorumfs_proto::{InodeNumber, Name};
use tokio::sync::Notify;

/// A name in a directory.
type Key = (InodeNumber, Name);

/// The table of name locks.
#[derive(Debug, Default)]
pub struct NamesInUse {
    names: Mutex<HashMap<Key, Users>>,
    released: Notify,
}

/// The holders of a name lock.
#[derive(Debug)]
struct Users {
    count: u32,
    /// Whether the lock is exclusive, because its command finds an inode by this name.
    alone: bool,
}

impl NamesInUse {
    /// Waits until `names` can be locked: exclusively if `alone` is set, otherwise shared. Dropping the
    /// result unlocks them.
    pub async fn take(&self, mut names: Vec<Key>, alone: bool) -> impl Drop + Send + use<'_> {
        names.sort();
        names.dedup();
        loop {
            // Subscribe before trying, so that no release is missed.
            let released = self.released.notified();
            if self.try_take(&names, alone) {
                return DropGuard::new(names, |names| self.release(names));
            }
            released.await;
        }
    }

    /// Locks all of the names or none, which prevents deadlocks.
    fn try_take(&self, names: &[Key], alone: bool) -> bool {
        let mut used = self.names.lock();
        let is_free = |name: &Key| used.get(name).is_none_or(|users| !alone && !users.alone);
        if !names.iter().all(is_free) {
            return false;
        }
        for name in names {
            used.entry(name.clone())
                .or_insert(Users { count: 0, alone })
                .count += 1;
        }
        true
    }

    fn release(&self, names: Vec<Key>) {
        let mut used = self.names.lock();
        for name in names {
            if let Entry::Occupied(mut users) = used.entry(name) {
                users.get_mut().count -= 1;
                if users.get().count == 0 {
                    users.remove();
                }
            }
        }
        drop(used);
        self.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn names(texts: &[&str]) -> Vec<Key> {
        let name = |text: &&str| (InodeNumber(7), Name::new(text.to_string()).unwrap());
        texts.iter().map(name).collect()
    }

    #[tokio::test]
    async fn directory_move_locks_names_exclusively() {
        let used = NamesInUse::default();
        let one = used.take(names(&["a"]), false).await;
        let other = used.take(names(&["a", "b"]), false).await;
        let mut moves = std::pin::pin!(used.take(names(&["b", "c", "b"]), true));
        assert!(moves.as_mut().now_or_never().is_none(), "b is in use");
        assert!(
            used.take(names(&["c"]), true).now_or_never().is_some(),
            "it holds nothing meanwhile"
        );
        drop(one);
        assert!(moves.as_mut().now_or_never().is_none());
        drop(other);
        let moved = moves.await;
        assert!(used.take(names(&["a"]), true).now_or_never().is_some());
        let mut waits = std::pin::pin!(used.take(names(&["c"]), false));
        assert!(waits.as_mut().now_or_never().is_none(), "c is being moved");
        drop(moved);
        drop(waits.await);
        assert!(used.names.lock().is_empty());
    }
}
