//! The small extended attributes and the link target of an inode, which the leader sends along with its
//! attributes.
//!
//! Invariant: every change of them advances the inode's ctime, so an inode number and a ctime identify them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::query::{Query, Reply};
use crate::{Attributes, FileKind, FsError, InodeNumber, SymlinkTarget, Timestamp, XattrName};

/// Maximum number of extended attributes of an inode that has extras.
pub const XATTRS_MAX: u32 = 32;
/// Maximum size of the values in the extras of one inode.
pub const VALUES_BYTES_MAX: usize = 2 << 10;
/// Approximate memory for a name and a value, without their bytes.
const XATTR_BYTES: usize = 96;

/// The extras of one inode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extras {
    /// All extended attributes, sorted by name. A value that did not fit is `None`.
    pub xattrs: Vec<(XattrName, Option<Bytes>)>,
    /// The target of a symbolic link.
    pub target: Option<SymlinkTarget>,
}

/// The extras that an inode had at one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeExtras {
    /// The inode number.
    pub inode: InodeNumber,
    /// The inode's ctime at that time.
    pub ctime: Timestamp,
    /// Its extras.
    pub extras: Extras,
}

impl Attributes {
    /// Whether the inode has extended attributes or a link target.
    pub fn has_extras(&self) -> bool {
        self.xattr_count > 0 || self.kind == FileKind::Symlink
    }
}

impl Extras {
    /// Returns the value of an extended attribute, or `None` if it is not among the extras.
    pub fn xattr(&self, name: &XattrName) -> Option<Result<Bytes, FsError>> {
        match self.position(name) {
            Ok(at) => self.xattrs[at].1.clone().map(Ok),
            Err(_) => Some(Err(FsError::NoAttribute)),
        }
    }

    /// Adds or replaces an extended attribute, without its value if that does not fit. Returns whether it
    /// existed.
    pub fn set(&mut self, name: &XattrName, value: &Bytes) -> bool {
        let existed = self.remove(name);
        let values = self.xattrs.iter().flat_map(|(_, value)| value);
        let fits = values.map(Bytes::len).sum::<usize>() + value.len() <= VALUES_BYTES_MAX;
        let (Ok(at) | Err(at)) = self.position(name);
        self.xattrs
            .insert(at, (name.clone(), fits.then(|| value.clone())));
        existed
    }

    /// Removes an extended attribute. Returns whether it existed.
    pub fn remove(&mut self, name: &XattrName) -> bool {
        self.position(name).map(|at| self.xattrs.remove(at)).is_ok()
    }

    /// Returns the reply to `query`, if these extras of its inode contain it.
    pub fn answer(&self, query: &Query) -> Option<Result<Reply, FsError>> {
        match query {
            Query::GetXattr { name, .. } => Some(self.xattr(name)?.map(Reply::XattrValue)),
            Query::ListXattrs { .. } => {
                let names = self.xattrs.iter().map(|(name, _)| name.clone());
                Some(Ok(Reply::XattrNames(names.collect())))
            }
            Query::ReadLink { .. } => self.target.clone().map(Reply::Target).map(Ok),
            _ => None,
        }
    }

    /// Returns the approximate size in memory, which exceeds the size in a message.
    pub fn bytes(&self) -> usize {
        let xattrs = self.xattrs.iter();
        let xattrs = xattrs
            .map(|(name, value)| XATTR_BYTES + name.as_bytes().len() + value.as_ref().map_or(0, Bytes::len));
        xattrs.sum::<usize>() + self.target.as_ref().map_or(0, |target| target.as_bytes().len())
    }

    fn position(&self, name: &XattrName) -> Result<usize, usize> {
        self.xattrs.binary_search_by(|(other, _)| other.cmp(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_value_is_unknown_not_absent() {
        let [small, large, absent] = ["user.a", "user.b", "user.c"].map(|name| XattrName::new(name).unwrap());
        let mut extras = Extras::default();
        assert!(!extras.set(&large, &vec![0; VALUES_BYTES_MAX + 1].into()));
        assert!(!extras.set(&small, &"value".into()));
        assert_eq!(extras.xattr(&small), Some(Ok("value".into())));
        assert_eq!(extras.xattr(&large), None);
        assert_eq!(extras.xattr(&absent), Some(Err(FsError::NoAttribute)));
        assert!(extras.set(&large, &"short".into()));
        assert_eq!(extras.xattr(&large), Some(Ok("short".into())));
    }
}
