//! What the kernel may keep of names and attributes, and how it is made to forget them.
//!
//! The kernel keeps an entry for the time that the answer allows: attributes as long as the leases last that cover them,
//! names for a fraction of a second, after which it asks again and is answered from memory. When the leader takes a lease
//! back, the kernel is told, and the recall is answered when the kernel has forgotten:
//!
//! - An answer is computed and written under a shared lock, and a recall takes the lock exclusively once before it tells
//!   the kernel. So no answer that was computed before the recall reaches the kernel after it.
//! - Attributes are invalidated without a lock of the kernel. A name needs the lock of its directory, which a call may hold
//!   that itself waits for another mount, which waits for this one. So only names that the kernel may know are invalidated,
//!   and if that takes long, they lapse by themselves ([`super::name_times`]).
//!
//! FUSE_NOTIFY_INC_EPOCH, which needs no lock, is not used: it makes every name of the mount invalid, and the kernel detaches
//! what is mounted below an invalid name.
//!
//! This module does not know requests and replies.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::fast::RandomState;
use fuser::INodeNo;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use quorumfs_proto::lease::RecalledInode;
use quorumfs_proto::limits::LEASE_MS;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::inode_map::InodeMap;
use super::name_times::NameTimes;
use super::notices::Notices;
use super::places::Places;
use super::snapshot_inodes::entrance_of;

/// Most numbers in each half of [`Told`], about 8 MiB; beyond it everything counts as told.
const TOLD_MAX: usize = 512 << 10;

/// The leases of the mount, as far as the kernel's caches need them.
pub trait KernelLeases: Send + Sync {
    /// Returns how long these attributes may be kept.
    fn on_attributes(&self, attributes: &Attributes) -> Duration;
    /// Returns how long `name` may be kept as a name of this inode.
    fn on_name(&self, parent: InodeNumber, name: &Name, inode: (InodeNumber, FileKind)) -> Duration;
}

/// See the module documentation.
pub struct KernelCaches {
    leases: Box<dyn KernelLeases>,
    inodes: InodeMap,
    /// The least time that the mount's user allows, even without a lease.
    least: Duration,
    answering: RwLock<()>,
    names: Mutex<Told>,
    name_times: Mutex<NameTimes>,
    /// The inodes whose attributes it was told.
    attributes: Mutex<Told>,
    hasher: RandomState,
}

/// Held while an answer is computed and written.
pub struct Answering<'a> {
    caches: &'a KernelCaches,
    _lock: RwLockReadGuard<'a, ()>,
}

impl KernelCaches {
    /// Makes the record of a mount whose user allows the kernel to keep everything for `least`.
    pub fn new(leases: Box<dyn KernelLeases>, inodes: InodeMap, least: Duration) -> KernelCaches {
        KernelCaches {
            leases,
            inodes,
            least,
            answering: RwLock::new(()),
            names: Mutex::new(Told::new()),
            name_times: Mutex::default(),
            attributes: Mutex::new(Told::new()),
            hasher: RandomState::default(),
        }
    }

    /// Begins an answer that the kernel may keep.
    pub fn answer(&self) -> Answering<'_> {
        Answering {
            caches: self,
            _lock: self.answering.read(),
        }
    }

    /// Makes the kernel forget what was recalled. Returns when it has, with the inodes of which it knows no other names.
    pub async fn forget(
        self: Arc<Self>,
        recalled: Vec<RecalledInode>,
        places: Arc<Places>,
        kernel: Arc<Notices>,
    ) -> Vec<InodeNumber> {
        let caches = Arc::clone(&self);
        let attributes = quorumfs_runtime::blocking(move || {
            // Answers that were computed before the recall have been written.
            drop(caches.answering.write());
            let (mut names, mut released) = (Vec::new(), Vec::new());
            // Whoever moves or removes a directory changes it, too.
            let changed = recalled
                .iter()
                .map(|recalled| caches.inodes.to_kernel(recalled.inode));
            let directories: HashSet<_> = changed.filter_map(|inode| places.place(inode)).collect();
            for recalled in recalled {
                let mut knows_names = false;
                for number in places.numbers(caches.inodes.to_kernel(recalled.inode)) {
                    kernel.forget_attributes(number);
                    if !caches.was_told(&number.0) {
                        continue;
                    }
                    knows_names |= caches.may_keep_names(number);
                    let told = recalled
                        .names
                        .iter()
                        .filter(|name| caches.was_told(&(number.0, name)));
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
        // After a panic nothing more can be done; the kernel's time-outs end with the leases.
        let Ok((names, released, kernel)) = attributes.await else {
            tokio::time::sleep(Duration::from_millis(LEASE_MS.into())).await;
            return Vec::new();
        };
        if names.is_empty() {
            return released;
        }
        let lapsed = {
            let parents = names.iter().map(|(parent, ..)| *parent);
            self.name_times.lock().recalled(parents, Instant::now())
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
        // Whichever is first. After a panic the names lapse, too.
        let _ = tokio::time::timeout_at(lapsed.into(), async {
            if forgotten.await.is_err() {
                std::future::pending::<()>().await;
            }
        })
        .await;
        released
    }

    /// Makes the kernel forget all names and attributes. Returns false if it may keep some until they expire.
    pub async fn forget_all(self: Arc<Self>, places: Arc<Places>, kernel: Arc<Notices>) -> bool {
        let caches = Arc::clone(&self);
        let forgotten = quorumfs_runtime::blocking(move || {
            // Answers that were computed before have been written.
            drop(caches.answering.write());
            let Some(told) = caches.attributes.lock().all(Instant::now()) else {
                return false;
            };
            for inode in told {
                for number in places.numbers(caches.inodes.to_kernel(InodeNumber(inode))) {
                    kernel.forget_attributes(number);
                }
            }
            true
        });
        // After a panic the kernel's time-outs end with the leases.
        let is_forgotten = forgotten.await.unwrap_or(false);
        let lapsed = self.name_times.lock().all_expired();
        tokio::time::sleep_until(lapsed.into()).await;
        is_forgotten
    }

    /// Notes that the kernel may give what it keeps of another name to `name`, by a rename. Must be called before the cluster
    /// renames anything: the kernel invalidates a name after a rename in progress.
    pub fn may_move(&self, parent: INodeNo, name: &Bytes) {
        if let Ok(name) = Name::new(name.clone()) {
            self.told(parent, &name);
            let hash = self.hasher.hash_one(MovedInto(parent.0));
            self.names.lock().insert(hash, Instant::now());
        }
    }

    /// Whether the kernel may still use a name that it was told in `directory`. Until it does not, the directory's lease is needed.
    fn may_keep_names(&self, directory: INodeNo) -> bool {
        !self.least.is_zero()
            || self.was_told(&MovedInto(directory.0))
            || self.name_times.lock().keeps_any(directory, Instant::now())
    }

    fn told(&self, parent: INodeNo, name: &Name) {
        let hashes = [
            self.hasher.hash_one(parent.0),
            self.hasher.hash_one((parent.0, name)),
        ];
        let (mut names, now) = (self.names.lock(), Instant::now());
        hashes.into_iter().for_each(|hash| names.insert(hash, now));
    }

    /// Whether the kernel may know `name`: a directory and a name in it, or a directory of which it knows any name.
    fn was_told(&self, name: &impl Hash) -> bool {
        let hash = self.hasher.hash_one(name);
        self.names.lock().contains(hash, Instant::now())
    }
}

impl Answering<'_> {
    /// Returns how long the kernel may keep `attributes`.
    pub fn keep_attributes(&self, attributes: &Attributes) -> Duration {
        // A write can drop set-user-id or set-group-id: the mount drops them (FUSE_HANDLE_KILLPRIV_V2) without the kernel's
        // knowledge.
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

    /// Returns how long the kernel may keep the name of the inode of `attributes` in its directory `parent`, and remembers
    /// that it may know the name.
    pub fn keep_name(&self, parent: INodeNo, name: &[u8], attributes: &Attributes) -> Duration {
        let caches = self.caches;
        let directory = match (attributes.inode.snapshot(), entrance_of(parent)) {
            (None, _) => caches.inodes.to_cluster(parent),
            (Some(id), Some(_)) => Ok(InodeNumber(parent.0).in_snapshot(id)),
            // The kernel is not told when a snapshot goes, so it asks for the way in each time.
            (Some(_), None) => return Duration::ZERO,
        };
        let (Ok(directory), Ok(name)) = (directory, Name::new(Bytes::copy_from_slice(name))) else {
            return caches.least;
        };
        let inode = (attributes.inode, attributes.kind);
        let covered = caches.leases.on_name(directory, &name, inode);
        let kept = caches.name_times.lock().keep(parent, covered, Instant::now());
        let kept = kept.max(caches.least);
        if !kept.is_zero() {
            caches.told(parent, &name);
        }
        kept
    }
}

/// The key of a directory into which a name was moved. That name brings its expiry along, which [`NameTimes`] does not know.
struct MovedInto(u64);

impl Hash for MovedInto {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // No name contains a slash, so this differs from the keys of names and from that of the directory.
        (self.0, "/").hash(state);
    }
}

/// What the kernel was told within the length of a lease: hashes of names, or numbers of inodes. What was not told for that
/// long has expired in the kernel.
struct Told {
    newer: HashSet<u64, RandomState>,
    older: HashSet<u64, RandomState>,
    since: Instant,
}

impl Told {
    fn new() -> Told {
        Told {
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
        if self.newer.len() < TOLD_MAX {
            self.newer.insert(hash);
        }
    }

    /// Returns everything that was told; `None` if it was too much to remember.
    fn all(&mut self, now: Instant) -> Option<Vec<u64>> {
        self.rotate(now);
        let is_complete = self.newer.len().max(self.older.len()) < TOLD_MAX;
        is_complete.then(|| self.newer.union(&self.older).copied().collect())
    }

    fn contains(&mut self, hash: u64, now: Instant) -> bool {
        self.rotate(now);
        let is_in = |names: &HashSet<u64, RandomState>| names.len() >= TOLD_MAX || names.contains(&hash);
        is_in(&self.newer) || is_in(&self.older)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_counts_as_told_for_as_long_as_the_kernel_may_keep_it() {
        let mut names = Told::new();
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
        let mut names = Told::new();
        let now = names.since;
        for hash in 0..TOLD_MAX as u64 + 10 {
            names.insert(hash, now);
        }
        assert_eq!(names.newer.len(), TOLD_MAX);
        assert!(names.contains(u64::MAX, now));
    }
}
