//! Verifies AWS signature version 4, in the `Authorization` header and in presigned URLs.
//!
//! Invariants: the host and every `x-amz-*` header are signed, so the holder of a presigned upload cannot turn it into a copy.
//! Signatures are compared in constant time. Any region is accepted, and signature version 2 never is.

use axum::http::HeaderMap;
use axum::http::request::Parts;
use quorumfs_proto::Sha256;
use ring::hmac;

use super::error::{Code, S3Error};
use super::uri::{Parameters, decode, encode_component, encode_path};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The maximum difference between the clocks of client and node.
const SKEW_MAX_S: i64 = 15 * 60;
/// The maximum lifetime of a presigned URL.
const EXPIRES_MAX_S: i64 = 7 * 86_400;
/// The header that says how the body is signed.
pub const CONTENT_SHA256: &str = "x-amz-content-sha256";

/// A well-formed signature that has not been verified yet.
#[derive(Debug)]
pub struct Signature {
    /// The access key ID.
    pub access_key: String,
    /// `DATE/REGION/s3/aws4_request`.
    scope: String,
    /// The time of signing, as it is signed.
    time: String,
    time_s: i64,
    /// The lifetime, if the URL is presigned.
    expires_s: Option<i64>,
    /// The digests of the canonical forms that the request can have.
    requests: Vec<Sha256>,
    claimed: String,
}

/// The fields of a signature, from either of its two places.
struct Fields<'a> {
    credential: &'a str,
    signed_headers: &'a str,
    signature: &'a str,
    time: String,
    expires_s: Option<i64>,
    payload: &'a str,
    /// The code for a malformed field.
    malformed: Code,
}

/// Returns a header. A value that is not ASCII becomes empty, so that it is rejected instead of ignored.
pub(super) fn text_in<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Returns the host of a request, with its port. HTTP/2 has it in the URL.
pub fn host(head: &Parts) -> &str {
    match head.uri.authority() {
        Some(authority) => authority.as_str(),
        None => text_in(&head.headers, "host").unwrap_or_default(),
    }
}

impl<'a> Fields<'a> {
    fn in_header(head: &'a Parts, authorization: &'a str) -> Result<Fields<'a>, S3Error> {
        let malformed = Code::AuthorizationHeaderMalformed;
        let fields = match authorization.split_once(' ') {
            Some((ALGORITHM, fields)) => fields,
            // s3cmd switches to version 4 when it gets exactly this message.
            Some(("AWS", _)) => {
                return Err(Code::InvalidRequest.because(
                    "The authorization mechanism you have provided is not supported. Please use AWS4-HMAC-SHA256.",
                ));
            }
            _ => {
                return Err(malformed.because(format!(
                    "this is the S3 port, where requests are signed with {ALGORITHM}; `quorumfs token create --s3` prints keys"
                )));
            }
        };
        let field = |name: &str| {
            let value = fields
                .split(',')
                .find_map(|field| field.trim().strip_prefix(name));
            value.ok_or_else(|| malformed.because(format!("the Authorization header lacks {name}")))
        };
        let time = text_in(&head.headers, "x-amz-date")
            .map(String::from)
            .or_else(|| {
                let date = jiff::fmt::rfc2822::parse(text_in(&head.headers, "date")?).ok()?;
                Some(date.timestamp().to_string().replace(['-', ':'], ""))
            });
        Ok(Fields {
            credential: field("Credential=")?,
            signed_headers: field("SignedHeaders=")?,
            signature: field("Signature=")?,
            time: time.unwrap_or_default(),
            expires_s: None,
            payload: text_in(&head.headers, CONTENT_SHA256).ok_or_else(|| {
                Code::InvalidRequest.because(format!(
                    "{CONTENT_SHA256} is missing; send the SHA-256 of the body, or UNSIGNED-PAYLOAD"
                ))
            })?,
            malformed,
        })
    }

    fn in_query(head: &'a Parts, parameters: &'a Parameters) -> Result<Fields<'a>, S3Error> {
        let malformed = Code::AuthorizationQueryParametersError;
        let field = |name: &str| {
            parameters.get(name).ok_or_else(|| {
                malformed.because(format!(
                    "the presigned URL lacks {name}; in a shell, put it in quotes"
                ))
            })
        };
        if field("X-Amz-Algorithm")? != ALGORITHM {
            return Err(malformed.because(format!("X-Amz-Algorithm must be {ALGORITHM}")));
        }
        let Ok(expires_s @ 0..=EXPIRES_MAX_S) = field("X-Amz-Expires")?.parse() else {
            return Err(malformed.because(format!(
                "X-Amz-Expires must be at most {EXPIRES_MAX_S} seconds; `quorumfs share` creates links that last longer"
            )));
        };
        let payload = text_in(&head.headers, CONTENT_SHA256).or(parameters.get("X-Amz-Content-Sha256"));
        Ok(Fields {
            credential: field("X-Amz-Credential")?,
            signed_headers: field("X-Amz-SignedHeaders")?,
            signature: field("X-Amz-Signature")?,
            time: field("X-Amz-Date")?.to_string(),
            expires_s: Some(expires_s),
            payload: payload.unwrap_or("UNSIGNED-PAYLOAD"),
            malformed,
        })
    }

    fn check_coverage(&self, head: &Parts) -> Result<(), S3Error> {
        // Repeated names would let a small request have a huge canonical form.
        let mut signed = std::collections::BTreeSet::new();
        if !self
            .signed_headers
            .split(';')
            .all(|name| signed.insert(name) && !name.contains(char::is_uppercase))
        {
            return Err(self
                .malformed
                .because("the signed headers must be distinct and in lowercase"));
        }
        // This value is the last line of the canonical request, whether it is listed or not.
        signed.insert(CONTENT_SHA256);
        let names = head.headers.keys().map(|name| name.as_str());
        let mut required = names.filter(|name| name.starts_with("x-amz-")).chain(["host"]);
        match required.find(|name| !signed.contains(name)) {
            Some(name) => Err(Code::AccessDenied.because(format!(
                "the header {name} is not signed; include it in the signature"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the digest of the canonical request.
    fn digest(&self, head: &Parts, path: &str, parameters: &Parameters) -> Sha256 {
        let mut pairs: Vec<[String; 2]> = parameters
            .iter()
            .filter(|(name, _)| *name != "X-Amz-Signature")
            .map(|(name, value)| [name, value].map(encode_component))
            .collect();
        pairs.sort();
        let pairs: Vec<String> = pairs.iter().map(|pair| pair.join("=")).collect();
        let mut text = format!("{}\n{path}\n{}\n", head.method, pairs.join("&")).into_bytes();
        for name in self.signed_headers.split(';') {
            text.extend_from_slice(name.as_bytes());
            text.push(b':');
            if name == "host" {
                text.extend_from_slice(host(head).as_bytes());
            } else {
                for (index, value) in head.headers.get_all(name).iter().enumerate() {
                    text.extend((index > 0).then_some(b','));
                    let words = value.as_bytes().split(u8::is_ascii_whitespace);
                    for (index, word) in words.filter(|word| !word.is_empty()).enumerate() {
                        text.extend((index > 0).then_some(b' '));
                        text.extend_from_slice(word);
                    }
                }
            }
            text.push(b'\n');
        }
        for part in ["\n", self.signed_headers, "\n", self.payload] {
            text.extend_from_slice(part.as_bytes());
        }
        Sha256::of(&text)
    }
}

impl Signature {
    /// Returns the signature of a request, or `None` if it is unsigned.
    pub fn of(head: &Parts, parameters: &Parameters) -> Result<Option<Signature>, S3Error> {
        let is_presigned = parameters.has("X-Amz-Algorithm") || parameters.has("X-Amz-Signature");
        let fields = match text_in(&head.headers, "authorization") {
            Some(_) if is_presigned => {
                return Err(Code::InvalidArgument
                    .because("a presigned URL must be used without an Authorization header"));
            }
            Some(authorization) => Fields::in_header(head, authorization)?,
            None if is_presigned => Fields::in_query(head, parameters)?,
            None if parameters.has("AWSAccessKeyId") => {
                return Err(Code::InvalidRequest.because(
                    "this URL has signature version 2; presign it with AWS4-HMAC-SHA256: in boto3, pass \
                     Config(signature_version='s3v4'); for aws, run `aws configure set s3.signature_version s3v4`",
                ));
            }
            None => return Ok(None),
        };
        let (16, Ok(time)) = (fields.time.len(), fields.time.parse::<jiff::Timestamp>()) else {
            return Err(fields
                .malformed
                .because("X-Amz-Date must be a time such as 20260131T235959Z"));
        };
        let (access_key, scope) = fields.credential.split_once('/').unwrap_or_default();
        let parts: Vec<&str> = scope.split('/').collect();
        if !matches!(parts[..], [day, _region, "s3", "aws4_request"] if Some(day) == fields.time.get(..8)) {
            return Err(fields.malformed.because(
                "the credential must be KEY/DAY/REGION/s3/aws4_request, with the day of X-Amz-Date",
            ));
        }
        fields.check_coverage(head)?;
        // Some clients sign the path as they send it, and some proxies change its encoding. Both forms name the same key.
        let canonical = encode_path(decode(head.uri.path())?.as_bytes());
        let mut paths = vec![canonical.as_str(), head.uri.path()];
        paths.dedup();
        Ok(Some(Signature {
            access_key: access_key.to_string(),
            scope: scope.to_string(),
            requests: paths
                .iter()
                .map(|path| fields.digest(head, path, parameters))
                .collect(),
            claimed: fields.signature.to_string(),
            time_s: time.as_second(),
            expires_s: fields.expires_s,
            time: fields.time,
        }))
    }

    /// Checks that the signature was made with `secret`, and is valid at the Unix time `now_s`.
    pub fn verify(self, secret: &str, now_s: i64) -> Result<SignatureChain, S3Error> {
        let age_s = now_s - self.time_s;
        if self.expires_s.is_some_and(|expires_s| age_s > expires_s) {
            return Err(Code::AccessDenied.because("the presigned URL has expired; ask for a new one"));
        }
        if age_s < -SKEW_MAX_S || (self.expires_s.is_none() && age_s > SKEW_MAX_S) {
            return Err(Code::RequestTimeTooSkewed.because(format!(
                "the time of the request differs from the node's by {} s, and {SKEW_MAX_S} s are allowed; synchronize the clocks",
                age_s.abs()
            )));
        }
        let mut key = hmac::Key::new(hmac::HMAC_SHA256, format!("AWS4{secret}").as_bytes());
        for part in self.scope.split('/') {
            key = hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref());
        }
        let context = format!("{}\n{}", self.time, self.scope);
        let matches = |request: &Sha256| {
            signs(
                &key,
                &format!("{ALGORITHM}\n{context}\n{}", hex::encode(request.0)),
                &self.claimed,
            )
        };
        if !self.requests.iter().any(matches) {
            return Err(Code::SignatureDoesNotMatch.because(
                "the signature does not match the request; check the secret access key, and that no proxy changes the Host header",
            ));
        }
        Ok(SignatureChain {
            key,
            context,
            previous: self.claimed,
        })
    }
}

fn signs(key: &hmac::Key, text: &str, signature: &str) -> bool {
    hex::decode(signature).is_ok_and(|signature| hmac::verify(key, text.as_bytes(), &signature).is_ok())
}

/// Verifies the signatures in a streamed body. Each covers the previous one, so chunks cannot be reordered or dropped.
#[derive(Debug)]
pub struct SignatureChain {
    key: hmac::Key,
    /// The time and the scope.
    context: String,
    previous: String,
}

impl SignatureChain {
    /// Verifies the signature of the next chunk, given the SHA-256 of its data.
    pub fn verify_chunk(&mut self, digest: &[u8], signature: &str) -> Result<(), S3Error> {
        let digests = format!("{}\n{}", hex::encode(Sha256::of(b"").0), hex::encode(digest));
        self.advance("PAYLOAD", &digests, signature)
    }

    /// Verifies the signature of the trailer.
    pub fn verify_trailer(&mut self, name: &str, value: &str, signature: &str) -> Result<(), S3Error> {
        let digest = Sha256::of(format!("{name}:{value}\n").as_bytes());
        self.advance("TRAILER", &hex::encode(digest.0), signature)
    }

    fn advance(&mut self, kind: &str, digests: &str, signature: &str) -> Result<(), S3Error> {
        let text = format!(
            "{ALGORITHM}-{kind}\n{}\n{}\n{digests}",
            self.context, self.previous
        );
        if !signs(&self.key, &text, signature) {
            return Err(Code::SignatureDoesNotMatch
                .because("a signature in the body does not match its data; nothing was stored"));
        }
        signature.clone_into(&mut self.previous);
        Ok(())
    }
}
