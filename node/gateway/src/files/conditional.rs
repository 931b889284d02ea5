//! Entity tags, and the preconditions of RFC 9110, section 13.
//!
//! The tag of a file consists of its inode and content version: equal versions have equal bytes, so it is a strong
//! tag. A file that replaces another has a new inode, so a tag is never reused. The `headers` crate parses and
//! compares tags. A condition that it cannot parse is ignored, with two exceptions: an invalid `If-Range` selects the entire file,
//! and an invalid `If-Match` fails with 412.

use std::time::SystemTime;

use axum::http::header::{ETAG, HeaderValue, IF_MATCH, IF_NONE_MATCH, RANGE};
use axum::http::{HeaderMap, StatusCode};
use headers::{ETag, HeaderMapExt as _, IfMatch, IfModifiedSince, IfNoneMatch, IfRange, IfUnmodifiedSince};
use quorumfs_proto::{Attributes, Timestamp};

use super::error::ApiError;
use super::range::{self, Selected};
use super::times;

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
    // Compared as `Timestamp`, because the time of a file may be outside the range of HTTP dates.
    let modified_after = |limit: SystemTime| times::whole_seconds(attributes.mtime) > Timestamp::from(limit);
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

fn date<Condition: headers::Header + Into<SystemTime>>(headers: &HeaderMap) -> Option<SystemTime> {
    headers.typed_get::<Condition>().map(Into::into)
}

/// Whether the range applies under `If-Range`. Only an equal tag proves that the client has parts of the same version,
/// because two changes can have the same date; with a date, the entire file is served.
fn range_applies(headers: &HeaderMap, tag: &ETag) -> bool {
    match headers.typed_try_get::<IfRange>() {
        Ok(None) => true,
        Ok(Some(condition)) => !condition.is_modified(Some(tag), None),
        Err(_) => false,
    }
}

/// Whether a change must fail if the file is modified after its preconditions were evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depends {
    OnVersion,
    /// No precondition refers to the file's version.
    OnNothing,
}

/// Evaluates the preconditions for changing `found`, which is `None` if the path does not exist. Fails with 412 if they are not met.
pub(crate) fn permits_change(headers: &HeaderMap, found: Option<&Attributes>) -> Result<Depends, ApiError> {
    let tag = found.map(|found| -> ETag { etag(found).parse().expect("as in `evaluate`") });
    let mut depends = Depends::OnNothing;
    let mut is_met = true;
    if headers.contains_key(IF_MATCH) {
        depends = Depends::OnVersion;
        let listed = headers.typed_get::<IfMatch>();
        is_met = match (listed, &tag) {
            (Some(listed), Some(tag)) => listed.precondition_passes(tag),
            _ => false,
        };
    } else if let (Some(limit), Some(found)) = (date::<IfUnmodifiedSince>(headers), found) {
        depends = Depends::OnVersion;
        is_met = times::whole_seconds(found.mtime) <= Timestamp::from(limit);
    }
    if wants_absent(headers) {
        // No version check is needed: the command creates the name exclusively, and fails if it exists.
        is_met &= found.is_none();
    } else if let (Some(listed), Some(tag)) = (headers.typed_get::<IfNoneMatch>(), &tag) {
        depends = Depends::OnVersion;
        is_met &= listed.precondition_passes(tag);
    }
    if is_met {
        Ok(depends)
    } else {
        Err(precondition_error(found))
    }
}

/// Creates a 412 that describes the current state of the path.
pub(crate) fn precondition_error(found: Option<&Attributes>) -> ApiError {
    let message = match found {
        Some(found) => format!("precondition failed: the file's ETag is {}", etag(found)),
        None => "precondition failed: the file does not exist".to_string(),
    };
    let error = ApiError::new(StatusCode::PRECONDITION_FAILED, "precondition_failed", message)
        .hint("another client has changed it; read it again before you replace it");
    match found.and_then(|found| HeaderValue::try_from(etag(found)).ok()) {
        Some(tag) => error.header(ETAG, tag),
        None => error,
    }
}

/// Whether the request has `If-None-Match: *`, which stores a file only if the path does not exist. A repeated `*`
/// counts too; the typed header would parse it as two invalid tags.
pub(crate) fn wants_absent(headers: &HeaderMap) -> bool {
    headers
        .get_all(IF_NONE_MATCH)
        .iter()
        .any(|value| value.as_bytes().trim_ascii() == b"*")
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
    fn tags_decide() {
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
    fn dates_decide_where_there_is_no_tag() {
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
    fn a_change_is_permitted_only_of_what_the_client_has_seen() {
        let permits = |name: &'static str, value: &str, exists: bool| {
            let headers = HeaderMap::from_iter([(
                HeaderName::from_static(name),
                HeaderValue::from_str(value).unwrap(),
            )]);
            permits_change(&headers, exists.then_some(&file())).ok()
        };
        let seen = Some(Depends::OnVersion);
        assert_eq!(
            permits_change(&HeaderMap::new(), None).unwrap(),
            Depends::OnNothing
        );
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
        assert_eq!(permits("if-none-match", "*", false), Some(Depends::OnNothing));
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
