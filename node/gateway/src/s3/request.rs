//! A request as the handlers see it.
//!
//! Invariant: its signature has been verified, and the client is permitted to use its bucket, its key and its
//! copy source. Whether they exist has not been checked, so that a handler can find out with a single query.

use std::sync::{Arc, OnceLock};

use axum::BoxError;
use axum::body::Body;
use axum::http::HeaderMap;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http_body_util::Limited;
use parking_lot::Mutex;
use quorumfs_proto::{Attributes, InodeNumber, Name, Sha256};

use super::options::S3Options;
use super::syntax::address;
use super::syntax::checksums::Expected;
use super::syntax::chunked::Decoder;
use super::syntax::error::{Code, RequestLabel, S3Error};
use super::syntax::head;
use super::syntax::head::Encoding;
use super::syntax::key::Key;
use super::syntax::operation::Operation;
use super::syntax::signature::SignatureChain;
use super::syntax::uri::Parameters;
use super::syntax::xml::{self, DOCUMENT_BYTES_MAX, Element};
use crate::files::access::Access;
use crate::files::budget::Purpose;
use crate::files::buffered;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::path::FilePath;

/// An authorized request.
pub(super) struct S3Request {
    pub(super) access: Access,
    pub(super) options: Arc<S3Options>,
    pub(super) label: RequestLabel,
    pub(super) operation: Operation,
    pub(super) host: String,
    pub(super) headers: HeaderMap,
    pub(super) parameters: Parameters,
    /// The name of the bucket in the URL, which may be an alias.
    pub(super) bucket: String,
    /// The path of the bucket from the root. Buckets are in the caller's directory.
    pub(super) bucket_path: Vec<Name>,
    pub(super) object: Option<Object>,
    pub(super) copy_source: Option<Object>,
    /// The mutex only makes the request `Sync`, which a body is not.
    pub(super) payload: Mutex<Option<Payload>>,
}

/// The location of an object, which need not exist.
#[derive(Clone)]
pub(super) struct Object {
    pub(super) bucket_path: Vec<Name>,
    /// The inode that the bucket must have, if the client may read it only because it is public.
    pub(super) bucket_inode: Option<InodeNumber>,
    pub(super) key: Key,
    /// The path from the root.
    pub(super) path: FilePath,
}

impl Object {
    pub(super) fn new(bucket_path: Vec<Name>, key: Key) -> Object {
        let path =
            FilePath::from_names([bucket_path.as_slice(), key.names()].concat()).expect("a key has a name");
        Object {
            bucket_path,
            bucket_inode: None,
            key,
            path,
        }
    }

    /// Returns the error for this object's absence, which depends on whether its bucket exists.
    pub(super) async fn missing(&self, access: &Access) -> S3Error {
        find_bucket(access, &self.bucket_path)
            .await
            .err()
            .unwrap_or_else(no_such_key)
    }
}

impl S3Request {
    /// Returns the name of the bucket.
    pub(super) fn bucket(&self) -> &str {
        &self.bucket
    }

    /// Returns the object that the URL names.
    pub(super) fn object(&self) -> Result<Object, S3Error> {
        self.object.clone().ok_or_else(|| self.lacks("key"))
    }

    /// Returns the object that `x-amz-copy-source` names.
    pub(super) fn copy_source(&self) -> Result<Object, S3Error> {
        self.copy_source.clone().ok_or_else(|| self.lacks("copy source"))
    }

    /// Returns the URL of `key` in this bucket, as the client reaches it.
    pub(super) fn location(&self, key: &Key) -> String {
        // A reverse proxy that terminates TLS says so in this header.
        let forwarded = self
            .header("x-forwarded-proto")
            .filter(|scheme| matches!(*scheme, "http" | "https"));
        let location = address::location(&self.host, &self.options.domains, self.bucket(), key);
        format!("{}://{location}", forwarded.unwrap_or(self.options.scheme))
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        head::text(&self.headers, name)
    }

    /// Returns the attributes of the bucket's directory.
    pub(super) async fn find_bucket(&self) -> Result<Attributes, S3Error> {
        find_bucket(&self.access, &self.bucket_path).await
    }

    /// Takes the body.
    pub(super) fn payload(&mut self) -> Result<Payload, S3Error> {
        self.payload
            .get_mut()
            .take()
            .ok_or_else(|| self.lacks("unread body"))
    }

    fn lacks(&self, what: &str) -> S3Error {
        Code::InternalError.because(format!("{} has no {what}", self.operation.name()))
    }

    /// Like [`S3Request::xml`], for a request that must have a body.
    pub(super) async fn required_xml(&mut self, root: &'static str) -> Result<Element, S3Error> {
        let missing = || Code::MalformedXML.because(format!("the body must be a <{root}> document"));
        self.xml(root).await?.ok_or_else(missing)
    }

    /// Receives, verifies and parses the body, whose outermost element must be `root`. Returns `None` if it
    /// is empty.
    pub(super) async fn xml(&mut self, root: &'static str) -> Result<Option<Element>, S3Error> {
        let parse = move |document: Vec<u8>| {
            (!document.is_empty())
                .then(|| xml::parse(&document, root))
                .transpose()
        };
        self.document(parse).await
    }

    /// Receives and verifies the body, and passes it to `parse` on the blocking pool.
    pub(super) async fn document<T: Send + 'static>(
        &mut self,
        parse: impl FnOnce(Vec<u8>) -> Result<T, S3Error> + Send + 'static,
    ) -> Result<T, S3Error> {
        let Payload {
            body,
            length,
            sha256,
            trailers,
        } = self.payload()?;
        let too_large = || {
            Code::MaxMessageLengthExceeded
                .because(format!("the XML must not exceed {DOCUMENT_BYTES_MAX} bytes"))
        };
        if length.is_some_and(|length| length > DOCUMENT_BYTES_MAX as u64) {
            return Err(too_large());
        }
        let expected = if self.operation == Operation::CompleteMultipartUpload {
            // Its checksum headers describe the object, not the document.
            Expected::of_md5(&self.headers)?
        } else {
            Expected::of(&self.headers)?
        };
        let body = Body::new(Limited::new(body, DOCUMENT_BYTES_MAX));
        let caller = &self.access.caller;
        let read = buffered::read(body, length, |_| 0, Some(&caller.service), &caller.progress);
        let (document, memory) = read.await.map_err(|error| match error.code {
            ErrorCode::BodyRefused => too_large(),
            _ => error.into(),
        })?;
        // Parsing takes up to 80 times the text, so a slow sender must not hold that memory.
        let work = match memory {
            Some(_) => Some(
                self.access
                    .reserve(Purpose::Work, xml::parsing_bytes(document.len()))
                    .await?,
            ),
            None => None,
        };
        let parsing = quorumfs_runtime::blocking(move || {
            let _memory = (memory, work);
            expected
                .with_payload_hash(sha256)
                .verify_bytes(&document, |name| trailers.get(name))?;
            parse(document)
        });
        parsing
            .await
            .map_err(|error| Code::InternalError.because(format!("cannot parse the XML: {error}")))?
    }
}

async fn find_bucket(access: &Access, path: &[Name]) -> Result<Attributes, S3Error> {
    access.find_directory(path).await?.ok_or_else(no_such_bucket)
}

pub(super) fn no_such_bucket() -> S3Error {
    Code::NoSuchBucket
        .because("the bucket does not exist; buckets are the directories directly in the token's directory")
}

pub(super) fn no_such_key() -> S3Error {
    Code::NoSuchKey.because("there is no object with this key")
}

/// A request body without its `aws-chunked` framing.
///
/// A streamed body ends without an error only if all its signatures are valid and its trailer has arrived.
/// The reader must therefore read to the end, and verify the length and the digests, before the data takes
/// effect.
pub(super) struct Payload {
    pub(super) body: Body,
    /// The announced length of `body`.
    pub(super) length: Option<u64>,
    /// The digest that the request's signature covers.
    pub(super) sha256: Option<Sha256>,
    pub(super) trailers: Trailers,
}

/// The trailer of a body, which is known once the body has been read to its end.
#[derive(Clone, Default)]
pub(super) struct Trailers(Arc<OnceLock<(String, String)>>);

impl Trailers {
    /// Returns the value of the trailer with this lowercase name.
    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.0
            .get()
            .filter(|(found, _)| found == name)
            .map(|(_, value)| value.clone())
    }
}

impl Payload {
    /// Prepares to decode `body`. There is a `chain` only if a signature of version 4 has been verified.
    pub(super) fn new(
        body: Body,
        encoding: Encoding,
        length: Option<u64>,
        chain: Option<SignatureChain>,
    ) -> Payload {
        let trailers = Trailers::default();
        let (body, sha256) = match encoding {
            Encoding::Plain(sha256) => (body, sha256),
            Encoding::Chunked { is_signed, trailer } => {
                let decoder = Decoder::new(if is_signed { chain } else { None }, trailer);
                (Body::from_stream(decoded(body, decoder, trailers.clone())), None)
            }
        };
        Payload {
            body,
            length,
            sha256,
            trailers,
        }
    }
}

fn decoded(
    body: Body,
    mut decoder: Decoder,
    trailers: Trailers,
) -> impl Stream<Item = Result<Bytes, BoxError>> {
    async_stream::try_stream! {
        let mut frames = body.into_data_stream();
        while let Some(frame) = frames.next().await {
            let mut frame = frame?;
            while let Some(data) = decoder.decode(&mut frame).map_err(ApiError::from)? {
                yield data;
            }
        }
        if let Some(trailer) = decoder.finish().map_err(ApiError::from)? {
            let _ = trailers.0.set(trailer);
        }
    }
}
