//! The digests of a request body: `Content-MD5`, the signed SHA-256, and the `x-amz-checksum-*` family.
//!
//! Every digest that a client declares is verified, or the request is rejected. No hash function runs twice
//! over the same body.

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use md5::{Digest as _, Md5};
use quorumfs_proto::Sha256;
use quorumfs_proto::object::{Checksum, ChecksumAlgorithm as Algorithm};
use ring::digest;

use super::error::{Code, S3Error};

/// The supported algorithms.
pub const ALGORITHMS: [Algorithm; 5] = [
    Algorithm::Crc32,
    Algorithm::Crc32c,
    Algorithm::Crc64Nvme,
    Algorithm::Sha1,
    Algorithm::Sha256,
];

const HEADER_PREFIX: &str = "x-amz-checksum-";

/// Returns the name of the XML element that carries a checksum.
pub fn element(algorithm: Algorithm) -> &'static str {
    match algorithm {
        Algorithm::Crc32 => "ChecksumCRC32",
        Algorithm::Crc32c => "ChecksumCRC32C",
        Algorithm::Crc64Nvme => "ChecksumCRC64NVME",
        Algorithm::Sha1 => "ChecksumSHA1",
        Algorithm::Sha256 => "ChecksumSHA256",
    }
}

/// Returns the name of an algorithm, such as `CRC32`.
pub fn name(algorithm: Algorithm) -> &'static str {
    element(algorithm).trim_start_matches("Checksum")
}

/// Returns the name of the header that carries a checksum.
pub fn header(algorithm: Algorithm) -> &'static str {
    match algorithm {
        Algorithm::Crc32 => "x-amz-checksum-crc32",
        Algorithm::Crc32c => "x-amz-checksum-crc32c",
        Algorithm::Crc64Nvme => "x-amz-checksum-crc64nvme",
        Algorithm::Sha1 => "x-amz-checksum-sha1",
        Algorithm::Sha256 => "x-amz-checksum-sha256",
    }
}

/// Returns the size of a checksum in bytes.
pub fn length(algorithm: Algorithm) -> usize {
    match algorithm {
        Algorithm::Crc32 | Algorithm::Crc32c => 4,
        Algorithm::Crc64Nvme => 8,
        Algorithm::Sha1 => 20,
        Algorithm::Sha256 => 32,
    }
}

/// Parses the name of an algorithm, in any case.
pub fn algorithm_named(text: &str) -> Result<Algorithm, S3Error> {
    let is_named = |algorithm: &Algorithm| name(*algorithm).eq_ignore_ascii_case(text);
    ALGORITHMS.into_iter().find(is_named).ok_or_else(|| {
        let supported = ALGORITHMS.map(name).join(", ");
        Code::InvalidRequest.because(format!(
            "the checksum algorithm '{text}' is not supported; use one of {supported}"
        ))
    })
}

/// Parses the value of a checksum.
pub fn decode(algorithm: Algorithm, text: &str) -> Result<Bytes, S3Error> {
    match BASE64.decode(text.trim()) {
        Ok(value) if value.len() == length(algorithm) => Ok(value.into()),
        _ => Err(Code::InvalidRequest.because(format!(
            "the {} checksum is invalid; it must be {} bytes in base64",
            name(algorithm),
            length(algorithm)
        ))),
    }
}

/// Formats the checksum of an object with `part_count` parts.
pub fn text(checksum: &Checksum, part_count: u16) -> String {
    let value = BASE64.encode(&checksum.digest);
    if checksum.is_composite && part_count > 0 {
        format!("{value}-{part_count}")
    } else {
        value
    }
}

/// Returns the value of `x-amz-checksum-type`.
pub fn kind(checksum: &Checksum) -> &'static str {
    if checksum.is_composite {
        "COMPOSITE"
    } else {
        "FULL_OBJECT"
    }
}

/// Returns the checksum of `data`.
pub fn digest_of(algorithm: Algorithm, data: &[u8]) -> Bytes {
    let mut hasher = Hasher::new(Function::Checksum(algorithm));
    hasher.update(data);
    hasher.finish()
}

/// Returns the MD5 of `data`.
pub fn md5(data: &[u8]) -> [u8; 16] {
    Md5::digest(data).into()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Function {
    Md5,
    Checksum(Algorithm),
}

/// One hash function in progress.
pub struct Hasher {
    function: Function,
    state: State,
}

enum State {
    Md5(Md5),
    /// A CRC and its size in bytes.
    Crc(Box<crc_fast::Digest>, usize),
    Sha(Box<digest::Context>),
}

impl Hasher {
    fn new(function: Function) -> Hasher {
        let state = match function {
            Function::Md5 => State::Md5(Md5::new()),
            Function::Checksum(algorithm) => {
                let crc = |crc| State::Crc(Box::new(crc_fast::Digest::new(crc)), length(algorithm));
                let sha = |sha| State::Sha(Box::new(digest::Context::new(sha)));
                match algorithm {
                    Algorithm::Crc32 => crc(CrcAlgorithm::Crc32IsoHdlc),
                    Algorithm::Crc32c => crc(CrcAlgorithm::Crc32Iscsi),
                    Algorithm::Crc64Nvme => crc(CrcAlgorithm::Crc64Nvme),
                    Algorithm::Sha1 => sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
                    Algorithm::Sha256 => sha(&digest::SHA256),
                }
            }
        };
        Hasher { function, state }
    }

    /// Adds the next bytes.
    pub fn update(&mut self, data: &[u8]) {
        match &mut self.state {
            State::Md5(md5) => md5.update(data),
            State::Crc(crc, _) => crc.update(data),
            State::Sha(sha) => sha.update(data),
        }
    }

    fn finish(self) -> Bytes {
        match self.state {
            State::Md5(md5) => Bytes::copy_from_slice(&md5.finalize()),
            State::Crc(crc, length) => Bytes::copy_from_slice(&crc.finalize().to_be_bytes()[8 - length..]),
            State::Sha(sha) => Bytes::copy_from_slice(sha.finish().as_ref()),
        }
    }
}

/// The digests of a verified body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digests {
    /// The MD5.
    pub md5: [u8; 16],
    /// The checksum, if an algorithm was chosen.
    pub checksum: Option<Checksum>,
}

/// The origin of the value that a checksum must have.
#[derive(Clone, Debug)]
enum Declared {
    InHeader(Bytes),
    InTrailer,
    /// The checksum is only computed.
    Nowhere,
}

/// The digests that a request declares for its body.
#[derive(Clone, Debug, Default)]
pub struct Expected {
    md5: Option<[u8; 16]>,
    payload_hash: Option<Sha256>,
    checksum: Option<(Algorithm, Declared)>,
}

impl Expected {
    /// Reads `Content-MD5` and the checksum headers.
    pub fn of(headers: &HeaderMap) -> Result<Expected, S3Error> {
        let mut expected = Expected::of_md5(headers)?;
        for (name, value) in headers {
            let value = || String::from_utf8_lossy(value.as_bytes());
            let declared = match name.as_str().strip_prefix(HEADER_PREFIX) {
                None if name == "x-amz-trailer" => {
                    let trailer = value().to_ascii_lowercase();
                    (
                        algorithm_named(trailer.trim_start_matches(HEADER_PREFIX))?,
                        Declared::InTrailer,
                    )
                }
                None | Some("algorithm" | "mode" | "type") => continue,
                Some(algorithm) => {
                    let algorithm = algorithm_named(algorithm)?;
                    (algorithm, Declared::InHeader(decode(algorithm, &value())?))
                }
            };
            if expected.checksum.replace(declared).is_some() {
                return Err(Code::InvalidRequest
                    .because("the request has several x-amz-checksum-* values; send only one"));
            }
        }
        let chosen = ["x-amz-sdk-checksum-algorithm", "x-amz-checksum-algorithm"];
        match chosen.into_iter().find_map(|name| headers.get(name)) {
            Some(chosen) if expected.checksum.is_none() => {
                expected.requiring(algorithm_named(&String::from_utf8_lossy(chosen.as_bytes()))?)
            }
            _ => Ok(expected),
        }
    }

    /// Reads only `Content-MD5`, for a request whose checksum headers do not describe its body.
    pub fn of_md5(headers: &HeaderMap) -> Result<Expected, S3Error> {
        let md5 = headers.get("content-md5").map(|value| {
            let decoded = BASE64.decode(value).unwrap_or_default();
            <[u8; 16]>::try_from(decoded).map_err(|_| {
                Code::InvalidDigest.because("Content-MD5 is invalid; it must be 16 bytes in base64")
            })
        });
        Ok(Expected {
            md5: md5.transpose()?,
            ..Expected::default()
        })
    }

    /// Adds the SHA-256 that the request's signature covers.
    pub fn with_payload_hash(self, payload_hash: Option<Sha256>) -> Expected {
        Expected { payload_hash, ..self }
    }

    /// Has the checksum computed with `algorithm`. Fails if the request declares another one.
    pub fn requiring(mut self, algorithm: Algorithm) -> Result<Expected, S3Error> {
        let declared = self.checksum.get_or_insert((algorithm, Declared::Nowhere)).0;
        if declared != algorithm {
            return Err(Code::InvalidRequest.because(format!(
                "the upload uses {} checksums, but this request has {}; use the same algorithm",
                name(algorithm),
                name(declared)
            )));
        }
        Ok(self)
    }

    /// Returns the hashers that must see the body. They are independent, so they may run in parallel.
    pub fn hashers(&self) -> Vec<Hasher> {
        let mut functions = vec![Function::Md5];
        functions.extend(self.payload_hash.map(|_| Function::Checksum(Algorithm::Sha256)));
        functions.extend(
            self.checksum
                .iter()
                .map(|(algorithm, _)| Function::Checksum(*algorithm)),
        );
        functions.dedup();
        functions.into_iter().map(Hasher::new).collect()
    }

    /// Compares the results of [`Expected::hashers`] with the declared digests. `trailer` looks up a trailing
    /// header.
    pub fn verify(
        &self,
        hashers: Vec<Hasher>,
        trailer: impl Fn(&str) -> Option<String>,
    ) -> Result<Digests, S3Error> {
        let results = Vec::from_iter(
            hashers
                .into_iter()
                .map(|hasher| (hasher.function, hasher.finish())),
        );
        let result = |function: Function| {
            let found = results.iter().find(|result| result.0 == function);
            found.map(|result| result.1.clone()).unwrap_or_default()
        };
        if let Some(signed) = self.payload_hash
            && result(Function::Checksum(Algorithm::Sha256)) != signed.0[..]
        {
            return Err(mismatch(Code::XAmzContentSHA256Mismatch, "x-amz-content-sha256"));
        }
        let md5 = <[u8; 16]>::try_from(&result(Function::Md5)[..])
            .ok()
            .filter(|md5| self.md5.is_none_or(|declared| declared == *md5))
            .ok_or_else(|| mismatch(Code::BadDigest, "Content-MD5"))?;
        let Some((algorithm, declared)) = self.checksum.clone() else {
            return Ok(Digests { md5, checksum: None });
        };
        let digest = result(Function::Checksum(algorithm));
        let is_equal = match declared {
            Declared::InHeader(value) => value == digest,
            Declared::InTrailer => {
                decode(algorithm, &trailer(header(algorithm)).unwrap_or_default())? == digest
            }
            Declared::Nowhere => true,
        };
        if !is_equal {
            return Err(mismatch(Code::BadDigest, header(algorithm)));
        }
        let checksum = Some(Checksum {
            algorithm,
            digest,
            is_composite: false,
        });
        Ok(Digests { md5, checksum })
    }

    /// Like [`Expected::verify`], for a body that is in memory.
    pub fn verify_bytes(
        &self,
        body: &[u8],
        trailer: impl Fn(&str) -> Option<String>,
    ) -> Result<Digests, S3Error> {
        let mut hashers = self.hashers();
        hashers.iter_mut().for_each(|hasher| hasher.update(body));
        self.verify(hashers, trailer)
    }
}

fn mismatch(code: Code, header: &str) -> S3Error {
    code.because(format!(
        "the body does not match its {header}, so nothing was changed; send it again"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BODY: &[u8] = b"123456789";

    fn expected(pairs: &[(&'static str, &str)]) -> Result<Expected, S3Error> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, value.parse().unwrap());
        }
        Expected::of(&headers)
    }

    #[test]
    fn each_algorithm_has_its_published_check_value_and_detects_a_change() {
        let values = [
            "cbf43926",
            "e3069283",
            "ae8b14860a799888",
            "f7c3bc1d808e04732adf679965ccc34ca7ae3441",
            "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225",
        ];
        for (algorithm, value) in ALGORITHMS.into_iter().zip(values) {
            let value = BASE64.encode(hex::decode(value).unwrap());
            let trailer = |name: &str| (name == header(algorithm)).then(|| value.clone());
            for pair in [
                (header(algorithm), value.as_str()),
                ("x-amz-trailer", header(algorithm)),
            ] {
                let expected = expected(&[pair]).unwrap();
                let digests = expected.verify_bytes(BODY, trailer).unwrap();
                assert_eq!(hex::encode(digests.md5), "25f9e794323b453885f5181f1b624d0b");
                assert_eq!(text(&digests.checksum.unwrap(), 0), value);
                let error = expected.verify_bytes(b"123456780", trailer).unwrap_err();
                assert_eq!(error.code, Code::BadDigest);
            }
        }
    }

    #[test]
    fn a_digest_that_cannot_be_verified_is_rejected() {
        let crc = ("x-amz-checksum-crc32", "y/Q5Jg==");
        for pairs in [
            &[("content-md5", "")][..],
            &[("x-amz-checksum-crc32", "AAAA")],
            &[("x-amz-checksum-adler32", "y/Q5Jg==")],
            &[("x-amz-sdk-checksum-algorithm", "MD4")],
            &[("x-amz-trailer", "x-amz-meta-a")],
            &[crc, ("x-amz-trailer", "x-amz-checksum-sha1")],
        ] {
            assert!(expected(pairs).is_err(), "{pairs:?}");
        }
        assert!(expected(&[crc]).unwrap().requiring(Algorithm::Sha1).is_err());
        let announced = expected(&[("x-amz-trailer", crc.0)]).unwrap();
        assert!(announced.verify_bytes(BODY, |_| None).is_err());
    }

    #[test]
    fn one_sha_256_serves_as_payload_hash_and_checksum() {
        let expected = expected(&[("x-amz-sdk-checksum-algorithm", "SHA256")]).unwrap();
        let expected = expected.with_payload_hash(Some(Sha256::of(BODY)));
        assert_eq!(expected.hashers().len(), 2);
        assert!(expected.verify_bytes(BODY, |_| None).unwrap().checksum.is_some());
        let error = expected.verify_bytes(b"", |_| None).unwrap_err();
        assert_eq!(error.code, Code::XAmzContentSHA256Mismatch);
    }
}
