//! Rejects the headers and parameters that ask for features of S3 that QuorumFS lacks.
//!
//! Invariant: a request that asks for such a feature fails, instead of succeeding without it.

use axum::http::{HeaderMap, HeaderName, HeaderValue};

use super::error::{Code, S3Error};
use super::xml::OWNER;

const USE_TOKENS: &str =
    "grant access with tokens or presigned URLs, or ask an administrator to run `quorumfs public add BUCKET`";
const USE_SNAPSHOTS: &str = "use snapshots to keep and protect earlier versions";
const ENCRYPT: &str = "encrypt in the client, or encrypt the nodes' disks";
const OMIT: &str = "send the request without it";
pub(super) const FULL_CONTROL: &str = "x-amz-grant-full-control";

/// Prefixes of header names, each with the values that ask for nothing but the default, and the remedy for
/// all others.
const HEADERS: &[(&str, &[&str], &str)] = &[
    ("content-range", &[], "upload the complete object"),
    (
        "x-amz-acl",
        &["private", "bucket-owner-full-control", "bucket-owner-read"],
        USE_TOKENS,
    ),
    ("x-amz-bucket-namespace", &["global"], OMIT),
    ("x-amz-bucket-object-lock-enabled", &["false"], USE_SNAPSHOTS),
    ("x-amz-copy-source-server-side-encryption", &[], ENCRYPT),
    ("x-amz-expected-bucket-owner", &[OWNER], OMIT),
    ("x-amz-grant-", &["id=quorumfs", "id=\"quorumfs\""], USE_TOKENS),
    ("x-amz-if-match-initiated-time", &[], OMIT),
    ("x-amz-if-match-", &[], "use If-Match"),
    ("x-amz-mfa", &[], OMIT),
    ("x-amz-object-if-match", &[], "use If-Match"),
    ("x-amz-object-lock-", &["OFF"], USE_SNAPSHOTS),
    ("x-amz-rename-source", &[], "copy the object, and then delete it"),
    ("x-amz-server-side-encryption", &["false"], ENCRYPT),
    ("x-amz-source-expected-bucket-owner", &[OWNER], OMIT),
    (
        "x-amz-storage-class",
        &["STANDARD"],
        "the only storage class is STANDARD",
    ),
    ("x-amz-website-redirect-location", &[], OMIT),
    (
        "x-amz-write-offset-bytes",
        &[],
        "upload the complete object, or append on a mount",
    ),
];

/// Rejects headers that ask for an unsupported feature. Unknown headers are ignored, as at AWS, because SDKs
/// add their own.
pub fn check_headers(headers: &HeaderMap) -> Result<(), S3Error> {
    for (name, value) in headers {
        if let Some((prefix, defaults, remedy)) = HEADERS
            .iter()
            .find(|(prefix, ..)| name.as_str().starts_with(prefix))
            && !value.is_empty()
            && !defaults
                .iter()
                .any(|default| default.as_bytes().eq_ignore_ascii_case(value.as_bytes()))
        {
            let code = match *prefix {
                "x-amz-acl" | "x-amz-grant-" => Code::AccessControlListNotSupported,
                "x-amz-expected-bucket-owner" | "x-amz-source-expected-bucket-owner" => Code::AccessDenied,
                "x-amz-storage-class" => Code::InvalidStorageClass,
                _ => Code::NotImplemented,
            };
            return Err(code.because(format!(
                "QuorumFS does not support what the header {name} asks for; {remedy}"
            )));
        }
    }
    let is_grant = |(name, value): (&HeaderName, &HeaderValue)| {
        name.as_str().starts_with("x-amz-grant-") && !value.is_empty()
    };
    if headers.iter().any(is_grant) && headers.get(FULL_CONTROL).is_none_or(HeaderValue::is_empty) {
        return Err(Code::AccessControlListNotSupported.because(format!(
            "the owner always has every permission; add the header {FULL_CONTROL}, or send no grants"
        )));
    }
    Ok(())
}

/// Rejects a version ID other than `null`, which is the only version of an object in a bucket without
/// versioning.
pub fn check_version(version: Option<&str>) -> Result<(), S3Error> {
    match version {
        None | Some("null") => Ok(()),
        Some(_) => {
            Err(Code::InvalidArgument.because(format!("objects have no version IDs; {USE_SNAPSHOTS}")))
        }
    }
}

/// Returns the error for a parameter that the operation does not have, or for a setting that cannot be
/// honoured.
pub fn parameter(name: &str) -> S3Error {
    let remedy = match name {
        "acl" | "policy" => USE_TOKENS,
        "versioning" | "object-lock" | "retention" | "legal-hold" => USE_SNAPSHOTS,
        "encryption" => ENCRYPT,
        _ => "the S3 page of the manual lists the supported operations",
    };
    Code::NotImplemented.because(format!(
        "QuorumFS does not support this request with ?{name}; {remedy}"
    ))
}
