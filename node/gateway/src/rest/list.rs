//! `GET /files`: paginated file listings.
//!
//! A sorted directory is read once for each page, and only the entries up to the end of the page are kept:
//! the last page of 100,000 entries costs as much time as the first, and up to about 30 MiB of memory.

mod natural;
mod pattern;

use std::cmp::Ordering;
use std::fmt::Display;
use std::time::Instant;

use axum::Json;
use axum::http::header::{CONTENT_TYPE, HeaderName, HeaderValue, LINK};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use quorumfs_api::files::FileEntry;
use quorumfs_api::time::rfc3339;
use quorumfs_proto::permissions::LIST;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};
use serde_json::json;

use self::natural::natural_key;
use self::pattern::Pattern;
use crate::files::access::{Access, Caller, if_exists};
use crate::files::budget::{ENTRY_BYTES, Purpose};
use crate::files::conditional::{ascii, etag};
use crate::files::entries::{Entries, PAGE_BYTES};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::{display_names, kind_name};
use crate::files::path::{ListPrefix, display, encode_path, joined, query_value};
use crate::files::walk::{Depth, OWN_ITEMS_MIN, Start, Step, Walk, WalkEntry};

/// The cursor of the next page: the last path seen (percent-encoded), or an offset if the listing is sorted.
const NEXT_AFTER: HeaderName = HeaderName::from_static("x-next-after");
/// The total number of entries on all pages; sent only for sorted listings.
const TOTAL_COUNT: HeaderName = HeaderName::from_static("x-total-count");

/// Serves `ListFiles`.
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    let parameters = ListParameters::from_query(uri.query().unwrap_or_default())?;
    let access = caller.access().await?;
    let _memory = access.reserve(Purpose::Work, parameters.memory_bytes()).await?;
    let Some(directory) = access.find_directory(&parameters.prefix.directory).await? else {
        return if parameters.must_exist {
            Err(no_directory(&parameters.prefix.directory))
        } else {
            Ok(Json(json!([])).into_response())
        };
    };
    access.require(&directory, LIST).await?;
    let mut path = joined(&parameters.prefix.directory);
    if !path.is_empty() {
        path.push(b'/');
    }
    let mut headers = HeaderMap::new();
    let deadline = Instant::now() + access.timeout;
    let (page, next) = match parameters.sort {
        Some(sort) => {
            let (entries, total) =
                sorted_page(&access, directory.inode, path, sort, &parameters, deadline).await?;
            let end = parameters.offset + entries.len();
            headers.insert(TOTAL_COUNT, HeaderValue::from(total));
            let next = (end < total && end <= OFFSET_MAX).then(|| end.to_string());
            (entries, next)
        }
        None => {
            let (entries, after) = walked_page(&access, (directory, path), &parameters, deadline).await?;
            (entries, after.map(|after| encode_path(&after)))
        }
    };
    if let Some(position) = next {
        let link = format!("<{}>; rel=\"next\"", parameters.next_page(&position));
        headers.insert(LINK, ascii(link));
        headers.insert(NEXT_AFTER, ascii(position));
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    // Encoding ten thousand entries would block a runtime thread for too long.
    let encoding = quorumfs_runtime::blocking(move || {
        let page: Vec<FileEntry> = page.iter().map(file_entry).collect();
        serde_json::to_vec(&page)
    });
    let failed = |error: &dyn Display| ApiError::internal(format!("cannot encode a page: {error}"));
    let encoded = encoding.await.map_err(|error| failed(&error))?;
    Ok((headers, encoded.map_err(|error| failed(&error))?).into_response())
}

/// Returns the next entries in the order of their paths, and the path after which the next page begins.
async fn walked_page(
    access: &Access,
    start: (Attributes, Vec<u8>),
    parameters: &ListParameters,
    deadline: Instant,
) -> Result<(Vec<WalkEntry>, Option<Vec<u8>>), ApiError> {
    let (directory, path) = start;
    let below = path.len();
    let wanted = |path: &[u8], kind| parameters.includes(&path[below..], kind);
    let start = Start {
        directory,
        path,
        partial: parameters.prefix.partial.to_vec(),
        after: parameters.after.clone(),
    };
    let mut walk = Walk::new(access, &wanted, start, parameters.depth, deadline).within(
        parameters.buffered_entries(),
        access.empty_reservation(Purpose::WalkEntries),
    );
    let mut page: Vec<WalkEntry> = Vec::new();
    let next = loop {
        match walk.next().await? {
            Step::End => break None,
            Step::Paused { at } => break Some(at),
            Step::Entry(_) if page.len() == parameters.limit => {
                break page.last().map(|last| last.path.clone());
            }
            Step::Entry(found) => page.push(found),
        }
    };
    Ok((page, next))
}

/// Creates the 404 for a directory that does not exist.
pub fn no_directory(path: &[Name]) -> ApiError {
    let path = display_names(path);
    ErrorCode::NotFound.because(format!("there is no directory '{path}'"))
}

pub(crate) fn file_entry(found: &WalkEntry) -> FileEntry {
    let attributes = &found.attributes;
    FileEntry {
        path: display(&found.path),
        kind: kind_name(attributes.kind).into(),
        size: attributes.size,
        mtime: rfc3339(attributes.mtime),
        mode: format!("{:04o}", attributes.mode),
        uid: attributes.uid,
        gid: attributes.gid,
        links: attributes.links,
        inode: attributes.inode.0,
        etag: (attributes.kind == FileKind::File).then(|| etag(attributes)),
        path_encoded: std::str::from_utf8(&found.path)
            .is_err()
            .then(|| encode_path(&found.path)),
    }
}

/// Returns the directory that a listing with this query begins in.
///
/// # Errors
/// 400 if a parameter is invalid.
pub fn listed_directory(query: &str) -> Result<Vec<Name>, ApiError> {
    Ok(ListParameters::from_query(query)?.prefix.directory)
}

/// Largest offset of a page.
const OFFSET_MAX: usize = 100_000;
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
struct Sort {
    key: SortKey,
    is_descending: bool,
}

impl Sort {
    /// Returns the order with this name, as in `size`, or `-size` for the largest first.
    fn named(name: &str) -> Option<Sort> {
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

/// Returns the requested page of the directory `inode`. `path` is the directory's path with a trailing slash.
/// Also returns the number of entries on all pages.
///
/// # Errors
/// 503 if reading the directory does not finish by `deadline`.
async fn sorted_page(
    access: &Access,
    inode: InodeNumber,
    path: Vec<u8>,
    sort: Sort,
    parameters: &ListParameters,
    deadline: Instant,
) -> Result<(Vec<WalkEntry>, usize), ApiError> {
    let end = parameters.offset + parameters.limit;
    let mut kept: Vec<Named> = Vec::new();
    let mut total = 0;
    let mut entries = Entries::of(inode);
    while let Some(page) = if_exists(entries.next_page(access).await)?.flatten() {
        for entry in page {
            // The leader omits attributes only for clients that take leases, and the gateway takes none.
            let Some(attributes) = entry.attributes else {
                continue;
            };
            if parameters.includes(entry.name.as_bytes(), attributes.kind) {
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
    let page = kept.into_iter().take(end).skip(parameters.offset);
    let entries = page.map(|named| WalkEntry {
        path: [&path, named.name.as_bytes()].concat(),
        attributes: named.attributes,
    });
    Ok((entries.collect(), total))
}

const LIMIT_DEFAULT: usize = 1000;
const LIMIT_MAX: usize = 10_000;
const PATTERN_BYTES_MAX: usize = 1_024;

/// The parameters of a listing.
#[derive(Clone, Debug, Default)]
struct ListParameters {
    prefix: ListPrefix,
    /// The prefix as given, for the link to the next page.
    prefix_bytes: Vec<u8>,
    /// Whether a missing directory is an error, which is the case if it was given with `dir`.
    must_exist: bool,
    after: Vec<u8>,
    offset: usize,
    limit: usize,
    depth: Depth,
    /// The sort order, allowed only when listing a single directory; `None` means path order.
    sort: Option<Sort>,
    /// The sort order as given.
    sort_name: String,
    glob: Option<Pattern>,
    ignores_case: bool,
    /// The kinds as given; `None` means the default.
    kinds: Option<String>,
}

const KINDS: [FileKind; 7] = [
    FileKind::File,
    FileKind::Directory,
    FileKind::Symlink,
    FileKind::Fifo,
    FileKind::Socket,
    FileKind::CharacterDevice,
    FileKind::BlockDevice,
];

impl ListParameters {
    /// # Errors
    /// 400 if a parameter is unknown or invalid, or if two contradict each other.
    fn from_query(query: &str) -> Result<ListParameters, ApiError> {
        let mut parameters = ListParameters {
            limit: LIMIT_DEFAULT,
            ..ListParameters::default()
        };
        let mut given = Vec::new();
        let mut glob = None;
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let value = query_value(value)?;
            match name {
                "glob" => glob = Some(display(&value)),
                _ => parameters.set(name, value)?,
            }
            given.push(name);
        }
        if let Some(text) = glob {
            if text.len() > PATTERN_BYTES_MAX {
                return Err(invalid(format!("glob is longer than {PATTERN_BYTES_MAX} bytes")));
            }
            let pattern = Pattern::new(&text, parameters.ignores_case);
            let wrong = |error| invalid(format!("glob '{text}' is not a valid pattern: {error}"));
            parameters.glob = Some(pattern.map_err(wrong)?);
        }
        let has = |name| given.contains(&name);
        if has("dir") && (has("prefix") || has("recursive")) {
            return Err(invalid("`dir` cannot be combined with `prefix` or `recursive`"));
        }
        if has("sort") && (parameters.depth == Depth::Tree || has("after")) {
            return Err(invalid(
                "`sort` applies to a single directory; use it with `dir`, and paginate with `offset` instead of `after`",
            ));
        }
        if has("offset") && !has("sort") {
            return Err(invalid(
                "`offset` requires `sort`; paginate other listings with `after`",
            ));
        }
        Ok(parameters)
    }

    fn set(&mut self, name: &str, value: Vec<u8>) -> Result<(), ApiError> {
        let text = String::from_utf8_lossy(&value);
        match name {
            "prefix" => self.set_prefix(value)?,
            "dir" => {
                let mut directory = value;
                if !matches!(directory.last(), None | Some(b'/')) {
                    directory.push(b'/');
                }
                self.set_prefix(directory)?;
                self.depth = Depth::Level;
                self.must_exist = true;
            }
            "after" => self.after = value.strip_prefix(b"/").unwrap_or(&value).to_vec(),
            "offset" => match text.parse() {
                Ok(offset) if offset <= OFFSET_MAX => self.offset = offset,
                _ => return Err(invalid(format!("offset must be 0 to {OFFSET_MAX}, not '{text}'"))),
            },
            "limit" => match text.parse() {
                Ok(limit) if (1..=LIMIT_MAX).contains(&limit) => self.limit = limit,
                _ => return Err(invalid(format!("limit must be 1 to {LIMIT_MAX}, not '{text}'"))),
            },
            "recursive" => {
                self.depth = if is_true(name, &text)? {
                    Depth::Tree
                } else {
                    Depth::Level
                }
            }
            "ignore_case" => self.ignores_case = is_true(name, &text)?,
            "sort" => {
                let unknown = || {
                    invalid(format!(
                        "sort must be name, natural, size or mtime, optionally prefixed with '-', not '{text}'"
                    ))
                };
                self.sort = Some(Sort::named(&text).ok_or_else(unknown)?);
                self.sort_name = text.into();
            }
            "kind" => {
                let is_known = |name| name == "all" || KINDS.map(kind_name).contains(&name);
                if !text.split(',').all(is_known) {
                    return Err(invalid(format!("kind '{text}' is unknown")));
                }
                self.kinds = Some(text.into());
            }
            _ => return Err(invalid(format!("unknown parameter '{name}'"))),
        }
        Ok(())
    }

    fn set_prefix(&mut self, prefix: Vec<u8>) -> Result<(), ApiError> {
        self.prefix = ListPrefix::from_bytes(&prefix)?;
        self.prefix_bytes = prefix;
        Ok(())
    }

    /// Returns the number of entries to keep, so that one pass over a directory fills the page.
    fn buffered_entries(&self) -> usize {
        match self.sort {
            Some(_) => self.offset + self.limit + SLACK,
            None => self.limit + OWN_ITEMS_MIN,
        }
    }

    fn memory_bytes(&self) -> usize {
        // The page exists three times: as it was found, as REST types and as JSON.
        PAGE_BYTES + (self.buffered_entries() + 3 * self.limit) * ENTRY_BYTES
    }

    /// Whether an entry passes the filters. `below` is its path relative to the directory in which the
    /// listing begins.
    fn includes(&self, below: &[u8], kind: FileKind) -> bool {
        below.starts_with(&self.prefix.partial)
            && self.includes_kind(kind)
            && self.glob.as_ref().is_none_or(|glob| glob.matches(below))
    }

    fn includes_kind(&self, kind: FileKind) -> bool {
        match &self.kinds {
            Some(kinds) => kinds
                .split(',')
                .any(|wanted| wanted == "all" || wanted == kind_name(kind)),
            None => match self.depth {
                Depth::Tree => matches!(kind, FileKind::File | FileKind::Symlink),
                // A listing of one directory includes its subdirectories.
                Depth::Level => true,
            },
        }
    }

    /// Returns the URL of the next page. `position` is an offset for a sorted listing, and otherwise a path.
    fn next_page(&self, position: &str) -> String {
        let name = if self.sort.is_some() { "offset" } else { "after" };
        let mut url = format!("/files?{name}={position}&limit={}", self.limit);
        let mut add = |name: &str, value: &[u8]| {
            let value = percent_encode(value, NON_ALPHANUMERIC);
            url += &format!("&{name}={value}");
        };
        if self.must_exist {
            add("dir", &self.prefix_bytes);
        } else {
            if !self.prefix_bytes.is_empty() {
                add("prefix", &self.prefix_bytes);
            }
            if self.depth == Depth::Level {
                add("recursive", b"false");
            }
        }
        if self.sort.is_some() {
            add("sort", self.sort_name.as_bytes());
        }
        if let Some(glob) = &self.glob {
            add("glob", glob.text.as_bytes());
            if self.ignores_case {
                add("ignore_case", b"true");
            }
        }
        if let Some(kinds) = &self.kinds {
            url += &format!("&kind={kinds}");
        }
        url
    }
}

fn is_true(name: &str, text: &str) -> Result<bool, ApiError> {
    match text {
        "true" | "1" | "" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(invalid(format!("{name} must be true or false, not '{text}'"))),
    }
}

fn invalid(message: impl Into<String>) -> ApiError {
    let kinds = KINDS.map(kind_name);
    ErrorCode::InvalidParameter.because(message).hint(format!(
        "dir=PATH, or prefix=PATH and recursive=true|false; glob=PATTERN, ignore_case=true, limit=1..{LIMIT_MAX}, after=PATH, \
         sort=name|natural|size|mtime, offset=N, kind=all or some of {}",
        kinds.join(",")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str) -> ListParameters {
        ListParameters::from_query(query).unwrap()
    }

    #[test]
    fn next_page_keeps_parameters() {
        let query = "prefix=d%C3%A9+s/%ff&limit=7&recursive=false&kind=file,directory&after=x&glob=*.%5Bab%5D&ignore_case";
        let parameters = parse(query);
        assert_eq!(parameters.prefix_bytes, b"d\xc3\xa9 s/\xff");
        let url = parameters.next_page("d%C3%A9%20s/%FFz");
        let next = parse(url.strip_prefix("/files?").unwrap());
        assert_eq!(next.after, b"d\xc3\xa9 s/\xffz");
        assert_eq!(next.next_page("x"), parameters.next_page("x"));
        assert!(next.includes(b"\xff.A", FileKind::File) && !next.includes(b"\xff.c", FileKind::File));

        let sorted = parse("dir=a&sort=-size&offset=3");
        let next = parse(sorted.next_page("1003").strip_prefix("/files?").unwrap());
        assert_eq!((next.offset, next.sort), (1003, sorted.sort));
        assert_eq!(next.next_page("x"), sorted.next_page("x"));
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        for query in [
            "limit=0",
            "limit=10001",
            "limit=x",
            "recursive=maybe",
            "kind=files",
            "kind=",
            "prefx=a",
            "prefix=%g",
            "prefix=a/../b",
            "prefix=a%00",
            "dir=..",
            "dir=a&prefix=b",
            "dir=a&recursive=true",
            "sort=size",
            "dir=a&sort=colour",
            "dir=a&sort=name&after=b",
            "dir=a&offset=3",
            "dir=a&sort=name&offset=-1",
            "glob=%5Ba",
        ] {
            let error = ListParameters::from_query(query).unwrap_err();
            assert_eq!(error.status.as_u16(), 400, "{query}");
        }
    }

    #[test]
    fn recursive_and_flat_listings_differ() {
        let tree = ListParameters::from_query("").unwrap();
        assert!(
            tree.includes(b"a", FileKind::File)
                && tree.includes(b"a", FileKind::Symlink)
                && !tree.includes(b"a", FileKind::Directory)
        );
        for level in ["recursive=false", "dir=", "dir=/"] {
            let level = ListParameters::from_query(level).unwrap();
            assert!(level.includes(b"a", FileKind::Directory));
        }
        let asked = ListParameters::from_query("kind=directory").unwrap();
        assert!(asked.includes(b"a", FileKind::Directory) && !asked.includes(b"a", FileKind::File));
    }

    #[test]
    fn a_pattern_is_for_names_or_with_a_slash_for_paths() {
        let includes = |query: &str, below: &[u8]| parse(query).includes(below, FileKind::File);
        assert!(includes("glob=*.txt", b"a/b/c.txt") && !includes("glob=*.txt", b"a.txt/c"));
        assert!(includes("glob=a/*.txt", b"a/c.txt") && !includes("glob=a/*.txt", b"a/b/c.txt"));
        assert!(includes("glob=a/**/*.txt", b"a/b/c.txt"));
        assert!(includes("glob=*", b".hidden") && includes("glob=a*", b"a\xff"));
        assert!(includes("glob=%5C*", b"*") && !includes("glob=%5C*", b"a"));
        assert!(includes("glob=n*&ignore_case=true", b"Name") && !includes("glob=n*", b"Name"));
    }

    #[test]
    fn a_pattern_of_many_wildcards_is_matched_at_once() {
        let pattern = parse(&format!("glob={}/zz", "*?".repeat(40)));
        let began = std::time::Instant::now();
        assert!(!pattern.includes(format!("{}/a", "x".repeat(200)).as_bytes(), FileKind::File));
        assert!(
            began.elapsed().as_secs() < 5,
            "it would take longer than the universe exists"
        );
    }

    #[test]
    fn a_sorted_listing_applies_a_prefix_that_ends_within_a_name() {
        let sorted = parse("prefix=logs/ja&recursive=false&sort=size");
        assert!(sorted.includes(b"january", FileKind::File));
        assert!(!sorted.includes(b"june", FileKind::File));
    }
}
