//! Inodes that applications on this mount have recently looked up and may be about to open.
//!
//! A call by name is two requests: a lookup, then an open (or a stat, a chmod, …) of that inode. If another
//! session removes the inode's last name in between, the call must not fail, because the name referred to it
//! when the call began. So the cluster is told to keep recently looked-up inodes, and they can be opened
//! without a name. Every open of a file that is replaced again and again then sees one complete version.
//!
//! If a creation fails because the file exists, the kernel repeats the lookup. For the thread that tried to
//! create it, that lookup returns the existing file even if it has been unlinked meanwhile. Only that one
//! lookup does: the open may end without a request (EACCES, EISDIR), and later lookups of the thread must be
//! current.
//!
//! Invariant: an inode that was reported to the cluster as not in use is not opened afterwards.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use parking_lot::Mutex;
use quorumfs_proto::{Attributes, InodeNumber};

/// Maximum number of inodes in each half of a set. Beyond that, the older half is dropped earlier.
const INODES_MAX: usize = 64 << 10;

/// Maximum time from a failed creation to the repeated lookup, which may wait for other changes of the
/// directory.
const EXISTING_MS_MAX: u64 = 5_000;

/// Minimum time for which a file stays doubted: far longer than the leader takes to decide a removal and
/// recall its leases.
const DOUBTED_MS: u64 = 60_000;

/// Maximum number of threads with a failed creation.
const EXISTING_MAX: usize = 1024;

/// The kernel's id of the thread that makes a call; 0 if unknown.
pub type ThreadId = u32;

/// A set of inodes that forgets each after some time.
#[derive(Debug)]
struct RecentSet {
    newer: HashSet<InodeNumber, RandomState>,
    older: HashSet<InodeNumber, RandomState>,
    since: Instant,
    /// The time after which the halves are rotated. An inode is kept at least this long, unless the set
    /// overflows.
    kept: Duration,
}

impl RecentSet {
    fn new(kept_ms: u64) -> RecentSet {
        RecentSet {
            newer: HashSet::default(),
            older: HashSet::default(),
            since: Instant::now(),
            kept: Duration::from_millis(kept_ms),
        }
    }

    fn rotate(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.since);
        if age >= self.kept || self.newer.len() >= INODES_MAX {
            self.older = std::mem::take(&mut self.newer);
            self.since = now;
        }
        if age >= 2 * self.kept {
            self.older.clear();
        }
    }

    fn insert(&mut self, inode: InodeNumber, now: Instant) {
        self.rotate(now);
        self.newer.insert(inode);
    }

    fn contains(&mut self, inode: InodeNumber, now: Instant) -> bool {
        self.rotate(now);
        self.newer.contains(&inode) || self.older.contains(&inode)
    }

    fn remove(&mut self, inodes: &[InodeNumber]) {
        for inode in inodes {
            self.newer.remove(inode);
            self.older.remove(inode);
        }
    }
}

/// The existing file that a failed creation found.
#[derive(Debug)]
struct ExistingFile {
    attributes: Attributes,
    /// The parent and name, until the lookup is repeated. After that, the entry only allows the inode to be
    /// opened.
    name: Option<(InodeNumber, Vec<u8>)>,
    /// Time of the creation, or of the repeated lookup.
    at: Instant,
}

/// The recent lookups and failed creations of a mount. The lock is held for one access.
#[derive(Debug)]
pub(crate) struct RecentLookups {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    looked_up: RecentSet,
    revoked: RecentSet,
    /// Files that a late change of another mount may be about to remove, on this mount's word that it does
    /// not use them.
    doubted: RecentSet,
    existing: HashMap<ThreadId, ExistingFile>,
    opens_need_lookup: bool,
}

impl ExistingFile {
    fn is_young(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.at) < Duration::from_millis(EXISTING_MS_MAX)
    }
}

impl State {
    fn is_existing(&self, inode: InodeNumber, now: Instant) -> bool {
        let is_it = |found: &ExistingFile| found.attributes.inode == inode && found.is_young(now);
        self.existing.values().any(is_it)
    }

    /// Whether `inode` was looked up recently and not revoked since.
    fn is_recent(&mut self, inode: InodeNumber, now: Instant) -> bool {
        let is_looked_up = self.looked_up.contains(inode, now) || self.is_existing(inode, now);
        is_looked_up && !self.revoked.contains(inode, now)
    }
}

impl RecentLookups {
    /// Creates an empty table that keeps inodes for at least `kept_ms`, unless it overflows.
    pub(crate) fn new(kept_ms: u64) -> RecentLookups {
        RecentLookups {
            state: Mutex::new(State {
                looked_up: RecentSet::new(kept_ms),
                revoked: RecentSet::new(kept_ms.max(EXISTING_MS_MAX)),
                doubted: RecentSet::new(DOUBTED_MS),
                existing: HashMap::new(),
                opens_need_lookup: true,
            }),
        }
    }

    pub(crate) fn add(&self, inode: InodeNumber) {
        self.state.lock().looked_up.insert(inode, Instant::now());
    }

    /// Allows opens of all inodes that are not revoked. This is for a mount that holds every inode that its
    /// kernel uses: the kernel opens a bind-mounted file or an O_PATH descriptor without a lookup, possibly
    /// before the cluster has polled for it.
    pub(crate) fn allow_opens_without_lookup(&self) {
        self.state.lock().opens_need_lookup = false;
    }

    /// Whether `inode` can be opened although it has no name and is not open here.
    pub(crate) fn may_open(&self, inode: InodeNumber) -> bool {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.opens_need_lookup {
            state.is_recent(inode, now)
        } else {
            !state.revoked.contains(inode, now)
        }
    }

    /// Returns the `inodes` for which no lookup or open is expected after a failed creation.
    pub(crate) fn without_existing(&self, mut inodes: Vec<InodeNumber>) -> Vec<InodeNumber> {
        let state = self.state.lock();
        let now = Instant::now();
        inodes.retain(|inode| !state.is_existing(*inode, now));
        inodes
    }

    /// Returns the `inodes` that were not looked up recently or were revoked since.
    pub(crate) fn not_recent(&self, inodes: &[InodeNumber]) -> Vec<InodeNumber> {
        let mut state = self.state.lock();
        let now = Instant::now();
        inodes
            .iter()
            .filter(|inode| !state.is_recent(**inode, now))
            .copied()
            .collect()
    }

    /// Forbids further opens of `inodes`.
    pub(crate) fn revoke(&self, inodes: &[InodeNumber]) {
        let mut state = self.state.lock();
        let now = Instant::now();
        for inode in inodes {
            state.revoked.insert(*inode, now);
        }
    }

    pub(crate) fn is_revoked(&self, inode: InodeNumber) -> bool {
        self.state.lock().revoked.contains(inode, Instant::now())
    }

    /// Undoes [`RecentLookups::revoke`].
    pub(crate) fn restore(&self, inodes: &[InodeNumber]) {
        self.state.lock().revoked.remove(inodes);
    }

    /// Records that opens of `files` must first ask the leader whether they still exist.
    pub(crate) fn doubt(&self, files: &[InodeNumber]) {
        let mut state = self.state.lock();
        let now = Instant::now();
        files.iter().for_each(|file| state.doubted.insert(*file, now));
    }

    /// Undoes [`RecentLookups::doubt`].
    pub(crate) fn trust(&self, files: &[InodeNumber]) {
        self.state.lock().doubted.remove(files);
    }

    pub(crate) fn is_doubted(&self, file: InodeNumber) -> bool {
        self.state.lock().doubted.contains(file, Instant::now())
    }

    /// Records that `caller` could not create `name` because it refers to the inode of `attributes`.
    pub(crate) fn record_existing(
        &self,
        caller: ThreadId,
        parent: InodeNumber,
        name: &[u8],
        attributes: Attributes,
    ) {
        let mut state = self.state.lock();
        let at = Instant::now();
        // Removes expired entries; most threads never come back for theirs.
        state.existing.retain(|_, found| found.is_young(at));
        if caller != 0 && state.existing.len() < EXISTING_MAX {
            let found = ExistingFile {
                attributes,
                name: Some((parent, name.to_vec())),
                at,
            };
            state.existing.insert(caller, found);
        }
    }

    /// Returns the file that prevented `caller` from creating `name`. Each record is returned only once, and
    /// only until it expires.
    pub(crate) fn take_existing(
        &self,
        caller: ThreadId,
        parent: InodeNumber,
        name: &[u8],
    ) -> Option<Attributes> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let found = state.existing.get_mut(&caller)?;
        let (own_parent, own_name) = found.name.as_ref()?;
        if *own_parent != parent || own_name != name || !found.is_young(now) {
            return None;
        }
        // The entry stays for the open, which follows immediately or not at all.
        found.name = None;
        found.at = now;
        Some(found.attributes.clone())
    }

    /// Forgets the failed creation of `caller`, because that thread has sent another request.
    pub(crate) fn forget_existing(&self, caller: ThreadId) {
        let mut state = self.state.lock();
        if !state.existing.is_empty() {
            state.existing.remove(&caller);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT_MS: u64 = 2_000;

    #[test]
    fn recent_lookup_can_be_opened() {
        let mut recent = RecentSet::new(KEPT_MS);
        let start = recent.since;
        let inode = InodeNumber(7);
        let after = |ms| start + Duration::from_millis(ms);
        recent.insert(inode, after(KEPT_MS - 1));
        assert!(recent.contains(inode, after(KEPT_MS)));
        assert!(recent.contains(inode, after(2 * KEPT_MS - 1)));
        assert!(!recent.contains(inode, after(2 * KEPT_MS)));
        recent.insert(inode, after(3 * KEPT_MS));
        assert!(!recent.contains(inode, after(9 * KEPT_MS)), "it has expired");

        let looked_up = RecentLookups::new(KEPT_MS);
        assert!(!looked_up.may_open(inode));
        looked_up.add(inode);
        assert!(looked_up.may_open(inode));
        assert!(looked_up.not_recent(&[inode]).is_empty());
        looked_up.revoke(&[inode]);
        assert!(!looked_up.may_open(inode));
        assert_eq!(looked_up.not_recent(&[inode]), [inode]);
        looked_up.restore(&[inode]);
        assert!(looked_up.may_open(inode));
    }

    #[test]
    fn recorded_inodes_are_bounded() {
        let mut recent = RecentSet::new(KEPT_MS);
        let now = recent.since;
        for inode in 0..5 * INODES_MAX as u64 {
            recent.insert(InodeNumber(inode), now);
        }
        assert!(recent.newer.len() + recent.older.len() <= 2 * INODES_MAX);
        assert!(recent.contains(InodeNumber(4 * INODES_MAX as u64), now));
    }
}
