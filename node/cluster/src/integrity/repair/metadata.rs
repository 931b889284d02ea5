//! Scrubs the metadata at startup and then hourly, at the scrub's rate limit. The aim is to find corruption before a query does, so
//! that the node can be rebuilt while its peers are still intact.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{debug, warn};

use super::{Repair, error_now};
use crate::rate::Pacer;
use quorumfs_metadata::{Checked, StorageFault};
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
        match self.check_metadata().await {
            Ok(check) => {
                debug!(?check, "the metadata on the disk is intact");
                *self.metadata_check.lock() = Some(check);
            }
            Err(message) => {
                warn!(message, "cannot check the metadata on the disk");
                self.state.lock().last_error = Some(error_now(message));
            }
        }
        Ok(Step::Idle)
    }

    async fn check_metadata(&self) -> Result<MetadataCheck, String> {
        let mut pacer = Pacer::new(self.bytes_per_s());
        let (mut rows, mut bytes, mut from) = (0, 0, None);
        loop {
            let metadata = self.context.metadata.clone();
            let read = quorumfs_runtime::blocking(move || metadata.check(from, SLICE_BYTES));
            let read: Result<Checked, StorageFault> = read.await.map_err(|panic| panic.to_string())?;
            let read = read.map_err(|fault| fault.to_string())?;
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
            tokio::time::sleep(pacer.take(Instant::now(), read.bytes)).await;
        }
    }
}
