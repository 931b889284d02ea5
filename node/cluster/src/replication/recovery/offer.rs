//! Stores replicas that are uploaded over HTTP instead of fetched, after checking them against the metadata.

use bytes::Bytes;
use quorumfs_proto::{Chunk, ChunkId, Sha256};

use super::Recovery;
use quorumfs_content::ContentError;

/// The result of an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfferOutcome {
    /// The chunk was missing and is now on disk.
    Stored,
    /// The chunk was already held.
    AlreadyHeld,
}

/// Why a replica was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OfferError {
    /// No file refers to the chunk; new data is put through the leader.
    #[error("no file refers to this chunk")]
    NotNamed,
    /// The data does not match the SHA-256 given in the request.
    #[error("the data does not have the SHA-256 in the request")]
    WrongDigest,
    /// The data does not match the chunk's record in the metadata.
    #[error("the data does not match the chunk's length and SHA-256 in the metadata")]
    OtherContent,
    /// The disk is full.
    #[error("no space left for file data")]
    NoSpace,
    /// A disk or metadata operation failed. The value is the reason.
    #[error("{0}")]
    Failed(String),
}

impl Recovery {
    /// Stores a replica of a chunk that files refer to, if it is missing here; it is on disk when this returns.
    pub async fn offer(
        &self,
        id: ChunkId,
        sha256: Sha256,
        payload: Bytes,
    ) -> Result<OfferOutcome, OfferError> {
        let hashed = {
            let payload = payload.clone();
            quorumfs_runtime::blocking(move || Sha256::of(&payload)).await
        };
        if hashed.map_err(failed)? != sha256 {
            return Err(OfferError::WrongDigest);
        }
        let record = self.record_of(id).map_err(failed)?.ok_or(OfferError::NotNamed)?;
        if record.sha256 != sha256 || record.length as usize != payload.len() {
            return Err(OfferError::OtherContent);
        }
        if self.context.content.holds(id) {
            return Ok(OfferOutcome::AlreadyHeld);
        }
        let chunk = Chunk::with_sha256(id, sha256, payload).map_err(failed)?;
        match self.context.content.put(chunk).await {
            Ok(()) => {
                self.ledger.lock().remove(id);
                Ok(OfferOutcome::Stored)
            }
            Err(ContentError::NoSpace) => Err(OfferError::NoSpace),
            Err(error) => Err(failed(error)),
        }
    }
}

fn failed(reason: impl ToString) -> OfferError {
    OfferError::Failed(reason.to_string())
}
