//! The rows of `xattrs` that are not extended attributes.
//!
//! Invariants:
//! - A hidden row is not counted in `xattr_count`, and no query or operation on extended attributes reaches
//!   it.
//! - Its name sorts after all others, so that the count stays correct while an inode is freed in steps.

use quorumfs_proto::{InodeNumber, XattrName};

/// A hidden row of an inode.
#[derive(Clone, Copy)]
pub(crate) enum HiddenRow {
    /// The record of an S3 object, or the mark of an implicit directory.
    Object,
    /// The parts that belong to the record.
    Parts,
    /// The number of names of a file within each boundary other than its own.
    Links,
}

impl HiddenRow {
    fn name(self) -> &'static [u8] {
        match self {
            HiddenRow::Object => b"\xffobject",
            HiddenRow::Parts => b"\xffparts",
            HiddenRow::Links => b"\xfflinks",
        }
    }

    pub(crate) fn has_name(name: &XattrName) -> bool {
        [HiddenRow::Object, HiddenRow::Parts, HiddenRow::Links]
            .map(HiddenRow::name)
            .contains(&name.as_bytes())
    }

    pub(crate) fn key(self, inode: InodeNumber) -> (InodeNumber, XattrName) {
        (inode, XattrName::new(self.name()).expect("all names are valid"))
    }
}
