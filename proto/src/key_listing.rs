//! The query that lists a tree as S3 keys, in the order of their bytes.
//!
//! A key is the path of a regular file, or that of a folder marker with a slash at its end. Paths that are
//! not UTF-8 or are too long have no key.
//!
//! Invariant: a position is a byte string and refers to no state, so a listing continues on any node and
//! after any change.

use serde::{Deserialize, Serialize};

use crate::ids::InodeNumber;
use crate::name::Name;
use crate::object::ObjectSummary;
use crate::permissions::User;

/// Maximum size of a key, as in S3.
pub const KEY_BYTES_MAX: usize = 1024;
/// The directory of a bucket that holds its unfinished multipart uploads. It is hidden from S3.
pub const UPLOADS_DIRECTORY: &str = ".s3-uploads";

/// Whether `path` is or leads into the directory of an unfinished upload, whose name is 32 hexadecimal
/// digits. Any directory may be some token's bucket, but further down, other names below
/// [`UPLOADS_DIRECTORY`] are valid keys.
pub fn is_in_unfinished_upload(path: &[u8]) -> bool {
    let names = path.split(|byte| *byte == b'/');
    names.clone().zip(names.skip(1)).any(|(parent, name)| {
        parent == UPLOADS_DIRECTORY.as_bytes() && name.len() == 32 && name.iter().all(u8::is_ascii_hexdigit)
    })
}
/// Maximum number of entries in a reply. It exceeds S3's 1,000, because one more entry shows whether a page
/// is the last.
pub const KEYS_REPLY_MAX: usize = 1024;

/// The arguments of [`crate::Query::ListKeys`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyQuery {
    /// The directory where `path` begins.
    pub from: InodeNumber,
    /// The path of the tree.
    pub path: Vec<Name>,
    /// The key of the tree itself: empty for a bucket, and otherwise with a slash at its end.
    pub base: String,
    /// Only keys that begin with this are listed.
    pub prefix: String,
    /// Unless this is empty, keys that contain it after the prefix are replaced by their common prefix.
    pub delimiter: String,
    /// Lower keys are skipped.
    pub position: Vec<u8>,
    /// Maximum number of entries in the reply; never more than [`KEYS_REPLY_MAX`].
    pub entries_max: usize,
    /// Whether to read all names of a large directory that has no index, instead of ending with
    /// [`PageEnd::Unsorted`].
    pub may_scan: bool,
}

impl KeyQuery {
    /// Returns the query for the first keys of a tree.
    pub fn new(from: InodeNumber, path: Vec<Name>) -> KeyQuery {
        KeyQuery {
            from,
            path,
            base: String::new(),
            prefix: String::new(),
            delimiter: String::new(),
            position: Vec::new(),
            entries_max: KEYS_REPLY_MAX,
            may_scan: false,
        }
    }

    /// Returns the common prefix that replaces `key`, if any.
    pub fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        if self.delimiter.is_empty() {
            return None;
        }
        let at = key.strip_prefix(&self.prefix)?.find(&self.delimiter)?;
        Some(&key[..self.prefix.len() + at + self.delimiter.len()])
    }

    /// Returns the position after `key` and all other keys with its common prefix.
    pub fn position_after(&self, key: &str) -> Vec<u8> {
        match self.common_prefix(key) {
            Some(common) => after_prefix(common.as_bytes()),
            None => after_key(key.as_bytes()),
        }
    }
}

/// The user for whom keys are listed. The listing skips the directories that this user may not list, and
/// fails with [`crate::FsError::AccessDenied`] if the path or the prefix leads into one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyReader {
    /// The user.
    pub user: User,
    /// The number of directories at the beginning of the path that need no permission.
    pub granted_depth: usize,
}

/// Returns the lowest position above `key`.
pub fn after_key(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns the lowest position above all keys that begin with `prefix`, which must end with a UTF-8
/// character.
pub fn after_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut position = prefix.to_vec();
    if let Some(last) = position.last_mut() {
        *last = last.saturating_add(1);
    }
    position
}

/// An object or a common prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEntry {
    /// The key or the common prefix.
    pub key: String,
    /// The object; `None` for a common prefix.
    pub object: Option<ObjectSummary>,
}

/// The reason why a page has no further entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageEnd {
    /// No keys follow.
    Complete,
    /// The query reached its limit on entries or on work. The page may be empty, but its position has
    /// advanced.
    Limit,
    /// This directory needs an index: send [`crate::Operation::SortNames`], and continue.
    Unsorted(InodeNumber),
    /// The path does not lead to a directory.
    NoDirectory,
}

/// Part of the keys of a tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// The entries in the order of their keys.
    pub entries: Vec<KeyEntry>,
    /// The reason why they end.
    pub end: PageEnd,
    /// The position from which to continue.
    pub position: Vec<u8>,
    /// The directories whose entries the page depends on. The leader checks their leases, and does not send
    /// them.
    pub directories: Vec<InodeNumber>,
}

impl KeyPage {
    /// Returns the inodes whose deferred changes could alter the page.
    pub fn shown(&self) -> impl Iterator<Item = InodeNumber> {
        let objects = self.entries.iter().filter_map(|entry| entry.object.as_ref());
        let objects = objects.map(|object| object.inode);
        self.directories.iter().copied().chain(objects)
    }
}
