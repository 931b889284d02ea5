//! The decoded body of a request.
//!
//! Invariant: a streamed body ends without an error only if all its signatures are valid and its trailer has arrived. The reader must
//! therefore read to the end, and verify the length and the digests, before the data takes effect.

use std::sync::{Arc, OnceLock};

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use quorumfs_proto::Sha256;

use super::syntax::chunked::Decoder;
use super::syntax::head::Encoding;
use super::syntax::signature::SignatureChain;
use crate::files::error::ApiError;

/// A request body without its `aws-chunked` framing.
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
    /// Prepares to decode `body`. There is no `chain` if authentication is disabled.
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
                let decoder = Decoder::new(chain.filter(|_| is_signed), trailer);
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
