//! `/replicate/…` and `/delete-content/…`: direct access to chunk replicas, for nodes and operators that have
//! the cluster secret.
//!
//! Neither route can change a file's data. A replica is stored only if its chunk is referenced and its digest
//! matches the metadata, and deleted only if no file references it or ever will. The secret is checked first;
//! a node without one rejects every request.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use quorumfs_api::endpoints;
use quorumfs_api::healing::{Deleted, Replicated};
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{ChunkId, SessionId, Sha256};

use super::{RequestBody, parts};
use quorumfs_consensus::transport::ClusterSecret;
use quorumfs_node_cluster::integrity::sweep::DeleteError;
use quorumfs_node_cluster::replication::recovery::{OfferError, OfferOutcome};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_shared::node::Node;

/// Header with the SHA-256 of the body, in hexadecimal.
const SHA256_HEADER: &str = "x-content-sha256";

pub(super) fn routes(secret: Option<ClusterSecret>) -> super::Routes {
    super::Routes::default()
        .serve_up_to(
            endpoints::ReplicateChunk::ROUTE,
            replicate,
            CHUNK_BYTES_MAX as usize,
        )
        .serve(endpoints::DeleteChunk::ROUTE, delete_content)
        .layer(from_fn_with_state(Arc::new(secret), require_secret))
}

async fn require_secret(
    State(secret): State<Arc<Option<ClusterSecret>>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let Some(secret) = secret.as_ref() else {
        return Err(ErrorCode::NoSecretConfigured
            .because("this node has no secret, so the request cannot be authenticated")
            .hint("start the nodes with the same --secret-file"));
    };
    let shown = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let shown = shown.and_then(|value| value.strip_prefix(b"Bearer "));
    match shown {
        Some(shown) if secret.is(shown) => Ok(next.run(request).await),
        Some(_) => Err(ErrorCode::WrongSecret.because("the secret does not match the cluster secret")),
        None => Err(ErrorCode::SecretRequired
            .because("this endpoint requires the cluster secret")
            .header(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
            .hint("send the content of --secret-file as Authorization: Bearer …")),
    }
}

/// Serves `ReplicateChunk`.
pub(super) async fn replicate(
    State(node): State<Arc<Node>>,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: RequestBody,
) -> Result<(StatusCode, Json<Replicated>), ApiError> {
    let payload = body?.0;
    let id = chunk_id(&name)?;
    let sha256 = headers
        .get(SHA256_HEADER)
        .and_then(|value| Sha256::from_hex(value.as_bytes()))
        .ok_or_else(|| {
            ErrorCode::NoDigest
                .because(format!(
                    "the header {SHA256_HEADER} is missing or is not a SHA-256"
                ))
                .hint("expected 64 hexadecimal digits, as printed by sha256sum")
        })?;
    let bytes = payload.len() as u64;
    let offered = parts(&node)?.recovery.offer(id, sha256, payload).await;
    let outcome = offered.map_err(|error| match error {
        OfferError::NotNamed => unknown(id),
        OfferError::WrongDigest => ErrorCode::DigestDiffers.because(error.to_string()),
        OfferError::OtherContent => ErrorCode::OtherContent.because(error.to_string()),
        OfferError::NoSpace => quorumfs_proto::FsError::NoSpace.into(),
        OfferError::Failed(reason) => ApiError::unavailable(reason),
    })?;
    let (status, stored) = match outcome {
        OfferOutcome::Stored => (StatusCode::CREATED, true),
        OfferOutcome::AlreadyHeld => (StatusCode::OK, false),
    };
    let chunk = id.to_string();
    Ok((status, Json(Replicated { chunk, bytes, stored })))
}

/// Serves `DeleteChunk`.
async fn delete_content(
    State(node): State<Arc<Node>>,
    Path(name): Path<String>,
) -> Result<Json<Deleted>, ApiError> {
    let id = chunk_id(&name)?;
    let deleted = parts(&node)?.sweeper.delete(id).await;
    match deleted {
        Ok(freed_bytes) => Ok(Json(Deleted {
            chunk: id.to_string(),
            freed_bytes,
        })),
        Err(DeleteError::NotHeld) => Err(unknown(id)),
        Err(error @ (DeleteError::Referenced | DeleteError::MayBeNamed)) => Err(ErrorCode::Referenced
            .because(error.to_string())
            .hint("delete the files that reference the chunk; it is then freed automatically")),
        Err(DeleteError::Unavailable(reason)) => Err(ApiError::unavailable(reason)),
    }
}

fn unknown(id: ChunkId) -> ApiError {
    ErrorCode::NoSuchChunk.because(format!("chunk {id} does not exist"))
}

/// Parses a chunk id in the form that logs and `/repair/verify` print.
fn chunk_id(name: &str) -> Result<ChunkId, ApiError> {
    let parsed = name.split_once('.').and_then(|(session, counter)| {
        Some(ChunkId {
            session: SessionId(u64::from_str_radix(session, 16).ok()?),
            counter: counter.parse().ok()?,
        })
    });
    // Only the printed form is accepted, without `+` or capital letters.
    parsed.filter(|id| id.to_string() == name).ok_or_else(|| {
        ErrorCode::InvalidChunk
            .because(format!("'{name}' is not a chunk id"))
            .hint("expected 16 hexadecimal digits, a dot and a number, as reported by /repair/verify")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_named_as_it_is_printed() {
        let id = ChunkId {
            session: SessionId(0x2a),
            counter: 7,
        };
        assert_eq!(chunk_id(&id.to_string()).ok(), Some(id));
        for wrong in [
            "",
            "2a.7",
            "000000000000002A.7",
            "000000000000002a.+7",
            "000000000000002a",
        ] {
            assert!(chunk_id(wrong).is_err(), "{wrong:?}");
        }
    }
}
