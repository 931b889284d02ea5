//! Verifies signatures: version 4 in the `Authorization` header, and versions 2 and 4 in presigned URLs and
//! forms.
//!
//! Invariants: the bucket and every `x-amz-*` header are signed, so the holder of a presigned upload cannot
//! turn it into a copy. Signatures are compared in constant time. Any region is accepted.

use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorumfs_proto::Sha256;
use ring::hmac;

use super::address::Address;
use super::error::{Code, S3Error};
use super::signature_v2;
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
    claimed: String,
    signed: Signed,
}

/// What a signature covers.
#[derive(Debug)]
enum Signed {
    Request(SignedRequest),
    /// The policy of a form, which states its own expiry, with the scope of version 4.
    Policy {
        scope: String,
        policy: String,
    },
    /// One of `texts`, with version 2. A URL expires at a Unix time.
    Version2 {
        texts: Vec<Vec<u8>>,
        until_s: Option<i64>,
    },
}

/// A request that is signed with version 4.
#[derive(Debug)]
struct SignedRequest {
    /// `DATE/REGION/s3/aws4_request`.
    scope: String,
    /// The time of signing, as it is signed.
    time: String,
    time_s: i64,
    /// The lifetime, if the URL is presigned.
    expires_s: Option<i64>,
    /// The digests of the canonical forms that the request can have.
    requests: Vec<Sha256>,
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
    fn digest(&self, head: &Parts, host: &str, path: &str, parameters: &Parameters) -> Sha256 {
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
                text.extend_from_slice(host.as_bytes());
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
    /// Returns the signature of a request, or `None` if it has none of version 4.
    pub(super) fn of(head: &Parts, parameters: &Parameters) -> Result<Option<Signature>, S3Error> {
        let is_presigned = parameters.has("X-Amz-Algorithm") || parameters.has("X-Amz-Signature");
        let fields = match text_in(&head.headers, "authorization") {
            Some(_) if is_presigned => {
                return Err(Code::InvalidArgument
                    .because("a presigned URL must be used without an Authorization header"));
            }
            Some(authorization) => Fields::in_header(head, authorization)?,
            None if is_presigned => Fields::in_query(head, parameters)?,
            None => return Ok(None),
        };
        let time_s = parse_time(&fields.time, fields.malformed)?;
        let (access_key, scope) = parse_credential(fields.credential, &fields.time, fields.malformed)?;
        fields.check_coverage(head)?;
        // Some clients sign the path as they send it, and some proxies change its encoding. Both forms name
        // the same key.
        let canonical = encode_path(decode(head.uri.path())?.as_bytes());
        let mut paths = vec![canonical.as_str(), head.uri.path()];
        paths.dedup();
        // git-annex signs the host without its port.
        let host = host(head);
        let bare = host
            .rsplit_once(':')
            .filter(|(_, port)| port.parse::<u16>().is_ok());
        let hosts = std::iter::once(host).chain(bare.map(|(name, _)| name));
        let forms = hosts.flat_map(|host| paths.iter().map(move |path| (host, *path)));
        let requests = forms.map(|(host, path)| fields.digest(head, host, path, parameters));
        Ok(Some(Signature {
            access_key: access_key.to_string(),
            claimed: fields.signature.to_string(),
            signed: Signed::Request(SignedRequest {
                scope: scope.to_string(),
                requests: requests.collect(),
                time_s,
                expires_s: fields.expires_s,
                time: fields.time,
            }),
        }))
    }

    /// Returns the signature of a URL that is presigned with version 2. `headers` includes those in the
    /// query.
    pub(super) fn of_version_2(
        method: &Method,
        path: &str,
        address: &Address,
        parameters: &Parameters,
        headers: &HeaderMap,
    ) -> Result<Signature, S3Error> {
        let until_s = parameters.text(signature_v2::EXPIRES).parse();
        let (Some(claimed), Ok(until_s)) = (parameters.get(signature_v2::SIGNATURE), until_s) else {
            return Err(Code::AccessDenied.because(
                "the presigned URL lacks Signature or a number in Expires; in a shell, put it in quotes",
            ));
        };
        Ok(Signature {
            access_key: parameters.text(signature_v2::ACCESS_KEY).to_string(),
            // Some clients do not encode the plus signs of Base64.
            claimed: claimed.replace(' ', "+"),
            signed: Signed::Version2 {
                texts: signature_v2::signed_texts(method, path, address, parameters, headers),
                until_s: Some(until_s),
            },
        })
    }

    /// Returns the signature of a form, given its fields by lowercase name, or `None` if it has no access
    /// key.
    pub(super) fn of_form<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Result<Option<Signature>, S3Error> {
        let malformed = Code::InvalidArgument;
        let required = |name: &str| {
            field(name).ok_or_else(|| {
                malformed.because(format!("the signed form lacks the field {name} before its file"))
            })
        };
        let (access_key, claimed, signed) = if let Some(credential) = field("x-amz-credential") {
            if required("x-amz-algorithm")? != ALGORITHM {
                return Err(malformed.because(format!("x-amz-algorithm must be {ALGORITHM}")));
            }
            let (access_key, scope) = parse_credential(credential, required("x-amz-date")?, malformed)?;
            let scope = scope.to_string();
            let policy = required("policy")?.to_string();
            (
                access_key,
                required("x-amz-signature")?,
                Signed::Policy { scope, policy },
            )
        } else if let Some(access_key) = field("awsaccesskeyid") {
            let texts = vec![required("policy")?.into()];
            let until_s = None;
            (
                access_key,
                required("signature")?,
                Signed::Version2 { texts, until_s },
            )
        } else {
            return Ok(None);
        };
        Ok(Some(Signature {
            access_key: access_key.to_string(),
            claimed: claimed.to_string(),
            signed,
        }))
    }

    /// Checks that the signature was made with `secret`, and is valid at the Unix time `now_s`. Returns the
    /// means to verify a streamed body, which only a request of version 4 can have.
    pub fn verify(self, secret: &str, now_s: i64) -> Result<Option<SignatureChain>, S3Error> {
        let is_valid = match self.signed {
            Signed::Request(request) => return request.verify(secret, self.claimed, now_s).map(Some),
            Signed::Policy { scope, policy } => signs(&signing_key(secret, &scope), &policy, &self.claimed),
            Signed::Version2 {
                until_s: Some(until_s),
                ..
            } if now_s > until_s => return Err(expired()),
            Signed::Version2 { texts, .. } => {
                let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
                let claimed = BASE64_STANDARD.decode(&self.claimed).unwrap_or_default();
                texts
                    .iter()
                    .any(|text| hmac::verify(&key, text, &claimed).is_ok())
            }
        };
        if is_valid { Ok(None) } else { Err(mismatch()) }
    }
}

impl SignedRequest {
    fn verify(self, secret: &str, claimed: String, now_s: i64) -> Result<SignatureChain, S3Error> {
        let age_s = now_s - self.time_s;
        if self.expires_s.is_some_and(|expires_s| age_s > expires_s) {
            return Err(expired());
        }
        if age_s < -SKEW_MAX_S || (self.expires_s.is_none() && age_s > SKEW_MAX_S) {
            return Err(Code::RequestTimeTooSkewed.because(format!(
                "the time of the request differs from the node's by {} s, and {SKEW_MAX_S} s are allowed; synchronize the clocks",
                age_s.abs()
            )));
        }
        let key = signing_key(secret, &self.scope);
        let context = format!("{}\n{}", self.time, self.scope);
        let matches = |request: &Sha256| {
            signs(
                &key,
                &format!("{ALGORITHM}\n{context}\n{}", hex::encode(request.0)),
                &claimed,
            )
        };
        if !self.requests.iter().any(matches) {
            return Err(mismatch());
        }
        Ok(SignatureChain {
            key,
            context,
            previous: claimed,
        })
    }
}

/// Returns the Unix time of an `X-Amz-Date`.
fn parse_time(time: &str, malformed: Code) -> Result<i64, S3Error> {
    match (time.len(), time.parse::<jiff::Timestamp>()) {
        (16, Ok(time)) => Ok(time.as_second()),
        _ => Err(malformed.because("X-Amz-Date must be a time such as 20260131T235959Z")),
    }
}

/// Splits a credential into the access key and the scope.
fn parse_credential<'a>(
    credential: &'a str,
    time: &str,
    malformed: Code,
) -> Result<(&'a str, &'a str), S3Error> {
    let (access_key, scope) = credential.split_once('/').unwrap_or_default();
    match Vec::from_iter(scope.split('/'))[..] {
        [day, _region, "s3", "aws4_request"] if Some(day) == time.get(..8) => Ok((access_key, scope)),
        _ => Err(malformed
            .because("the credential must be KEY/DAY/REGION/s3/aws4_request, with the day of X-Amz-Date")),
    }
}

fn signing_key(secret: &str, scope: &str) -> hmac::Key {
    let first = hmac::Key::new(hmac::HMAC_SHA256, format!("AWS4{secret}").as_bytes());
    scope.split('/').fold(first, |key, part| {
        hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref())
    })
}

fn expired() -> S3Error {
    Code::AccessDenied.because("the presigned URL has expired; ask for a new one")
}

fn mismatch() -> S3Error {
    Code::SignatureDoesNotMatch.because(
        "the signature does not match the request; check the secret access key, and that no proxy changes the Host header",
    )
}

fn signs(key: &hmac::Key, text: &str, signature: &str) -> bool {
    hex::decode(signature).is_ok_and(|signature| hmac::verify(key, text.as_bytes(), &signature).is_ok())
}

/// Verifies the signatures in a streamed body. Each covers the previous one, so chunks cannot be reordered or
/// dropped.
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
