//! The parameters and documents of ListObjects, ListObjectsV2 and ListObjectVersions.
//!
//! Invariant: a continuation token contains only the last key. It needs no signature, because `start-after`
//! can say the same.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorumfs_proto::key_listing::{KeyEntry, KeyQuery};
use quorumfs_proto::{InodeNumber, Name};

use super::error::{Code, S3Error};
use super::unsupported::check_version;
use super::uri::{Parameters, encode_path};
use super::xml::Xml;

/// The version of ListObjects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListVersion {
    /// Continues from a marker.
    V1,
    /// Continues from a token.
    V2,
    /// ListObjectVersions. As in a bucket that never had versioning, each object has the one version `null`.
    Versions,
}

/// A validated request for a page of keys.
#[derive(Debug)]
pub struct Listing<'a> {
    version: ListVersion,
    parameters: &'a Parameters,
    after: String,
    keys_max: usize,
    is_encoded: bool,
}

impl<'a> Listing<'a> {
    /// Validates the parameters of a request.
    pub fn parse(version: ListVersion, parameters: &'a Parameters) -> Result<Listing<'a>, S3Error> {
        let after = match (version, parameters.given("continuation-token")) {
            (ListVersion::V1, _) => parameters.text("marker").to_string(),
            (ListVersion::Versions, _) => {
                check_version(parameters.given("version-id-marker"))?;
                parameters.text("key-marker").to_string()
            }
            (ListVersion::V2, None) => parameters.text("start-after").to_string(),
            (ListVersion::V2, Some(token)) => decode_token(token)?,
        };
        let is_encoded = match parameters.given("encoding-type") {
            None => false,
            Some("url") => true,
            Some(_) => return Err(Code::InvalidArgument.because("encoding-type must be 'url' or absent")),
        };
        let keys_max = parameters.page_size("max-keys")?;
        Ok(Listing {
            version,
            parameters,
            after,
            keys_max,
            is_encoded,
        })
    }

    /// Returns the query for this page and one more entry, which shows whether the page is the last.
    pub fn query(&self, bucket_path: &[Name]) -> KeyQuery {
        let mut query = KeyQuery {
            prefix: self.parameters.text("prefix").to_string(),
            delimiter: self.parameters.text("delimiter").to_string(),
            entries_max: self.keys_max + 1,
            ..KeyQuery::new(InodeNumber::ROOT, bucket_path.to_vec())
        };
        query.position = query.position_after(&self.after);
        query
    }

    /// Returns the response, given the result of [`Listing::query`].
    pub fn document(&self, bucket: &str, found: &[KeyEntry]) -> Xml {
        let entries = &found[..found.len().min(self.keys_max)];
        let last = if found.len() > entries.len() {
            entries.last()
        } else {
            None
        };
        let delimiter = self.parameters.given("delimiter");
        let (root, element) = match self.version {
            ListVersion::V1 | ListVersion::V2 => ("ListBucketResult", "Contents"),
            ListVersion::Versions => ("ListVersionsResult", "Version"),
        };
        let mut xml = Xml::new(root);
        xml.text("Name", bucket)
            .text("Prefix", self.encode(self.parameters.text("prefix")))
            .optional("Delimiter", delimiter.map(|text| self.encode(text)))
            .text("MaxKeys", self.keys_max)
            .optional("EncodingType", self.is_encoded.then_some("url"))
            .text("IsTruncated", last.is_some());
        match self.version {
            ListVersion::V1 => xml
                .text("Marker", self.encode(&self.after))
                .optional("NextMarker", last.map(|last| self.encode(&last.key))),
            ListVersion::Versions => xml
                .text("KeyMarker", self.encode(&self.after))
                .text("VersionIdMarker", self.parameters.text("version-id-marker"))
                .optional("NextKeyMarker", last.map(|last| self.encode(&last.key)))
                .optional("NextVersionIdMarker", last.map(|_| "null")),
            ListVersion::V2 => xml
                .text("KeyCount", entries.len())
                .optional(
                    "StartAfter",
                    self.parameters.get("start-after").map(|key| self.encode(key)),
                )
                .optional("ContinuationToken", self.parameters.get("continuation-token"))
                .optional("NextContinuationToken", last.map(|last| encode_token(&last.key))),
        };
        let has_owner = self.version != ListVersion::V2
            || self.parameters.text("fetch-owner").eq_ignore_ascii_case("true");
        for entry in entries {
            let Some(object) = &entry.object else { continue };
            xml.open(element)
                .text("Key", self.encode(&entry.key))
                .time("LastModified", object.mtime)
                .text("ETag", format_args!("\"{}\"", object.etag))
                .text("Size", object.size)
                .text("StorageClass", "STANDARD");
            if self.version == ListVersion::Versions {
                xml.text("VersionId", "null").text("IsLatest", true);
            }
            if has_owner {
                xml.owner("Owner");
            }
            xml.close();
        }
        for common in entries.iter().filter(|entry| entry.object.is_none()) {
            xml.open("CommonPrefixes")
                .text("Prefix", self.encode(&common.key))
                .close();
        }
        xml
    }

    fn encode<'t>(&self, text: &'t str) -> Cow<'t, str> {
        if self.is_encoded {
            encode_path(text.as_bytes()).into()
        } else {
            text.into()
        }
    }
}

/// Returns the token that continues a listing after `key`.
pub fn encode_token(key: &str) -> String {
    URL_SAFE_NO_PAD.encode(key)
}

/// Returns the key after which a token continues.
pub fn decode_token(token: &str) -> Result<String, S3Error> {
    let key = URL_SAFE_NO_PAD
        .decode(token)
        .ok()
        .and_then(|key| String::from_utf8(key).ok());
    key.ok_or_else(|| {
        Code::InvalidArgument
            .because("the continuation token is invalid; send the one from the previous page unchanged")
    })
}
