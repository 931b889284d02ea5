//! Parses and validates the query parameters of `GET /files`. Performs no I/O.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use globset::{GlobBuilder, GlobMatcher, GlobSetBuilder};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use quorumfs_proto::FileKind;

use super::sorted::{OFFSET_MAX, Sort};
use crate::files::error::ApiError;
use crate::files::locate::kind_name;
use crate::files::path::{ListPrefix, display, query_value};
use crate::files::walk::Depth;

const LIMIT_DEFAULT: usize = 1000;
const LIMIT_MAX: usize = 10_000;
const PATTERN_BYTES_MAX: usize = 1_024;

/// A glob pattern for names or paths. Patterns are untrusted input, so matching must not backtrack on wildcards.
#[derive(Clone, Debug)]
struct Pattern {
    text: String,
    matcher: GlobMatcher,
}

impl Pattern {
    /// A pattern's `*` and `?` do not match a slash; `**/` matches directories of any depth.
    fn new(text: &str, ignores_case: bool) -> Result<Pattern, globset::Error> {
        let glob = GlobBuilder::new(text)
            .literal_separator(true)
            .backslash_escape(true)
            .case_insensitive(ignores_case)
            .build()?;
        // `compile_matcher` panics if the pattern is too complex, whereas building a set returns an error, so try that first.
        GlobSetBuilder::new().add(glob.clone()).build()?;
        Ok(Pattern {
            text: text.to_string(),
            matcher: glob.compile_matcher(),
        })
    }

    /// Matches a pattern without a slash against the file name, like `find -name`, and any other against the relative path `below`.
    fn matches(&self, below: &[u8]) -> bool {
        let name = below.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let subject = if self.text.contains('/') { below } else { name };
        self.matcher.is_match(OsStr::from_bytes(subject))
    }
}

/// The parameters of a listing.
#[derive(Clone, Debug, Default)]
pub(super) struct ListParameters {
    pub(super) prefix: ListPrefix,
    /// The prefix as given, for the link to the next page.
    prefix_bytes: Vec<u8>,
    /// Whether a missing directory is an error, which is the case if it was given with `dir`.
    pub(super) must_exist: bool,
    pub(super) after: Vec<u8>,
    pub(super) offset: usize,
    pub(super) limit: usize,
    pub(super) depth: Depth,
    /// The sort order, allowed only when listing a single directory; `None` means path order.
    pub(super) sort: Option<Sort>,
    /// The sort order as given.
    sort_name: String,
    glob: Option<Pattern>,
    ignores_case: bool,
    /// The kinds as given; `None` means the default.
    kinds: Option<Vec<String>>,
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
    pub(super) fn from_query(query: &str) -> Result<ListParameters, ApiError> {
        let mut parameters = ListParameters {
            limit: LIMIT_DEFAULT,
            ..ListParameters::default()
        };
        let (mut given, mut glob) = (Vec::new(), None);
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
                (self.depth, self.must_exist) = (Depth::Level, true);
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
                self.kinds = Some(text.split(',').map(String::from).collect());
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

    /// Whether an entry passes the filters. `below` is its path relative to the directory in which the listing begins.
    pub(super) fn includes(&self, below: &[u8], kind: FileKind) -> bool {
        below.starts_with(&self.prefix.partial)
            && self.includes_kind(kind)
            && self.glob.as_ref().is_none_or(|glob| glob.matches(below))
    }

    fn includes_kind(&self, kind: FileKind) -> bool {
        match &self.kinds {
            Some(kinds) => kinds
                .iter()
                .any(|wanted| wanted == "all" || wanted == kind_name(kind)),
            None => match self.depth {
                Depth::Tree => matches!(kind, FileKind::File | FileKind::Symlink),
                // A listing of one directory includes its subdirectories.
                Depth::Level => true,
            },
        }
    }

    /// Returns the URL of the next page. `position` is an offset for a sorted listing, and otherwise a path.
    pub(super) fn next_page(&self, position: &str) -> String {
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
            url += &format!("&kind={}", kinds.join(","));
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
    ApiError::bad_request("invalid_parameter", message).hint(format!(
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
    fn the_next_page_asks_the_same_question() {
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
    fn what_is_unknown_or_contradictory_is_refused() {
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
    fn a_recursive_listing_has_files_and_links_and_a_flat_one_everything() {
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
