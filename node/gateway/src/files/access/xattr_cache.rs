//! The ACLs and tokens' marks that the node has read, so that a path costs one query at any depth.
//!
//! Invariant: the absence of an attribute is trusted only while its inode is unchanged.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorumfs_proto::{Attributes, FsError, InodeNumber, Query, Timestamp, XattrName};

use super::Access;
use crate::files::error::CallError;

/// The maximum number of cached extended attributes, of up to 4 KiB each.
const CACHED_MAX: usize = 1024;

/// The extended attributes that decide on access.
#[derive(Default)]
pub(crate) struct XattrCache(Mutex<BTreeMap<(InodeNumber, XattrName), CachedXattr>>);

struct CachedXattr {
    value: Option<Bytes>,
    /// The ctime of the inode, which every change of the value increases.
    ctime: Timestamp,
    read_at: Instant,
}

impl CachedXattr {
    fn is_usable(&self, inode: &Attributes, age_max: Duration) -> bool {
        self.ctime == inode.ctime || (self.value.is_some() && self.read_at.elapsed() < age_max)
    }
}

impl Access {
    /// Returns an extended attribute. A value that is younger than `age_max` is used even if the inode has
    /// changed.
    pub(super) async fn cached_xattr(
        &self,
        inode: &Attributes,
        name: XattrName,
        age_max: Duration,
    ) -> Result<Option<Bytes>, CallError> {
        if inode.xattr_count == 0 {
            return Ok(None);
        }
        let cache = &self.caller.service.access_xattrs.0;
        let key = (inode.inode, name.clone());
        if let Some(cached) = cache.lock().get(&key)
            && cached.is_usable(inode, age_max)
        {
            return Ok(cached.value.clone());
        }
        let read_at = Instant::now();
        let value = match self.ask(Query::xattr(inode.inode, name)).await {
            Err(CallError::Rejected(FsError::NoAttribute)) => None,
            // A slice would keep the whole message in memory.
            value => Some(Bytes::copy_from_slice(&value?)),
        };
        let cached = CachedXattr {
            value: value.clone(),
            ctime: inode.ctime,
            read_at,
        };
        let mut cache = cache.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(key, cached);
        Ok(value)
    }
}
