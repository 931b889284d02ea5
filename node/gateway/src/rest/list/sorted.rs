//! Lists one directory sorted by name, size or modification time, starting at any offset.
//!
//! The directory is read once for each page, and only the entries up to the end of the page are kept: the last page of 100,000
//! entries costs as much time as the first, and up to about 30 MiB of memory.

use std::cmp::Ordering;
use std::time::Instant;

use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::natural::natural_key;
use crate::files::access::if_exists;
use crate::files::entries::{Directories, Entries};
use crate::files::error::ApiError;
use crate::files::walk::WalkEntry;

/// Largest offset of a page.
pub(super) const OFFSET_MAX: usize = 100_000;
/// The number of entries past the end of the page that may accumulate before they are discarded.
const SLACK: usize = 16 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SortKey {
    Name,
    Natural,
    Size,
    Mtime,
}

/// A sort order. Directories always come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sort {
    key: SortKey,
    is_descending: bool,
}

impl Sort {
    /// Returns the order with this name, as in `size`, or `-size` for the largest first.
    pub(super) fn named(name: &str) -> Option<Sort> {
        let key_name = name.strip_prefix('-').unwrap_or(name);
        let key = match key_name {
            "name" => SortKey::Name,
            "natural" => SortKey::Natural,
            "size" => SortKey::Size,
            "mtime" => SortKey::Mtime,
            _ => return None,
        };
        let is_descending = key_name.len() < name.len();
        Some(Sort { key, is_descending })
    }

    fn compare(self, one: &Named, other: &Named) -> Ordering {
        let (a, b) = (&one.attributes, &other.attributes);
        let is_file = |kind: FileKind| kind != FileKind::Directory;
        let by_key = match self.key {
            SortKey::Name => one.name.cmp(&other.name),
            SortKey::Natural => one.natural.cmp(&other.natural),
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

/// An entry without its directory's path, which saves memory.
struct Named {
    name: Name,
    natural: Option<Vec<u8>>,
    attributes: Attributes,
}

/// Returns up to `limit` entries of the directory `inode`, starting at `offset`. `path` is the directory's path with a trailing slash.
/// Also returns the number of entries on all pages.
///
/// # Errors
/// 503 if reading the directory does not finish by `deadline`.
pub(super) async fn sorted_page(
    directories: &impl Directories,
    (inode, path): (InodeNumber, Vec<u8>),
    sort: Sort,
    includes: impl Fn(&[u8], FileKind) -> bool,
    (offset, limit): (usize, usize),
    deadline: Instant,
) -> Result<(Vec<WalkEntry>, usize), ApiError> {
    let end = offset + limit;
    let mut kept: Vec<Named> = Vec::new();
    let (mut total, mut entries) = (0, Entries::of(inode));
    while let Some(page) = if_exists(entries.next_page(directories).await)?.flatten() {
        for entry in page {
            // The leader omits attributes only for clients that take leases, and the gateway takes none.
            let Some(attributes) = entry.attributes else {
                continue;
            };
            if includes(entry.name.as_bytes(), attributes.kind) {
                total += 1;
                let name = entry.name;
                let natural = (sort.key == SortKey::Natural).then(|| natural_key(name.as_bytes()));
                kept.push(Named {
                    name,
                    natural,
                    attributes,
                });
            }
        }
        if kept.len() > end + SLACK {
            kept.select_nth_unstable_by(end, |one, other| sort.compare(one, other));
            kept.truncate(end);
        }
        if !entries.is_finished() && Instant::now() >= deadline {
            return Err(
                ApiError::unavailable("the directory is too large to be sorted in time")
                    .hint("omit `sort` to list it in path order"),
            );
        }
    }
    kept.sort_unstable_by(|one, other| sort.compare(one, other));
    let page = kept.into_iter().skip(offset).take(limit);
    let entries = page.map(|named| WalkEntry {
        path: [&path, named.name.as_bytes()].concat(),
        attributes: named.attributes,
    });
    Ok((entries.collect(), total))
}
