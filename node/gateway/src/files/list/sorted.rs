//! One directory in the order of names, sizes or times, from any offset on.
//!
//! The directory is read once for each page, and only the entries up to the end of the page are kept: the last page of 100,000
//! entries costs as much time as the first, and some 30 MiB of memory.

use std::cmp::Ordering;
use std::time::Instant;

use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use crate::files::error::ApiError;
use crate::files::walk::{Directories, WalkEntry};

/// Largest offset of a page.
pub(super) const OFFSET_MAX: usize = 100_000;
/// Entries that may be kept beyond the end of the page until they are sorted out.
const SLACK: usize = 16 << 10;

/// What a directory is sorted by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SortKey {
    Name,
    Size,
    Mtime,
}

/// An order. Directories come first in each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sort {
    key: SortKey,
    is_descending: bool,
}

impl SortKey {
    pub(super) const ALL: [SortKey; 3] = [SortKey::Name, SortKey::Size, SortKey::Mtime];

    pub(super) fn name(self) -> &'static str {
        match self {
            SortKey::Name => "name",
            SortKey::Size => "size",
            SortKey::Mtime => "mtime",
        }
    }
}

impl Sort {
    /// Returns the order with this name, as in `size`, or `-size` for the largest first.
    pub(super) fn named(name: &str) -> Option<Sort> {
        let key_name = name.strip_prefix('-').unwrap_or(name);
        let key = SortKey::ALL.into_iter().find(|key| key.name() == key_name)?;
        let is_descending = key_name.len() < name.len();
        Some(Sort { key, is_descending })
    }

    pub(super) fn name(self) -> String {
        format!("{}{}", if self.is_descending { "-" } else { "" }, self.key.name())
    }

    fn compare(self, one: &Named, other: &Named) -> Ordering {
        let (a, b) = (&one.attributes, &other.attributes);
        let is_file = |kind: FileKind| kind != FileKind::Directory;
        let by_key = match self.key {
            SortKey::Name => one.name.cmp(&other.name),
            SortKey::Size => a.size.cmp(&b.size),
            SortKey::Mtime => a.mtime.cmp(&b.mtime),
        };
        is_file(a.kind)
            .cmp(&is_file(b.kind))
            .then(if self.is_descending {
                by_key.reverse()
            } else {
                by_key
            })
            // A total order, so that pages do not overlap.
            .then_with(|| one.name.cmp(&other.name))
    }
}

/// An entry, without the path of the directory: many are kept.
struct Named {
    name: Name,
    attributes: Attributes,
}

/// A page, and the number of entries on all pages.
#[derive(Debug)]
pub(super) struct SortedPage {
    pub(super) entries: Vec<WalkEntry>,
    pub(super) total: usize,
}

/// Returns the entries from `offset` on, `limit` at most, of the directory `inode`, whose path is `path` with a slash at its end.
///
/// # Errors
/// 503 if the directory cannot be read until `deadline`.
pub(super) async fn sorted_page(
    directories: &impl Directories,
    (inode, path): (InodeNumber, Vec<u8>),
    sort: Sort,
    includes: impl Fn(&[u8], FileKind) -> bool,
    (offset, limit): (usize, usize),
    deadline: Instant,
) -> Result<SortedPage, ApiError> {
    let end = offset + limit;
    let mut kept: Vec<Named> = Vec::new();
    let (mut total, mut after) = (0, 0);
    while let Some((page, is_last)) = directories.page(inode, after).await? {
        after = page.last().map_or(after, |entry| entry.cookie);
        for entry in page {
            // Without attributes it was removed meanwhile.
            let Some(attributes) = entry.attributes else {
                continue;
            };
            if includes(entry.name.as_bytes(), attributes.kind) {
                total += 1;
                let name = entry.name;
                kept.push(Named { name, attributes });
            }
        }
        if kept.len() > end + SLACK {
            kept.select_nth_unstable_by(end, |one, other| sort.compare(one, other));
            kept.truncate(end);
        }
        if is_last {
            break;
        }
        if Instant::now() >= deadline {
            return Err(
                ApiError::unavailable("the directory is too large to be sorted in time")
                    .hint("list it without sort: its pages are in the order of the paths"),
            );
        }
    }
    kept.sort_unstable_by(|one, other| sort.compare(one, other));
    let page = kept.into_iter().skip(offset).take(limit);
    let entries = page.map(|named| WalkEntry {
        path: [&path, named.name.as_bytes()].concat(),
        attributes: named.attributes,
    });
    Ok(SortedPage {
        entries: entries.collect(),
        total,
    })
}
