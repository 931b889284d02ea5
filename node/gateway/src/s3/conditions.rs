//! The preconditions of S3 requests. They are those of HTTP, except that an ETag need not be quoted, and that
//! the dates of reads may have any form of RFC 2822.
//!
//! A write that passes here must also require, in its command, that the key is still as it was seen.

use axum::http::header::{IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, RANGE};
use axum::http::{HeaderMap, HeaderValue};
use quorumfs_proto::object::{Object, ObjectRecord};
use quorumfs_proto::{Timestamp, codec};
use serde::{Deserialize, Serialize};

use super::request::no_such_key;
use super::syntax::error::{Code, S3Error};
use crate::files::conditional::{self, PreconditionResult};
use crate::files::times;

/// Returns the ETag as it appears in headers.
pub(super) fn quoted_etag(object: &Object) -> String {
    format!("\"{}\"", object.etag())
}

/// Splits a list of ETags, and adds missing quotes.
fn tags(list: &[u8]) -> Vec<String> {
    let quoted = |tag: &str| {
        if tag == "*" || tag.ends_with('"') {
            tag.to_string()
        } else {
            format!("\"{tag}\"")
        }
    };
    String::from_utf8_lossy(list)
        .split(',')
        .map(str::trim)
        .map(quoted)
        .collect()
}

/// Rewrites a date in the form that HTTP requires. Another form, such as a day with one digit, would make its
/// condition be ignored.
fn standard_date(value: &HeaderValue) -> Option<HeaderValue> {
    let date = jiff::fmt::rfc2822::parse(value.to_str().ok()?).ok()?;
    let seconds = date.timestamp().as_second();
    times::http_date(Timestamp::from_seconds(seconds))?
        .try_into()
        .ok()
}

/// Evaluates the preconditions and the range of a read. The names of their headers begin with `prefix`.
pub(super) fn evaluate(headers: &HeaderMap, prefix: &str, object: &Object) -> PreconditionResult {
    let known = [
        IF_MATCH,
        IF_NONE_MATCH,
        IF_MODIFIED_SINCE,
        IF_UNMODIFIED_SINCE,
        IF_RANGE,
        RANGE,
    ];
    let mut standard = HeaderMap::new();
    for (name, value) in headers {
        let name = name.as_str().strip_prefix(prefix);
        let Some(name) = known.iter().find(|known| Some(known.as_str()) == name) else {
            continue;
        };
        let mut value = value.clone();
        if name == IF_MATCH || name == IF_NONE_MATCH {
            value = HeaderValue::try_from(tags(value.as_bytes()).join(", ")).unwrap_or(value);
        } else if let Some(date) = standard_date(&value) {
            value = date;
        }
        standard.append(name, value);
    }
    conditional::evaluate_with_tag(&standard, &object.attributes, &quoted_etag(object))
}

pub(super) fn failed(object: &Object) -> S3Error {
    Code::PreconditionFailed.because(format!(
        "a precondition does not hold for the existing object, whose ETag is {}; read the object again",
        object.etag()
    ))
}

/// The name under which the record of an unfinished upload has its condition, among the headers.
const STORED_NAME: &str = "condition";

/// The state that a key must have for a write or a delete. Unfinished uploads store it, so do not change its
/// fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WriteCondition {
    /// The ETags of `If-Match`.
    tags: Vec<String>,
    /// Whether the request has `If-None-Match: *`.
    pub(super) wants_absent: bool,
}

impl WriteCondition {
    pub(super) fn of(headers: &HeaderMap) -> Result<WriteCondition, S3Error> {
        // Some clients quote the asterisk like an ETag.
        let is_any = |value: &HeaderValue| value == "*" || value == "\"*\"";
        if !headers.get_all(IF_NONE_MATCH).iter().all(is_any) || headers.contains_key(IF_UNMODIFIED_SINCE) {
            return Err(Code::NotImplemented
                .because("this precondition is not supported for writes; use If-Match or If-None-Match: *"));
        }
        let lists = headers.get_all(IF_MATCH).iter();
        Ok(WriteCondition {
            tags: lists.flat_map(|list| tags(list.as_bytes())).collect(),
            wants_absent: headers.contains_key(IF_NONE_MATCH),
        })
    }

    /// Adds the condition to the record of a new multipart upload. Some clients state it only there, and
    /// expect it to hold at the end.
    pub(super) fn store(&self, record: &mut ObjectRecord) {
        if *self != WriteCondition::default() {
            record.headers.push((STORED_NAME.into(), codec::encode(self)));
        }
    }

    /// Removes the stored condition from `record`, and returns it unless the completion has one of its own.
    pub(super) fn or_stored(self, record: &mut ObjectRecord) -> WriteCondition {
        let stored = record
            .headers
            .extract_if(.., |(name, _)| name == STORED_NAME)
            .last();
        let stored = stored.and_then(|(_, value)| codec::decode(&value).ok());
        match stored {
            Some(stored) if self == WriteCondition::default() => stored,
            _ => self,
        }
    }

    /// Returns the condition that the object has `etag`.
    pub(super) fn matching(etag: &str) -> WriteCondition {
        WriteCondition {
            tags: tags(etag.as_bytes()),
            wants_absent: false,
        }
    }

    /// Whether the command must fail if the object changes after [`WriteCondition::check`].
    pub(super) fn is_about_version(&self) -> bool {
        !self.tags.is_empty()
    }

    /// Checks the condition against the object that the key has now.
    pub(super) fn check(&self, found: Option<&Object>) -> Result<(), S3Error> {
        let matches = |object: &Object| {
            self.tags
                .iter()
                .any(|tag| tag == "*" || *tag == quoted_etag(object))
        };
        match found {
            None if self.is_about_version() => Err(no_such_key()),
            Some(object) if self.wants_absent || (self.is_about_version() && !matches(object)) => {
                Err(failed(object))
            }
            _ => Ok(()),
        }
    }
}
