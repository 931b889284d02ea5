//! Entity tags, the preconditions of RFC 9110, section 13, and the conditions with which a command enforces
//! them.
//!
//! The tag of a file consists of its inode and content version: equal versions have equal bytes, so it is a
//! strong tag. A file that replaces another has a new inode, so a tag is never reused. The `headers` crate
//! parses and compares tags. A condition that it cannot parse is ignored, with two exceptions: an invalid
//! `If-Range` selects the entire file, and an invalid `If-Match` fails with 412.

use std::time::SystemTime;

use axum::http::HeaderMap;
use axum::http::header::{ETAG, HeaderValue, IF_MATCH, IF_NONE_MATCH, RANGE};
use headers::{ETag, HeaderMapExt as _, IfMatch, IfModifiedSince, IfNoneMatch, IfRange, IfUnmodifiedSince};
use quorumfs_proto::command::{Condition, IfExists, OpenBySender, SeenInode, Target};
use quorumfs_proto::path_lock::{LockToken, PathUse};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Operation, Timestamp};

use super::error::{ApiError, ErrorCode};
use super::range::{self, Selected};

/// Returns the entity tag of a file's data.
pub(crate) fn etag(attributes: &Attributes) -> String {
    format!("\"{:x}-{:x}\"", attributes.inode.0, attributes.content_version)
}

/// The result of the preconditions of a GET or HEAD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreconditionResult {
    /// Serve the file or a part of it.
    Serve(Selected),
    /// Respond with 304.
    NotModified,
    /// Respond with 412.
    PreconditionFailed,
}

/// Evaluates the preconditions and the range in the order of RFC 9110, section 13.2.2.
pub(crate) fn evaluate(headers: &HeaderMap, attributes: &Attributes) -> PreconditionResult {
    evaluate_with_tag(headers, attributes, &etag(attributes))
}

/// Like [`evaluate`], for a protocol with its own entity tags.
pub(crate) fn evaluate_with_tag(
    headers: &HeaderMap,
    attributes: &Attributes,
    tag: &str,
) -> PreconditionResult {
    let tag: ETag = tag
        .parse()
        .expect("hexadecimal digits and a dash between quotes are an entity tag");
    let modified_after = |limit| attributes.mtime.seconds > limit;
    let is_met = match headers.typed_get::<IfMatch>() {
        Some(listed) => listed.precondition_passes(&tag),
        None => !date::<IfUnmodifiedSince>(headers).is_some_and(modified_after),
    };
    if !is_met {
        return PreconditionResult::PreconditionFailed;
    }
    let is_new = match headers.typed_get::<IfNoneMatch>() {
        Some(listed) => listed.precondition_passes(&tag),
        None => date::<IfModifiedSince>(headers).is_none_or(modified_after),
    };
    if !is_new {
        return PreconditionResult::NotModified;
    }
    let wanted = headers.get(RANGE).and_then(|value| value.to_str().ok());
    PreconditionResult::Serve(match wanted {
        Some(wanted) if range_applies(headers, &tag) => range::select(wanted, attributes.size),
        _ => Selected::Whole,
    })
}

/// Returns the date of a condition in Unix seconds, because the time of a file may be outside the range of
/// HTTP dates.
fn date<Condition: headers::Header + Into<SystemTime>>(headers: &HeaderMap) -> Option<i64> {
    Some(Timestamp::from(headers.typed_get::<Condition>()?.into()).seconds)
}

/// Whether the range applies under `If-Range`. Only an equal tag proves that the client has parts of the same
/// version, because two changes can have the same date; with a date, the entire file is served.
fn range_applies(headers: &HeaderMap, tag: &ETag) -> bool {
    match headers.typed_try_get::<IfRange>() {
        Ok(None) => true,
        Ok(Some(condition)) => !condition.is_modified(Some(tag), None),
        Err(_) => false,
    }
}

/// Whether a condition requires the file's data to be unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Same,
    Any,
}

/// Evaluates the preconditions for changing `found`, which is `None` if the path does not exist. Fails with
/// 412 if they are not met.
fn permits_change(headers: &HeaderMap, found: Option<&Attributes>) -> Result<Version, ApiError> {
    let tag = found.map(|found| -> ETag { etag(found).parse().expect("as in `evaluate`") });
    let mut version = Version::Any;
    let mut is_met = true;
    if headers.contains_key(IF_MATCH) {
        version = Version::Same;
        let listed = headers.typed_get::<IfMatch>().zip(tag.as_ref());
        is_met = listed.is_some_and(|(listed, tag)| listed.precondition_passes(tag));
    } else if let (Some(limit), Some(found)) = (date::<IfUnmodifiedSince>(headers), found) {
        version = Version::Same;
        is_met = found.mtime.seconds <= limit;
    }
    if wants_absent(headers) {
        // No version check is needed: the command creates the name exclusively, and fails if it exists.
        is_met &= found.is_none();
    } else if let (Some(listed), Some(tag)) = (headers.typed_get::<IfNoneMatch>(), &tag) {
        version = Version::Same;
        is_met &= listed.precondition_passes(tag);
    }
    if is_met {
        Ok(version)
    } else {
        Err(precondition_error(found))
    }
}

/// Creates the 412 of a change.
pub(crate) fn precondition_error(found: Option<&Attributes>) -> ApiError {
    precondition_failed(found).hint("another client has changed it; read it again before you replace it")
}

/// Creates a 412 that describes the current state of the path.
pub(crate) fn precondition_failed(found: Option<&Attributes>) -> ApiError {
    let failed = |why: &str| ErrorCode::PreconditionFailed.because(format!("precondition failed: {why}"));
    match found.map(etag) {
        Some(tag) => failed(&format!("the file's ETag is {tag}")).header(ETAG, ascii(tag)),
        None => failed("the file does not exist"),
    }
}

/// Converts text that the gateway has generated into a header value.
pub(crate) fn ascii(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("tags, dates, numbers and media types are visible ASCII")
}

/// Whether the request has `If-None-Match: *`, which stores a file only if the path does not exist. A
/// repeated `*` counts too; the typed header would parse it as two invalid tags.
pub(crate) fn wants_absent(headers: &HeaderMap) -> bool {
    headers
        .get_all(IF_NONE_MATCH)
        .iter()
        .any(|value| value.as_bytes().trim_ascii() == b"*")
}

/// Turns a request's preconditions and WebDAV lock tokens into conditions of the command that makes the
/// change.
///
/// Preconditions are evaluated here, and the command then requires that the entry is unchanged, so no other
/// writer can intervene. Locks are checked only by the command.
#[derive(Clone, Debug, Default)]
pub(crate) struct Guard {
    headers: HeaderMap,
    /// The lock tokens that the client submitted.
    pub(crate) tokens: Vec<LockToken>,
    /// Whether the WebDAV `If` header also has a condition on the file's ETag.
    pub(crate) is_about_version: bool,
    /// For a WebDAV request, the client of [`Condition::OnBehalfOf`].
    pub(crate) client: Option<u64>,
}

/// A name in a directory.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// The path components from the root; never empty.
    pub(crate) path: Vec<Name>,
    /// The directory that contains the entry, or will contain it.
    pub(crate) parent: InodeNumber,
    /// The inode that the name refers to, if it exists.
    pub(crate) found: Option<Attributes>,
}

impl Entry {
    pub(crate) fn name(&self) -> Name {
        self.path.last().expect("an entry has a name").clone()
    }

    /// Returns the condition that the name still refers to the same inode, or is still absent.
    pub(crate) fn unchanged(&self, version: Version) -> Operation {
        unchanged(self.parent, self.name(), self.found.as_ref(), version)
    }

    /// Returns the operation that removes the entry, unless it is a directory with entries.
    pub(crate) fn unlinking(&self) -> Operation {
        let parent = Target::Inode(self.parent);
        let name = self.name();
        match &self.found {
            Some(found) if found.kind == FileKind::Directory => Operation::RemoveDirectory { parent, name },
            _ => Operation::Unlink {
                parent,
                name,
                held: OpenBySender::Yes,
            },
        }
    }

    /// Returns the operation that gives `inode` this name.
    pub(crate) fn linking(&self, inode: Target, existing: IfExists) -> Operation {
        let (parent, name) = (Target::Inode(self.parent), self.name());
        Operation::Link {
            inode,
            parent,
            name,
            existing,
        }
    }

    /// Returns the operation that removes the entry recursively.
    pub(crate) fn removal(&self) -> Operation {
        Operation::Remove {
            parent: Target::Inode(self.parent),
            name: self.name(),
        }
    }
}

/// Returns the condition that `name` still refers to `seen`.
pub(crate) fn unchanged(
    parent: InodeNumber,
    name: Name,
    seen: Option<&Attributes>,
    version: Version,
) -> Operation {
    Operation::Require(Condition::Entry {
        parent: Target::Inode(parent),
        name,
        seen: seen.map(|seen| SeenInode {
            inode: seen.inode,
            content_version: (version == Version::Same).then_some(seen.content_version),
        }),
    })
}

/// Returns the condition that no WebDAV lock forbids `change` to `path`, for a client that cannot submit lock
/// tokens.
pub(crate) fn unlocked(path: Vec<Name>, change: PathUse) -> Operation {
    Operation::Require(Condition::Unlocked {
        path,
        change,
        tokens: Vec::new(),
    })
}

impl Guard {
    /// Returns the conditions in `headers`.
    pub(crate) fn of(headers: &HeaderMap) -> Guard {
        Guard {
            headers: headers.clone(),
            ..Guard::default()
        }
    }

    /// Returns a guard with only the lock tokens, for a path other than the request's target.
    pub(crate) fn of_locks(&self) -> Guard {
        Guard {
            tokens: self.tokens.clone(),
            client: self.client,
            ..Guard::default()
        }
    }

    /// Checks the preconditions for applying `change` to `entry`, and returns the conditions to include in
    /// the command.
    ///
    /// # Errors
    /// 412 if a precondition is not met.
    pub(crate) fn requirements(&self, entry: &Entry, change: PathUse) -> Result<Vec<Operation>, ApiError> {
        let mut required = self.preconditions(entry)?;
        required.push(Operation::Require(Condition::Unlocked {
            path: entry.path.clone(),
            change,
            tokens: self.tokens.clone(),
        }));
        required.extend((self.client).map(|client| Operation::Require(Condition::OnBehalfOf { client })));
        Ok(required)
    }

    /// Like [`Guard::requirements`], for a request that only reads `entry` and is therefore not affected by
    /// locks.
    pub(crate) fn preconditions(&self, entry: &Entry) -> Result<Vec<Operation>, ApiError> {
        let version = permits_change(&self.headers, entry.found.as_ref())?;
        if version == Version::Any && !self.is_about_version {
            Ok(Vec::new())
        } else {
            Ok(vec![entry.unchanged(Version::Same)])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::{HeaderName, HeaderValue};
    use quorumfs_proto::{FileKind, InodeNumber};

    fn file() -> Attributes {
        let time = Timestamp {
            seconds: 784_111_777,
            nanoseconds: 5,
        };
        Attributes {
            inode: InodeNumber(0x1f),
            kind: FileKind::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            links: 1,
            size: 100,
            allocated_bytes: 100,
            rdev: 0,
            atime: time,
            mtime: time,
            ctime: time,
            birth_time: time,
            content_version: 10,
            xattr_count: 0,
            has_capability: false,
            parent: InodeNumber::ROOT,
        }
    }

    fn outcome(headers: &[(&'static str, &str)]) -> PreconditionResult {
        let headers = headers
            .iter()
            .map(|(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_str(value).unwrap(),
                )
            })
            .collect();
        evaluate(&headers, &file())
    }

    const WHOLE: PreconditionResult = PreconditionResult::Serve(Selected::Whole);
    const PART: PreconditionResult = PreconditionResult::Serve(Selected::Part { start: 0, end: 5 });

    #[test]
    fn etag_preconditions_apply() {
        assert_eq!(etag(&file()), "\"1f-a\"");
        assert_eq!(outcome(&[]), WHOLE);
        assert_eq!(
            outcome(&[("if-none-match", "\"0-0\", W/\"1f-a\"")]),
            PreconditionResult::NotModified
        );
        assert_eq!(
            outcome(&[("if-none-match", "*")]),
            PreconditionResult::NotModified
        );
        assert_eq!(outcome(&[("if-none-match", "\"0-0\"")]), WHOLE);
        assert_eq!(outcome(&[("if-match", "\"1f-a\"")]), WHOLE);
        assert_eq!(
            outcome(&[("if-match", "W/\"1f-a\"")]),
            PreconditionResult::PreconditionFailed
        );
        assert_eq!(
            outcome(&[("if-match", "\"1f-9\"")]),
            PreconditionResult::PreconditionFailed
        );
    }

    #[test]
    fn dates_apply_without_etags() {
        let same = "Sun, 06 Nov 1994 08:49:37 GMT";
        let before = "Sun, 06 Nov 1994 08:49:36 GMT";
        assert_eq!(
            outcome(&[("if-modified-since", same)]),
            PreconditionResult::NotModified
        );
        assert_eq!(outcome(&[("if-modified-since", before)]), WHOLE);
        assert_eq!(
            outcome(&[("if-modified-since", same), ("if-none-match", "\"x\"")]),
            WHOLE
        );
        assert_eq!(
            outcome(&[("if-unmodified-since", before)]),
            PreconditionResult::PreconditionFailed
        );
        assert_eq!(outcome(&[("if-unmodified-since", same)]), WHOLE);
    }

    #[test]
    fn if_range_guards_the_part() {
        assert_eq!(outcome(&[("range", "bytes=0-4")]), PART);
        assert_eq!(outcome(&[("range", "bytes=0-4"), ("if-range", "\"1f-a\"")]), PART);
        assert_eq!(
            outcome(&[("range", "bytes=0-4"), ("if-range", "\"1f-9\"")]),
            WHOLE
        );
        assert_eq!(
            outcome(&[
                ("range", "bytes=0-4"),
                ("if-range", "Sun, 06 Nov 1994 08:49:37 GMT")
            ]),
            WHOLE
        );
    }

    #[test]
    fn lists_may_be_long_broken_or_spread_over_lines() {
        let many = vec!["\"0-0\""; 1000].join(", ");
        assert_eq!(outcome(&[("if-none-match", &many)]), WHOLE);
        let with_ours = format!("{many}, \"1f-a\"");
        assert_eq!(
            outcome(&[("if-none-match", &with_ours)]),
            PreconditionResult::NotModified
        );
        assert_eq!(outcome(&[("if-match", &with_ours)]), WHOLE);
        let lines = HeaderMap::from_iter([
            (IF_NONE_MATCH, HeaderValue::from_static("\"0-0\"")),
            (IF_NONE_MATCH, HeaderValue::from_static("\"1f-a\"")),
        ]);
        assert_eq!(evaluate(&lines, &file()), PreconditionResult::NotModified);
        for broken in [
            "",
            "\"",
            "W/",
            "W/\"",
            "1f-a",
            "\"1f-a",
            "\"a b\"",
            "\"a\tb\"",
            ",,,",
            "w/\"1f-a\"",
        ] {
            assert_eq!(outcome(&[("if-none-match", broken)]), WHOLE, "{broken:?}");
            assert_eq!(
                outcome(&[("if-match", broken)]),
                PreconditionResult::PreconditionFailed,
                "{broken:?}"
            );
            let part = [("range", "bytes=0-4"), ("if-range", broken)];
            assert_eq!(outcome(&part), WHOLE, "{broken:?}");
            assert_eq!(outcome(&[("if-modified-since", broken)]), WHOLE, "{broken:?}");
        }
    }

    #[test]
    fn times_that_no_http_date_can_name_are_compared() {
        let mut file = file();
        let since = "Sun, 06 Nov 1994 08:49:37 GMT";
        let headers = HeaderMap::from_iter([(
            HeaderName::from_static("if-modified-since"),
            HeaderValue::from_static(since),
        )]);
        file.mtime.seconds = i64::MIN;
        assert_eq!(evaluate(&headers, &file), PreconditionResult::NotModified);
        file.mtime.seconds = i64::MAX;
        assert_eq!(evaluate(&headers, &file), WHOLE);
    }

    #[test]
    fn change_requires_matching_version() {
        let permits = |name: &'static str, value: &str, exists: bool| {
            let headers = HeaderMap::from_iter([(
                HeaderName::from_static(name),
                HeaderValue::from_str(value).unwrap(),
            )]);
            permits_change(&headers, exists.then_some(&file())).ok()
        };
        let seen = Some(Version::Same);
        assert_eq!(permits_change(&HeaderMap::new(), None).unwrap(), Version::Any);
        assert_eq!(permits("if-match", "\"1f-a\"", true), seen);
        assert_eq!(permits("if-match", "*", true), seen);
        for (value, exists) in [
            ("\"1f-9\"", true),
            ("W/\"1f-a\"", true),
            ("broken", true),
            ("*", false),
        ] {
            assert_eq!(permits("if-match", value, exists), None, "{value}");
        }
        assert_eq!(permits("if-none-match", "*", false), Some(Version::Any));
        assert_eq!(permits("if-none-match", "*", true), None);
        assert_eq!(permits("if-none-match", "\"1f-a\"", true), None);
        assert_eq!(permits("if-none-match", "\"1f-9\"", true), seen);
        assert_eq!(
            permits("if-unmodified-since", "Mon, 01 Jan 1990 00:00:00 GMT", true),
            None
        );
        assert_eq!(
            permits("if-unmodified-since", "Sun, 06 Nov 1994 08:49:37 GMT", true),
            seen
        );
    }

    #[test]
    fn an_upload_that_must_not_replace_is_recognised() {
        let headers = |values: &[&'static str]| -> HeaderMap {
            let values = values.iter().map(|value| HeaderValue::from_static(value));
            values.map(|value| (IF_NONE_MATCH, value)).collect()
        };
        assert!(wants_absent(&headers(&["*"])));
        assert!(wants_absent(&headers(&["*", "*"])));
        assert!(!wants_absent(&headers(&["\"1f-a\""])));
        assert!(!wants_absent(&headers(&[])));
    }
}
