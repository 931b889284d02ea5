//! Scrubs the metadata at startup and then hourly, at the scrub's rate limit. The aim is to find corruption before a query does, so
//! that the node can be rebuilt while its peers are still intact.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::debug;

use super::Repair;

use anyhow::Context as _;
use quorumfs_node_storage::pacer::{Pace, RateLimit};
use quorumfs_runtime::wall_clock::unix_ms;
use quorumfs_runtime::{Step, StepResult};

pub use quorumfs_api::healing::MetadataCheck;

/// Time from the end of one check to the start of the next.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Bytes of rows read between two checks of the rate.
const SLICE_BYTES: u64 = 1 << 20;

impl Repair {
    /// Checks the metadata, and records the result for the status.
    pub(super) async fn record_metadata_check(self: Arc<Self>) -> StepResult {
        let check = self
            .check_metadata()
            .await
            .inspect_err(|error| self.state.lock().note_error(error.to_string()))
            .context("cannot check the metadata on the disk")?;
        debug!(?check, "the metadata on the disk is intact");
        self.state.lock().metadata_check = Some(check);
        Ok(Step::Idle)
    }

    async fn check_metadata(&self) -> anyhow::Result<MetadataCheck> {
        let mut limit = RateLimit::new(self.bytes_per_s());
        let (mut rows, mut bytes, mut from) = (0, 0, None);
        loop {
            let (metadata, began) = (self.context.metadata.clone(), Instant::now());
            let read = quorumfs_runtime::blocking(move || metadata.check(from, SLICE_BYTES)).await??;
            rows += read.rows;
            bytes += read.bytes;
            from = read.next;
            if from.is_none() {
                return Ok(MetadataCheck {
                    unix_ms: unix_ms(),
                    rows,
                    bytes,
                });
            }
            let pace = Pace::Rate(&mut limit, read.bytes);
            self.context
                .content
                .home_pacer()
                .rest(began.elapsed(), pace)
                .await;
        }
    }
}
