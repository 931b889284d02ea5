//! The responses to the features of S3 that QuorumFS lacks.
//!
//! Invariant: a request that asks for such a feature fails, instead of succeeding without it. Reading its setting gives the response
//! of a bucket in which it was never configured.

use axum::http::HeaderMap;

use super::error::{Code, S3Error};
use super::uri::Parameters;
use super::xml::{OWNER, Xml};

const USE_TOKENS: &str = "grant access with tokens, presigned URLs or share links";
const USE_SNAPSHOTS: &str = "use snapshots to keep and protect earlier versions";
const ENCRYPT: &str = "encrypt in the client, or encrypt the nodes' disks";
const OMIT: &str = "send the request without it";

/// Prefixes of header names, each with the values that ask for nothing but the default, and the remedy for all others.
const HEADERS: &[(&str, &[&str], &str)] = &[
    ("content-range", &[], "upload the complete object"),
    (
        "x-amz-acl",
        &["private", "bucket-owner-full-control", "bucket-owner-read"],
        USE_TOKENS,
    ),
    ("x-amz-bucket-object-lock-enabled", &["false"], USE_SNAPSHOTS),
    ("x-amz-copy-source-server-side-encryption", &[], ENCRYPT),
    ("x-amz-expected-bucket-owner", &[OWNER], OMIT),
    ("x-amz-grant-", &[], USE_TOKENS),
    ("x-amz-if-match-initiated-time", &[], OMIT),
    ("x-amz-if-match-", &[], "use If-Match"),
    ("x-amz-mfa", &[], OMIT),
    ("x-amz-object-lock-", &["OFF"], USE_SNAPSHOTS),
    ("x-amz-object-ownership", &["BucketOwnerEnforced"], USE_TOKENS),
    ("x-amz-rename-source", &[], "copy the object, and then delete it"),
    ("x-amz-server-side-encryption", &["false"], ENCRYPT),
    ("x-amz-source-expected-bucket-owner", &[OWNER], OMIT),
    (
        "x-amz-storage-class",
        &["STANDARD"],
        "the only storage class is STANDARD",
    ),
    ("x-amz-tagging-directive", &["COPY", "REPLACE"], OMIT),
    ("x-amz-tagging", &[], "use x-amz-meta-* headers"),
    ("x-amz-website-redirect-location", &[], OMIT),
    (
        "x-amz-write-offset-bytes",
        &[],
        "upload the complete object, or append on a mount",
    ),
];

/// Rejects headers that ask for an unsupported feature. Unknown headers are ignored, as at AWS, because SDKs add their own.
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
                "x-amz-storage-class" => Code::InvalidStorageClass,
                _ => Code::NotImplemented,
            };
            return Err(code.because(format!(
                "QuorumFS does not support what the header {name} asks for; {remedy}"
            )));
        }
    }
    Ok(())
}

/// Rejects a `versionId` other than `null`, which is the only version of an object in a bucket without versioning.
pub fn check_version(parameters: &Parameters) -> Result<(), S3Error> {
    match parameters.get("versionId") {
        None | Some("null") => Ok(()),
        Some(_) => {
            Err(Code::InvalidArgument.because(format!("objects have no version IDs; {USE_SNAPSHOTS}")))
        }
    }
}

/// Returns the error for a parameter that the operation does not have.
pub fn parameter(name: &str) -> S3Error {
    let remedy = match name {
        "acl" | "policy" | "publicAccessBlock" | "ownershipControls" => USE_TOKENS,
        "versioning" | "versions" | "object-lock" | "retention" | "legal-hold" => USE_SNAPSHOTS,
        "encryption" => ENCRYPT,
        _ => "the S3 page of the manual lists the supported operations",
    };
    Code::NotImplemented.because(format!(
        "QuorumFS does not support this request with ?{name}; {remedy}"
    ))
}

/// Returns the response to reading the setting of a bucket that `parameters` name, or `None` if they name none.
pub fn bucket_setting(parameters: &Parameters) -> Option<Result<Xml, S3Error>> {
    parameters.iter().find_map(|(name, _)| {
        Some(match name {
            "accelerate" => Ok(Xml::new("AccelerateConfiguration")),
            "acl" => Ok(private_acl()),
            "cors" => absent(Code::NoSuchCORSConfiguration, name),
            "encryption" => absent(Code::ServerSideEncryptionConfigurationNotFoundError, name),
            "lifecycle" => absent(Code::NoSuchLifecycleConfiguration, name),
            "logging" => Ok(Xml::new("BucketLoggingStatus")),
            "notification" => Ok(Xml::new("NotificationConfiguration")),
            "object-lock" => absent(Code::ObjectLockConfigurationNotFoundError, name),
            "ownershipControls" => absent(Code::OwnershipControlsNotFoundError, name),
            "policy" | "policyStatus" => absent(Code::NoSuchBucketPolicy, name),
            "publicAccessBlock" => absent(Code::NoSuchPublicAccessBlockConfiguration, name),
            "replication" => absent(Code::ReplicationConfigurationNotFoundError, name),
            "requestPayment" => Ok(document("RequestPaymentConfiguration", "Payer", "BucketOwner")),
            "tagging" => absent(Code::NoSuchTagSet, name),
            "versioning" => Ok(Xml::new("VersioningConfiguration")),
            "website" => absent(Code::NoSuchWebsiteConfiguration, name),
            _ => return None,
        })
    })
}

/// Like [`bucket_setting`], for an object.
pub fn object_setting(parameters: &Parameters) -> Option<Result<Xml, S3Error>> {
    parameters.iter().find_map(|(name, _)| match name {
        "acl" => Some(Ok(private_acl())),
        "legal-hold" | "retention" => Some(absent(Code::NoSuchObjectLockConfiguration, name)),
        "tagging" => Some(Ok(document("Tagging", "TagSet", ""))),
        _ => None,
    })
}

fn absent(code: Code, setting: &str) -> Result<Xml, S3Error> {
    Err(code.because(format!(
        "?{setting} is not configured, and QuorumFS does not support it"
    )))
}

fn document(root: &'static str, element: &str, text: &str) -> Xml {
    let mut xml = Xml::new(root);
    xml.text(element, text);
    xml
}

fn private_acl() -> Xml {
    let mut xml = Xml::new("AccessControlPolicy");
    xml.owner("Owner")
        .open("AccessControlList")
        .open("Grant")
        .owner(r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser""#)
        .text("Permission", "FULL_CONTROL");
    xml
}
