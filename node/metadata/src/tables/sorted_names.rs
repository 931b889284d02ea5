//! The tables that index large directories by name. They are empty below feature level 19, and snapshots do
//! not preserve them.

use bytes::Bytes;
use quorumfs_proto::object::ObjectSummary;
use quorumfs_proto::{FileKind, InodeNumber, Name};
use serde::{Deserialize, Serialize};

use super::rows;

rows! {
    /// The directories that have an index. While it is being filled, the value is the key of the last entry
    /// that was copied.
    SortedDirectories(InodeNumber, Option<Bytes>),
    /// The key of the row of [`SortedNames`] that contains the summary of a file.
    SummarizedFiles(InodeNumber, (InodeNumber, Vec<u8>)),
    /// The entries of the directories that have an index: (directory, [`key_segment`]).
    SortedNames((InodeNumber, Vec<u8>), SortedEntry),
}

/// A directory entry in an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SortedEntry {
    pub(crate) inode: InodeNumber,
    pub(crate) kind: FileKind,
    /// The current summary of a regular file. Without it, a listing has to read the inode and its record.
    pub(crate) summary: Option<ObjectSummary>,
}

impl SortedEntry {
    pub(crate) fn new(inode: InodeNumber, kind: FileKind) -> SortedEntry {
        SortedEntry {
            inode,
            kind,
            summary: None,
        }
    }
}

/// Returns the bytes that an entry adds to an S3 key. The slash of a directory affects the order: `a-b` comes
/// before `a/b`.
pub(crate) fn key_segment(name: &Name, kind: FileKind) -> Vec<u8> {
    let end: &[u8] = if kind == FileKind::Directory { b"/" } else { b"" };
    [name.as_bytes(), end].concat()
}
