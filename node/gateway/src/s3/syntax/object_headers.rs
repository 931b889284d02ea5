//! The headers that are stored with an object and returned by its downloads.
//!
//! Only the headers named here are ever returned, whatever a record contains. A record therefore cannot set a
//! cookie or lift the sandbox.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use quorumfs_proto::object::{Checksum, ObjectRecord};

use super::checksums;
use super::error::{Code, S3Error};
use super::tags::{self, Tags};
use super::uri::Parameters;
use crate::files::media::drop_transfer_coding;

/// The standard headers that are stored, each with the parameter that overrides it in a download.
const STANDARD: [(&str, &str); 6] = [
    ("cache-control", "response-cache-control"),
    ("content-disposition", "response-content-disposition"),
    ("content-encoding", "response-content-encoding"),
    ("content-language", "response-content-language"),
    ("content-type", "response-content-type"),
    ("expires", "response-expires"),
];
const METADATA_PREFIX: &str = "x-amz-meta-";
/// The maximum size of the names and values of all stored headers, including user metadata.
const STORED_BYTES_MAX: usize = 8 << 10;
/// The maximum number of stored headers. Python's clients reject a response with more than 100 headers.
const STORED_COUNT_MAX: usize = 80;

fn is_stored(name: &str) -> bool {
    name.starts_with(METADATA_PREFIX) || STANDARD.iter().any(|(header, _)| *header == name)
}

/// Whether a parameter of a presigned URL or a field of a form stands for the header of that name.
pub(super) fn is_upload_header(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.starts_with("x-amz-") || name == "content-md5" || is_stored(&name)
}

/// Returns all values of a header, separated by commas.
pub(super) fn joined_values(headers: &HeaderMap, name: &HeaderName) -> Vec<u8> {
    Vec::from_iter(headers.get_all(name).iter().map(HeaderValue::as_bytes)).join(&b',')
}

/// Returns the tags that a request sets.
pub fn requested_tags(headers: &HeaderMap) -> Result<Tags, S3Error> {
    let value = headers.get(tags::HEADER).map(HeaderValue::as_bytes);
    let text = str::from_utf8(value.unwrap_or_default());
    Tags::from_header(text.map_err(|_| Code::InvalidTag.because("tags must be UTF-8"))?)
}

/// Returns a record with the tags and the headers of a request that are to be stored. It has no digests yet.
pub fn from_request(headers: &HeaderMap) -> Result<ObjectRecord, S3Error> {
    let mut record = ObjectRecord::default();
    let mut bytes = 0;
    for name in headers.keys().filter(|name| is_stored(name.as_str())) {
        let value = Bytes::from(joined_values(headers, name));
        bytes += name.as_str().len() + value.len();
        record.headers.push((name.to_string(), value));
    }
    let count = record.headers.len();
    if bytes > STORED_BYTES_MAX || count > STORED_COUNT_MAX {
        return Err(Code::MetadataTooLarge.because(format!(
            "the object's metadata has {bytes} bytes in {count} headers; shorten it to at most {STORED_BYTES_MAX} bytes and \
             {STORED_COUNT_MAX} headers"
        )));
    }
    requested_tags(headers)?.store(&mut record);
    Ok(record)
}

/// Adds the stored headers to a response.
pub fn add_stored(headers: &mut HeaderMap, record: &ObjectRecord) {
    for (name, value) in record.headers.iter().filter(|(name, _)| is_stored(name)) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value)) {
            headers.insert(name, value);
        }
    }
    // Earlier releases stored it if the body had no chunks.
    drop_transfer_coding(headers);
}

/// Adds the checksum of an object with `part_count` parts to a response.
pub fn add_checksum(headers: &mut HeaderMap, checksum: &Checksum, part_count: u16) {
    if let Ok(value) = HeaderValue::try_from(checksums::text(checksum, part_count)) {
        headers.insert(checksums::header(checksum.algorithm), value);
        headers.insert(
            "x-amz-checksum-type",
            HeaderValue::from_static(checksums::kind(checksum)),
        );
    }
}

/// Returns the headers that the `response-*` parameters of a download request.
pub fn overrides(parameters: &Parameters) -> Result<HeaderMap, S3Error> {
    let mut headers = HeaderMap::new();
    for (header, parameter) in STANDARD {
        if let Some(value) = parameters.get(parameter) {
            let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| {
                Code::InvalidArgument.because(format!("{parameter} must not contain control characters"))
            })?;
            headers.insert(header, value);
        }
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_headers_are_stored_and_returned() {
        let mut request = HeaderMap::new();
        for (name, value) in [
            ("x-amz-meta-a", "1"),
            ("x-amz-meta-a", "2"),
            ("authorization", "secret"),
        ] {
            request.append(name, HeaderValue::from_static(value));
        }
        let mut record = from_request(&request).unwrap();
        assert_eq!(record.headers.len(), 1);
        record.headers.push(("set-cookie".into(), "a=b".into()));
        record.headers.push(("expires".into(), "a\r\nb".into()));
        let mut response = HeaderMap::new();
        add_stored(&mut response, &record);
        assert_eq!(response.len(), 1);
        assert_eq!(response["x-amz-meta-a"], "1,2");
    }
}
