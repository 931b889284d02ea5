//! Checks at startup that the log and the metadata match, before anything is applied.
//!
//! The log must begin no later than the first unapplied entry. After a gap, for example when the metadata is
//! gone and the log was purged, entries would be applied to the wrong state, so the node needs a new
//! incarnation. If the node crashed after installing a snapshot but before truncating its log, the log is
//! truncated now.
//!
//! If only the metadata is lost, an empty placeholder replaces it, so that the node can still vote with its
//! log.

use openraft::storage::RaftLogStorage as _;
use quorumfs_proto::codec;

use super::error::ConsensusError;
use super::fatal::FatalSignal;
use super::log::LogStore;
use super::options::ConsensusOptions;
use super::position::decode_position;
use super::types::LogId;
use super::wal::memory::LogMemory;
use quorumfs_metadata::{MetadataStore, Position};

/// Reconciles `log` with the metadata at position `state`, if possible.
pub async fn reconcile_log(log: &LogStore, state: &Position) -> Result<(), ConsensusError> {
    let Some(applied) = missed_truncation(&log.index(), state)? else {
        return Ok(());
    };
    tracing::warn!(%applied, "truncating the log to match the last installed snapshot");
    let mut log = log.clone();
    let before = applied.index.checked_sub(1).and_then(|index| log.log_id(index));
    let cut = async {
        log.truncate_after(before).await?;
        log.purge(applied).await
    };
    cut.await.map_err(ConsensusError::Fit)
}

/// Checks that `log` and `state` belong together. Returns the last applied entry if the log must be truncated
/// to end there.
pub fn missed_truncation(log: &LogMemory, state: &Position) -> Result<Option<LogId>, ConsensusError> {
    let (applied, _) = decode_position(state)?;
    let held = log.range();
    let next = applied.map_or(0, |applied| applied.index + 1);
    if held.start > next {
        return Err(ConsensusError::Hole {
            next,
            first: held.start,
        });
    }
    let Some(applied) = applied else {
        return Ok(None);
    };
    let contradiction = |logged| ConsensusError::Contradiction {
        logged,
        applied: applied.to_string(),
    };
    match log.log_id(applied.index) {
        // A newer leader committed a different entry at this index, so the logged entry and all later ones
        // were never committed.
        Some(logged) if logged < applied => Ok(Some(applied)),
        Some(logged) if logged > applied => Err(contradiction(logged.to_string())),
        Some(_) => Ok(None),
        // The log lacks the applied entry. That is harmless unless the log ends earlier with an entry of a
        // newer term.
        None => match log.last_log_id() {
            Some(last) if last.index < applied.index && last > applied => {
                Err(contradiction(last.to_string()))
            }
            _ => Ok(None),
        },
    }
}

/// Makes the empty `metadata` a placeholder at position `known`, or at the log's purge mark if that is higher
/// (only applied entries are purged). Blocks for a flush.
pub fn stand_in(metadata: &MetadataStore, log: &LogStore, known: &Position) -> Result<(), ConsensusError> {
    let (applied, _) = decode_position(known)?;
    let position = match log.purged() {
        Some(purged) if applied.is_none_or(|applied| applied < purged) => Position {
            index: purged.index,
            log_id: Some(codec::encode(&purged)),
            membership: None,
        },
        _ => known.clone(),
    };
    if position.log_id.is_some() {
        metadata.begin().publish(position);
        metadata.freeze();
        let stood_in = metadata.flush();
        stood_in.map_err(|fault| {
            ConsensusError::Metadata(
                FatalSignal::default().raise("create a placeholder for the lost metadata", fault),
            )
        })?;
    }
    Ok(())
}

impl ConsensusOptions {
    /// Opens the log, or creates it.
    pub(super) async fn open_log(&self, fatal: FatalSignal) -> Result<LogStore, ConsensusError> {
        let directory = self.directory.clone();
        let wal = self.wal.clone();
        Ok(quorumfs_runtime::blocking(move || LogStore::open(&directory, &wal, fatal)).await??)
    }
}
