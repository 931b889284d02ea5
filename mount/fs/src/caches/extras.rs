//! The cached extended attributes and link targets of inodes ([`Extras`]). This module does no I/O.
//!
//! Invariant: extras are used only with attributes that have the same ctime. They are therefore valid exactly
//! as long as those are, in whatever order replies and recalls arrive.

use std::sync::Arc;

use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use quorumfs_proto::extras::Extras;
use quorumfs_proto::{AclKind, Attributes, InodeNumber, Timestamp};

/// Maximum memory for extras: enough for an ACL and a small attribute on most inodes whose attributes are
/// cached.
const BYTES_MAX: usize = 16 << 20;
/// Approximate memory for an entry, without its extras.
const ENTRY_BYTES: usize = 128;
/// The number of distinct ACLs that are remembered in order to share their memory.
const SHARED_ACLS_MAX: usize = 256;

#[derive(Clone)]
struct ByBytes;

impl Weighter<InodeNumber, (Timestamp, Arc<Extras>)> for ByBytes {
    fn weight(&self, _: &InodeNumber, (_, extras): &(Timestamp, Arc<Extras>)) -> u64 {
        (ENTRY_BYTES + extras.bytes()) as u64
    }
}

/// The extras of inodes, each with the ctime to which they belong.
pub struct ExtrasCache {
    inodes: Cache<InodeNumber, (Timestamp, Arc<Extras>), ByBytes>,
    acls: Cache<bytes::Bytes, bytes::Bytes>,
}

impl Default for ExtrasCache {
    fn default() -> ExtrasCache {
        ExtrasCache {
            inodes: super::by_inode_bytes(BYTES_MAX, 2 * ENTRY_BYTES, ByBytes),
            acls: Cache::new(SHARED_ACLS_MAX),
        }
    }
}

impl ExtrasCache {
    /// Returns the extras of the inode that has these `attributes`, if they are known.
    pub fn get(&self, attributes: &Attributes) -> Option<Arc<Extras>> {
        if !attributes.has_extras() {
            return Some(Arc::default());
        }
        let (ctime, extras) = self.inodes.get(&attributes.inode)?;
        // A write removes the file capabilities, which is the only change that is not announced.
        let is_current = *ctime == attributes.ctime && extras.xattrs.len() == attributes.xattr_count as usize;
        is_current.then(|| Arc::clone(extras))
    }

    /// Caches extras from the leader, unless later ones are known.
    pub fn offer(&mut self, inode: InodeNumber, ctime: Timestamp, extras: Extras) {
        if self.inodes.peek(&inode).is_none_or(|(known, _)| *known <= ctime) {
            self.set(inode, ctime, extras);
        }
    }

    pub fn set(&mut self, inode: InodeNumber, ctime: Timestamp, mut extras: Extras) {
        for (name, value) in &mut extras.xattrs {
            if let Some(acl) = value
                && AclKind::of(name).is_some()
            {
                match self.acls.get(acl) {
                    Some(shared) => *acl = shared.clone(),
                    None => self.acls.insert(acl.clone(), acl.clone()),
                }
            }
        }
        extras.xattrs.shrink_to_fit();
        self.inodes.insert(inode, (ctime, Arc::new(extras)));
    }

    /// Keeps the extras across a change by this mount, which has left them as they were `before`.
    pub fn carry_over(&mut self, before: Option<&Attributes>, after: &Attributes) {
        if let Some((_, (ctime, extras))) = self.inodes.remove(&after.inode)
            && before.is_some_and(|before| before.ctime == ctime)
        {
            self.inodes.insert(after.inode, (after.ctime, extras));
        }
    }

    pub fn forget(&mut self, inode: InodeNumber) {
        self.inodes.remove(&inode);
    }
}
