//! Parses the request line and the headers: what a request asks for, who signed it, and how its body is
//! encoded.
//!
//! Invariant: a signature covers the headers that the handlers see. Version 4 signs the request as it
//! arrived, with its query, and version 2 signs the headers after those in the query have been added.

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use quorumfs_proto::Sha256;

use super::address::Address;
use super::error::{Code, S3Error};
use super::object_headers::{is_upload_header, joined_values};
use super::operation::Operation;
use super::signature::{self, CONTENT_SHA256, Signature};
use super::signature_v2;
use super::unsupported::FULL_CONTROL;
use super::uri::Parameters;
use crate::files::media::drop_transfer_coding;

/// The maximum total size of the URL and the headers.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// How the body of a request is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// As it is, with its digest if the client has stated one.
    Plain(Option<Sha256>),
    /// In `aws-chunked` encoding.
    Chunked {
        /// Whether the chunks and the trailer have signatures.
        is_signed: bool,
        /// The lowercase name of the trailer.
        trailer: Option<String>,
    },
}

/// A request without its body.
#[derive(Debug)]
pub struct Head {
    /// What the request does.
    pub operation: Operation,
    /// The host that it was sent to, with the port.
    pub host: String,
    /// Its bucket and key.
    pub address: Address,
    /// Its query.
    pub parameters: Parameters,
    /// Its headers, including those that are given in the query. `Content-Encoding` describes the decoded
    /// body.
    pub headers: HeaderMap,
    /// Its signature, which has not been verified.
    pub signature: Option<Signature>,
    /// The encoding of its body.
    pub encoding: Encoding,
    /// The announced length of the decoded body.
    pub length: Option<u64>,
}

impl Head {
    /// Parses a request. See [`Address::parse`] for `domains`.
    pub fn parse(head: Parts, domains: &[String]) -> Result<Head, S3Error> {
        let path = head.uri.path();
        let query = head.uri.query().unwrap_or_default();
        let header_bytes = head
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        if path.len() + query.len() + header_bytes.sum::<usize>() > HEAD_BYTES_MAX {
            let message = format!("the URL and the headers must not exceed {HEAD_BYTES_MAX} bytes in total");
            return Err(Code::RequestHeaderSectionTooLarge.because(message));
        }
        let parameters = Parameters::parse(query)?;
        let mut signature = Signature::of(&head, &parameters)?;
        let host = signature::host(&head).to_string();
        let address = Address::parse(&host, path, domains)?;
        let mut headers = head.headers;
        join_repeated(&mut headers);
        add_from_query(&mut headers, &parameters)?;
        let operation = Operation::of(&head.method, &address, &parameters, &headers)?;
        if signature.is_none() && parameters.has(signature_v2::ACCESS_KEY) {
            operation.check_version_2()?;
            signature = Some(Signature::of_version_2(
                &head.method,
                path,
                &address,
                &parameters,
                &headers,
            )?);
        }
        let encoding = encoding_of(&headers)?;
        drop_transfer_coding(&mut headers);
        let name = match encoding {
            Encoding::Plain(_) => "content-length",
            Encoding::Chunked { .. } => "x-amz-decoded-content-length",
        };
        let length = text(&headers, name).map(str::parse).transpose();
        Ok(Head {
            operation,
            length: length.map_err(|_| Code::InvalidArgument.because(format!("{name} is not a number")))?,
            host,
            address,
            parameters,
            headers,
            signature,
            encoding,
        })
    }
}

/// Whether the headers of an upload ask that only the owner may read the object.
pub fn asks_for_privacy(headers: &HeaderMap) -> bool {
    // Before version 1.61, rclone sends `private` when its user has chosen no ACL. Debian's build of 1.60
    // names no version.
    let minor = |version: &str| {
        version
            .strip_prefix("v1.")?
            .split('.')
            .next()?
            .parse::<u32>()
            .ok()
    };
    let rclone = text(headers, "user-agent").and_then(|agent| agent.strip_prefix("rclone/"));
    let is_default = rclone.is_some_and(|version| minor(version).is_none_or(|minor| minor < 61));
    let is_private = text(headers, "x-amz-acl").is_some_and(|acl| acl.eq_ignore_ascii_case("private"));
    (is_private && !is_default) || text(headers, FULL_CONTROL).is_some_and(|grantee| !grantee.is_empty())
}

/// Returns the value of a header. One that is not UTF-8 counts as empty rather than absent, so that it fails
/// validation.
pub fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers
        .get(name)
        .map(|value| str::from_utf8(value.as_bytes()).unwrap_or_default())
}

/// Joins the values of each repeated header, as the signature does. Otherwise, splitting the signed copy
/// source `b/x,y` into two headers would keep the signature valid and copy `b/x`.
fn join_repeated(headers: &mut HeaderMap) {
    if headers.len() == headers.keys_len() {
        return;
    }
    let joined = headers.keys().filter_map(|name| {
        Some((
            name.clone(),
            HeaderValue::from_bytes(&joined_values(headers, name)).ok()?,
        ))
    });
    *headers = joined.collect();
}

/// Adds the headers that presigning has moved into the query.
fn add_from_query(headers: &mut HeaderMap, parameters: &Parameters) -> Result<(), S3Error> {
    // The JavaScript SDK presigns uploads with the checksum of an empty body, because it does not know the
    // real one.
    let has_placeholder = parameters.get("x-amz-checksum-crc32") == Some("AAAAAA==");
    for (name, value) in parameters.iter() {
        if !is_upload_header(name)
            || (name == signature_v2::EXPIRES && parameters.has(signature_v2::ACCESS_KEY))
            || (has_placeholder && matches!(name, "x-amz-checksum-crc32" | "x-amz-sdk-checksum-algorithm"))
        {
            continue;
        }
        let (Ok(header), Ok(value)) = (
            HeaderName::try_from(name),
            HeaderValue::from_bytes(value.as_bytes()),
        ) else {
            return Err(
                Code::InvalidArgument.because(format!("the parameter {name} is not valid as a header"))
            );
        };
        headers.insert(header, value);
    }
    Ok(())
}

/// Determines the encoding of the body.
fn encoding_of(headers: &HeaderMap) -> Result<Encoding, S3Error> {
    let trailer = text(headers, "x-amz-trailer").map(str::to_ascii_lowercase);
    let is_signed = match text(headers, CONTENT_SHA256) {
        Some("STREAMING-UNSIGNED-PAYLOAD-TRAILER") => false,
        Some("STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER") => true,
        // Guessing could store the framing as part of the object.
        _ if trailer.is_some() || headers.contains_key("x-amz-decoded-content-length") => {
            return Err(Code::InvalidRequest.because(format!(
                "an aws-chunked body requires a STREAMING value in {CONTENT_SHA256}"
            )));
        }
        None | Some("UNSIGNED-PAYLOAD") => return Ok(Encoding::Plain(None)),
        Some(digest) => {
            let sha256 = hex::FromHex::from_hex(digest).map(Sha256).map_err(|_| {
                Code::InvalidArgument.because(format!(
                    "{CONTENT_SHA256} must be a hexadecimal SHA-256, UNSIGNED-PAYLOAD or a STREAMING value"
                ))
            })?;
            return Ok(Encoding::Plain(Some(sha256)));
        }
    };
    Ok(Encoding::Chunked { is_signed, trailer })
}
