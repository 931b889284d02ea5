//! The names under which the kernel may cache each inode (its dentries).
//!
//! The kernel keeps an expired name, and with it the inode, until it needs the memory. To make it drop the
//! names of an inode that another mount has removed, the mount must know them. The mount must also know
//! whether a name refers to another inode by now, because invalidating that name would detach what is mounted
//! there.
//!
//! The record is bounded, and it tracks whether an inode's list of names may be incomplete. This module does
//! not talk to the kernel.

use std::hash::BuildHasher as _;

use foldhash::quality::RandomState;
use fuser::{INodeNo, RenameFlags};
use parking_lot::Mutex;
use quick_cache::unsync::Cache;

/// Maximum number of recorded inodes, and of names: about 10 MiB.
const RECORDS_MAX: usize = 64 << 10;

/// Maximum number of recorded names of one inode.
const NAMES_PER_INODE_MAX: usize = 8;

/// The kernel's number of a directory, and a name in that directory.
type Dentry<'a> = (INodeNo, &'a [u8]);

/// The names of one inode.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CachedNames {
    /// Each name with its directory.
    pub names: Vec<(INodeNo, Box<[u8]>)>,
    /// False if the kernel may cache other names of the inode.
    pub is_complete: bool,
}

/// The names that the kernel may have cached, by untagged inode number.
pub struct Dentries {
    tables: Mutex<Tables>,
}

struct Tables {
    by_inode: Cache<INodeNo, CachedNames>,
    /// The inode that each name refers to, by the hash of the directory and the name.
    by_name: Cache<u64, INodeNo>,
    hasher: RandomState,
}

impl Default for Dentries {
    fn default() -> Dentries {
        Dentries {
            tables: Mutex::new(Tables {
                by_inode: Cache::new(RECORDS_MAX),
                by_name: Cache::new(RECORDS_MAX),
                hasher: RandomState::default(),
            }),
        }
    }
}

impl Tables {
    fn insert(&mut self, dentry: Dentry<'_>, inode: INodeNo) {
        let (parent, name) = dentry;
        let hash = self.hasher.hash_one(dentry);
        if self.by_name.get(&hash) != Some(&inode) {
            self.remove(dentry);
            self.by_name.insert(hash, inode);
        }
        if let Some(mut cached) = self.by_inode.get_mut(&inode) {
            if cached.names.iter().any(|known| (known.0, &*known.1) == dentry) {
                return;
            }
            if cached.names.len() < NAMES_PER_INODE_MAX {
                cached.names.push((parent, name.into()));
            } else {
                cached.is_complete = false;
            }
            return;
        }
        let cached = CachedNames {
            names: vec![(parent, name.into())],
            is_complete: true,
        };
        self.by_inode.insert(inode, cached);
    }

    /// Removes a name, and returns the inode that it referred to.
    fn remove(&mut self, dentry: Dentry<'_>) -> Option<INodeNo> {
        let (_, inode) = self.by_name.remove(&self.hasher.hash_one(dentry))?;
        if let Some(mut cached) = self.by_inode.get_mut(&inode) {
            cached.names.retain(|known| (known.0, &*known.1) != dentry);
        }
        Some(inode)
    }
}

impl Dentries {
    /// Records a reply that maps `name` in `parent` to `inode`.
    pub fn record(&self, parent: INodeNo, name: &[u8], inode: INodeNo) {
        self.tables.lock().insert((parent, name), inode);
    }

    /// Returns the name of `inode` that was recorded last.
    pub fn latest_name(&self, inode: INodeNo) -> Option<(INodeNo, Box<[u8]>)> {
        self.tables.lock().by_inode.get(&inode)?.names.last().cloned()
    }

    /// Records a rename by this mount, after which the kernel moves its cached names without a lookup.
    pub fn rename(&self, from: Dentry<'_>, to: Dentry<'_>, flags: RenameFlags) {
        let mut tables = self.tables.lock();
        let moved = tables.remove(from);
        let replaced = tables.remove(to);
        if let Some(inode) = moved {
            tables.insert(to, inode);
        }
        if let Some(inode) = replaced
            && flags.contains(RenameFlags::RENAME_EXCHANGE)
        {
            tables.insert(from, inode);
        }
    }

    /// Removes and returns the names that still refer to `inode`. The caller must make the kernel drop them.
    pub fn take(&self, inode: INodeNo) -> CachedNames {
        let mut tables = self.tables.lock();
        let Tables {
            by_inode,
            by_name,
            hasher,
        } = &mut *tables;
        let Some(mut cached) = by_inode.get_mut(&inode) else {
            return CachedNames::default();
        };
        let mut names = std::mem::take(&mut cached.names);
        let recorded = names.len();
        // A name that has been evicted from `by_name` may have been replaced or renamed unnoticed.
        names.retain(|(parent, name)| {
            let hash = hasher.hash_one((*parent, &**name));
            by_name.get(&hash) == Some(&inode) && by_name.remove(&hash).is_some()
        });
        cached.is_complete &= names.len() == recorded;
        CachedNames {
            names,
            is_complete: cached.is_complete,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: INodeNo = INodeNo(2);
    const OLD: INodeNo = INodeNo(3);
    const NEW: INodeNo = INodeNo(4);

    fn complete(names: &[&str]) -> CachedNames {
        CachedNames {
            names: names
                .iter()
                .map(|name| (PARENT, name.as_bytes().into()))
                .collect(),
            is_complete: true,
        }
    }

    #[test]
    fn a_name_is_returned_once_and_only_for_its_latest_inode() {
        let dentries = Dentries::default();
        for (name, inode) in [("link", OLD), ("name", OLD), ("link", OLD), ("name", NEW)] {
            dentries.record(PARENT, name.as_bytes(), inode);
        }
        assert_eq!(dentries.take(OLD), complete(&["link"]));
        assert_eq!(dentries.take(OLD), complete(&[]));
        assert_eq!(dentries.take(NEW), complete(&["name"]));
    }

    #[test]
    fn names_follow_renames() {
        for (flags, of_replaced) in [
            (RenameFlags::empty(), &[][..]),
            (RenameFlags::RENAME_EXCHANGE, &["from"]),
        ] {
            let dentries = Dentries::default();
            dentries.record(PARENT, b"from", NEW);
            dentries.record(PARENT, b"to", OLD);
            dentries.rename((PARENT, b"from"), (PARENT, b"to"), flags);
            assert_eq!(dentries.take(NEW), complete(&["to"]));
            assert_eq!(dentries.take(OLD), complete(of_replaced));
        }
    }

    #[test]
    fn a_record_that_lacks_names_says_so() {
        let dentries = Dentries::default();
        assert!(!dentries.take(OLD).is_complete);
        for number in 0..=NAMES_PER_INODE_MAX {
            dentries.record(PARENT, number.to_string().as_bytes(), OLD);
        }
        let cached = dentries.take(OLD);
        assert_eq!(
            (cached.names.len(), cached.is_complete),
            (NAMES_PER_INODE_MAX, false)
        );
    }
}
