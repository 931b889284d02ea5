//! Decides how long the kernel may cache names and attributes, and invalidates them when a lease is recalled.
//!
//! Attributes are cached for as long as their lease lasts. Names are cached for a fraction of a second, after
//! which the kernel looks them up again in the mount's memory. A recall is acknowledged only after the
//! kernel's copy is gone:
//!
//! - Replies are computed and sent under a shared lock. A recall takes that lock exclusively before it
//!   notifies the kernel, so a reply that predates the recall cannot arrive after the invalidation.
//! - Invalidating attributes needs no kernel lock, but invalidating a name needs the lock of its directory. A
//!   call that holds this lock may be waiting for another mount, which in turn waits for this recall. So only
//!   names that the kernel may have cached are invalidated, and if that blocks, the recall waits for them to
//!   expire instead ([`super::name_times`]).
//!
//! FUSE_NOTIFY_INC_EPOCH needs no lock, but is not used: it invalidates every name, and the kernel detaches
//! all mounts below an invalid name.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, Hash};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::fast::RandomState;
use fuser::INodeNo;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::limits::LEASE_MS;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::inode_map::InodeMap;
use super::name_times::NameTimes;
use super::notifications::Notifications;
use super::places::Places;
use super::snapshot_inodes::entrance_of;

/// Maximum number of keys in each generation of [`RecentKeys`], about 8 MiB. A full generation is assumed to
/// contain every key.
const RECENT_KEYS_MAX: usize = 512 << 10;

/// The remaining duration of the mount's leases.
pub trait KernelLeases: Send + Sync {
    /// Returns how long these attributes may be cached.
    fn on_attributes(&self, attributes: &Attributes) -> Duration;
    /// Returns how long the mapping from `name` to this inode may be cached.
    fn on_name(&self, parent: InodeNumber, name: &Name, inode: InodeNumber, kind: FileKind) -> Duration;
}

/// Tracks the names and attributes that the kernel may have cached.
pub struct KernelCaches {
    leases: Box<dyn KernelLeases>,
    inodes: InodeMap,
    places: Arc<Places>,
    /// Minimum cache time, which applies even without a lease (`cache_ms`).
    least: Duration,
    replying: RwLock<()>,
    names: Mutex<RecentKeys>,
    name_times: Mutex<NameTimes>,
    /// The inodes whose attributes the kernel may have cached.
    attributes: Mutex<RecentKeys>,
    hasher: RandomState,
}

/// A guard that is held while a reply is computed and sent.
pub struct ReplyGuard<'a> {
    caches: &'a KernelCaches,
    _lock: RwLockReadGuard<'a, ()>,
}

impl KernelCaches {
    pub fn new(
        leases: Box<dyn KernelLeases>,
        inodes: InodeMap,
        places: Arc<Places>,
        least: Duration,
    ) -> KernelCaches {
        KernelCaches {
            leases,
            inodes,
            places,
            least,
            replying: RwLock::new(()),
            names: Mutex::new(RecentKeys::new()),
            name_times: Mutex::default(),
            attributes: Mutex::new(RecentKeys::new()),
            hasher: RandomState::default(),
        }
    }

    /// Begins a reply that the kernel may cache.
    pub fn begin_reply(&self) -> ReplyGuard<'_> {
        ReplyGuard {
            caches: self,
            _lock: self.replying.read(),
        }
    }

    /// Invalidates the recalled attributes and names, and waits until they are gone. Returns the inodes under
    /// which the kernel caches no other names, so that their leases can be released.
    pub async fn forget(
        self: Arc<Self>,
        recalled: Vec<ChangedInode>,
        kernel: Arc<Notifications>,
    ) -> Vec<InodeNumber> {
        let caches = Arc::clone(&self);
        let attributes = quorumfs_runtime::blocking(move || {
            // Wait until the replies that predate the recall have been sent.
            drop(caches.replying.write());
            let mut names = Vec::new();
            let mut released = Vec::new();
            // Moving or removing a directory also changes its inode, so such a directory is among the
            // recalled inodes.
            let changed = recalled
                .iter()
                .map(|recalled| caches.inodes.to_kernel(recalled.inode));
            let directories: HashSet<_> = changed.filter_map(|inode| caches.places.place(inode)).collect();
            for recalled in recalled {
                let mut knows_names = false;
                for number in caches.places.numbers(caches.inodes.to_kernel(recalled.inode)) {
                    kernel.forget_attributes(number);
                    if !caches.may_be_cached(&number.0) {
                        continue;
                    }
                    knows_names |= caches.may_keep_names(number);
                    let told = recalled
                        .names
                        .iter()
                        .filter(|name| caches.may_be_cached(&(number.0, name)));
                    names.extend(told.map(|name| {
                        let name = Bytes::copy_from_slice(name.as_bytes());
                        let is_directory = directories.contains(&(number, name.clone()));
                        (number, name, is_directory)
                    }));
                }
                if !knows_names {
                    released.push(recalled.inode);
                }
            }
            (names, released, kernel)
        });
        // After a panic, wait for the kernel's entries to expire together with the leases.
        let Ok((names, released, kernel)) = attributes.await else {
            tokio::time::sleep(Duration::from_millis(LEASE_MS.into())).await;
            return Vec::new();
        };
        if names.is_empty() {
            return released;
        }
        let expiry = {
            let parents = names.iter().map(|(parent, ..)| *parent);
            self.name_times.lock().recalled(parents, Instant::now()).into()
        };
        let forgotten = quorumfs_runtime::blocking(move || {
            for (parent, name, is_directory) in names {
                if is_directory {
                    kernel.expire_name(parent, &name)
                } else {
                    kernel.forget_name(parent, &name)
                }
            }
        });
        // Wait for the invalidation or the expiry, whichever comes first. After a panic, only the expiry is
        // left.
        let invalidated = async {
            if forgotten.await.is_err() {
                std::future::pending().await
            }
        };
        let _ = tokio::time::timeout_at(expiry, invalidated).await;
        released
    }

    /// Invalidates all names and attributes. Returns false if some may stay cached until they expire.
    pub async fn forget_all(self: Arc<Self>, kernel: Arc<Notifications>) -> bool {
        let caches = Arc::clone(&self);
        let forgotten = quorumfs_runtime::blocking(move || {
            // Wait until earlier replies have been sent.
            drop(caches.replying.write());
            let Some(told) = caches.attributes.lock().all(Instant::now()) else {
                return false;
            };
            for inode in told {
                for number in caches.places.numbers(caches.inodes.to_kernel(InodeNumber(inode))) {
                    kernel.forget_attributes(number);
                }
            }
            true
        });
        // After a panic, the kernel's entries still expire together with the leases.
        let is_forgotten = forgotten.await.unwrap_or(false);
        let expiry = self.name_times.lock().all_expired();
        tokio::time::sleep_until(expiry.into()).await;
        is_forgotten
    }

    /// Records that a rename may move a cached entry to `name`. Call this before the rename is sent to the
    /// cluster, so that a concurrent recall invalidates the name. The kernel applies that invalidation after
    /// the rename.
    pub fn may_move(&self, parent: INodeNo, name: &Bytes) {
        if let Ok(name) = Name::new(name.clone()) {
            self.told(parent, &name);
            let hash = self.hasher.hash_one(moved_into(parent));
            self.names.lock().insert(hash, Instant::now());
        }
    }

    /// Whether the kernel may still use a cached name in `directory`. The directory's lease is needed for
    /// that long.
    fn may_keep_names(&self, directory: INodeNo) -> bool {
        !self.least.is_zero()
            || self.may_be_cached(&moved_into(directory))
            || self.name_times.lock().keeps_any(directory, Instant::now())
    }

    fn told(&self, parent: INodeNo, name: &Name) {
        let hashes = [
            self.hasher.hash_one(parent.0),
            self.hasher.hash_one((parent.0, name)),
        ];
        let mut names = self.names.lock();
        let now = Instant::now();
        hashes.into_iter().for_each(|hash| names.insert(hash, now));
    }

    /// Whether the kernel may have cached `name`, which is either a directory and a name, or a directory
    /// alone for any name in it.
    fn may_be_cached(&self, name: &impl Hash) -> bool {
        let hash = self.hasher.hash_one(name);
        self.names.lock().contains(hash, Instant::now())
    }
}

impl ReplyGuard<'_> {
    /// Returns how long the kernel may keep `attributes`.
    pub fn keep_attributes(&self, attributes: &Attributes) -> Duration {
        // A write can clear setuid or setgid without the kernel's knowledge (FUSE_HANDLE_KILLPRIV_V2).
        const PRIVILEGES: u16 = 0o6000;
        if attributes.kind == FileKind::File && attributes.mode & PRIVILEGES != 0 {
            return Duration::ZERO;
        }
        let kept = self
            .caches
            .leases
            .on_attributes(attributes)
            .max(self.caches.least);
        if !kept.is_zero() {
            let mut told = self.caches.attributes.lock();
            told.insert(attributes.inode.0, Instant::now());
        }
        kept
    }

    /// Returns how long the kernel may cache `name` in `parent`, and records the name for later recalls.
    pub fn keep_name(&self, parent: INodeNo, name: &[u8], attributes: &Attributes) -> Duration {
        let caches = self.caches;
        let snapshot = if caches.inodes.is_below_snapshots(attributes.inode) {
            attributes.inode.snapshot()
        } else {
            None
        };
        let directory = match (snapshot, entrance_of(parent)) {
            (None, _) => caches.inodes.to_cluster(parent),
            (Some(id), Some(_)) => Ok(InodeNumber(parent.0).in_snapshot(id)),
            // The kernel is not notified when a snapshot is deleted, so it must look up the snapshot's name
            // every time.
            (Some(_), None) => return Duration::ZERO,
        };
        let (Ok(directory), Ok(name)) = (directory, Name::new(Bytes::copy_from_slice(name))) else {
            return caches.least;
        };
        let covered = caches
            .leases
            .on_name(directory, &name, attributes.inode, attributes.kind);
        let kept = caches.name_times.lock().keep(parent, covered, Instant::now());
        let kept = kept.max(caches.least);
        if !kept.is_zero() {
            caches.told(parent, &name);
        }
        kept
    }
}

/// The key for a directory that was the target of a rename. The moved entry keeps its expiry, which
/// [`NameTimes`] does not know.
fn moved_into(directory: INodeNo) -> impl Hash {
    // No name contains a slash, so this differs from the keys of names and from that of the directory.
    (directory.0, "/")
}

/// The name hashes or inode numbers that were sent to the kernel within the last lease period. Older ones
/// have expired there.
struct RecentKeys {
    newer: HashSet<u64, RandomState>,
    older: HashSet<u64, RandomState>,
    since: Instant,
}

impl RecentKeys {
    fn new() -> RecentKeys {
        RecentKeys {
            newer: HashSet::default(),
            older: HashSet::default(),
            since: Instant::now(),
        }
    }

    fn rotate(&mut self, now: Instant) {
        const KEPT: Duration = Duration::from_millis(LEASE_MS as u64);
        let age = now.saturating_duration_since(self.since);
        if age >= KEPT {
            self.older = std::mem::take(&mut self.newer);
            self.since = now;
        }
        if age >= 2 * KEPT {
            self.older = HashSet::default();
        }
    }

    fn insert(&mut self, hash: u64, now: Instant) {
        self.rotate(now);
        if self.newer.len() < RECENT_KEYS_MAX {
            self.newer.insert(hash);
        }
    }

    /// Returns all keys, or `None` if the set has overflowed.
    fn all(&mut self, now: Instant) -> Option<Vec<u64>> {
        self.rotate(now);
        let is_complete = self.newer.len().max(self.older.len()) < RECENT_KEYS_MAX;
        is_complete.then(|| self.newer.union(&self.older).copied().collect())
    }

    fn contains(&mut self, hash: u64, now: Instant) -> bool {
        self.rotate(now);
        let is_in =
            |names: &HashSet<u64, RandomState>| names.len() >= RECENT_KEYS_MAX || names.contains(&hash);
        is_in(&self.newer) || is_in(&self.older)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_tracked_until_expiry() {
        let mut names = RecentKeys::new();
        let lease = Duration::from_millis(LEASE_MS.into());
        let start = names.since;
        names.insert(7, start + lease / 2);
        assert!(names.contains(7, start + lease));
        assert!(names.contains(7, start + lease * 3 / 2));
        assert!(!names.contains(8, start + lease * 3 / 2));
        assert!(!names.contains(7, start + 3 * lease));
    }

    #[test]
    fn with_too_many_names_all_count_as_told() {
        let mut names = RecentKeys::new();
        let now = names.since;
        for hash in 0..RECENT_KEYS_MAX as u64 + 10 {
            names.insert(hash, now);
        }
        assert_eq!(names.newer.len(), RECENT_KEYS_MAX);
        assert!(names.contains(u64::MAX, now));
    }
}
