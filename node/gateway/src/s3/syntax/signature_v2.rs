//! Builds the texts that signature version 2 signs in a presigned URL. It is the default of boto3, and of the
//! libraries built on it.
//!
//! Invariant: every `x-amz-*` header and every override of the response is signed. The protocol leaves other
//! parameters unsigned, such as the prefix of a listing, so
//! [`Operation::check_version_2`](super::operation::Operation::check_version_2) restricts its use.

use axum::http::{HeaderMap, HeaderValue, Method};

use super::address::Address;
use super::uri::{Parameters, encode_path};

/// The parameters that make up the signature.
pub(super) const ACCESS_KEY: &str = "AWSAccessKeyId";
pub(super) const EXPIRES: &str = "Expires";
pub(super) const SIGNATURE: &str = "Signature";

/// The parameters that are signed, besides those that begin with `response-`.
const SIGNED_PARAMETERS: &str = "accelerate acl analytics cors delete inventory lifecycle location logging metrics notification \
    object-lock partNumber policy replication requestPayment restore select select-type storageClass tagging torrent uploadId uploads \
    versionId versioning versions website";

/// Returns the texts of which a client may have signed one. `headers` includes those in the query.
pub(super) fn signed_texts(
    method: &Method,
    path: &str,
    address: &Address,
    parameters: &Parameters,
    headers: &HeaderMap,
) -> Vec<Vec<u8>> {
    // Values are signed unescaped, so one could otherwise swallow the override that follows it.
    if parameters.iter().any(|(_, value)| value.contains("&response-")) {
        return Vec::new();
    }
    let mut amazon = Vec::from_iter(
        headers
            .iter()
            .filter(|(name, _)| name.as_str().starts_with("x-amz-")),
    );
    amazon.sort_by_key(|(name, _)| name.as_str());
    let mut lines = format!("{}\n", parameters.text(EXPIRES)).into_bytes();
    for (name, value) in amazon {
        lines.extend(
            [
                name.as_str().as_bytes(),
                b":",
                value.as_bytes().trim_ascii(),
                b"\n",
            ]
            .concat(),
        );
    }
    let value = |name| {
        headers
            .get(name)
            .map_or(&b""[..], HeaderValue::as_bytes)
            .trim_ascii()
    };
    // As with version 4, a client may send these two headers although they were not signed. Browsers always
    // add a type.
    let md5 = value("content-md5");
    let media_type = value("content-type");
    let mut described = vec![(md5, media_type), (md5, b""), (b"", media_type), (b"", b"")];
    described.sort_unstable();
    described.dedup();
    let mut texts = Vec::new();
    let query = signed_query(parameters);
    for resource in resources(path, address) {
        for (md5, media_type) in &described {
            let start = [method.as_str().as_bytes(), md5, media_type, &lines].join(&b'\n');
            texts.push([&start, resource.as_bytes(), query.as_bytes()].concat());
        }
    }
    texts
}

/// Returns the spellings of `address` in path style.
fn resources(path: &str, address: &Address) -> Vec<String> {
    match address {
        Address::Service => vec!["/".into()],
        Address::Bucket(bucket) => {
            let bucket = encode_path(bucket.as_bytes());
            vec![format!("/{bucket}"), format!("/{bucket}/")]
        }
        Address::Object(bucket, key) => {
            let bucket = encode_path(bucket.as_bytes());
            let canonical = format!("/{bucket}/{}", encode_path(key.as_str().as_bytes()));
            // A spelling that names another object must not count, or a host name could redirect the
            // signature.
            let sent = [path.to_string(), format!("/{bucket}{path}")];
            let is_same = |text: &String| Address::parse("", text, &[]).as_ref() == Ok(address);
            let others = sent
                .into_iter()
                .filter(|text| *text != canonical && is_same(text));
            Vec::from_iter(others.chain([canonical.clone()]))
        }
    }
}

fn signed_query(parameters: &Parameters) -> String {
    let is_signed = |name: &str| {
        name.starts_with("response-") || SIGNED_PARAMETERS.split_whitespace().any(|signed| signed == name)
    };
    let mut query = String::new();
    for (name, value) in parameters.iter().filter(|(name, _)| is_signed(name)) {
        query.extend([if query.is_empty() { "?" } else { "&" }, name]);
        if !value.is_empty() {
            query.extend(["=", value]);
        }
    }
    query
}
