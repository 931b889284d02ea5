//! The header in which the sender of a Raft request describes its history.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use quorumfs_metadata::{Lineage, MetadataStore};
use quorumfs_proto::codec;
use serde::{Deserialize, Serialize};
use tonic::Request;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::types::TypeConfig;

/// The gRPC metadata key of the sender's [`Credentials`].
const LINEAGE_KEY: &str = "quorumfs-lineage-bin";

/// What the sender of a request says about its history.
#[derive(Serialize, Deserialize)]
pub struct Credentials {
    pub lineage: Lineage,
    /// Whether the sender leads, and a quorum has just acknowledged that.
    pub has_quorum: bool,
    /// The sender's term, if the request opens a stream of entries.
    pub appends_in: Option<u64>,
}

impl Credentials {
    /// Decodes the `header` of a request; `None` if it has no valid credentials.
    pub fn of(header: &MetadataMap) -> Option<Credentials> {
        codec::decode(&header.get_bin(LINEAGE_KEY)?.to_bytes().ok()?).ok()
    }
}

/// Adds this node's lineage to its requests.
#[derive(Clone)]
pub struct Introducer {
    metadata: Arc<MetadataStore>,
    /// Set once Raft runs.
    pub metrics: Arc<OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>>,
    quorum_age_max: Duration,
}

impl Introducer {
    /// An acknowledgement by a quorum counts for `quorum_age_max`.
    pub fn new(metadata: Arc<MetadataStore>, quorum_age_max: Duration) -> Introducer {
        Introducer {
            metadata,
            metrics: Arc::default(),
            quorum_age_max,
        }
    }

    pub fn request<T>(&self, message: T) -> Request<T> {
        self.introduce(message, None)
    }

    /// Like [`Introducer::request`], for a stream of `entries`.
    pub fn append_request<T>(&self, entries: T) -> Request<T> {
        let term = self
            .metrics
            .get()
            .map(|metrics| metrics.borrow_watched().current_term);
        self.introduce(entries, term)
    }

    fn introduce<T>(&self, message: T, appends_in: Option<u64>) -> Request<T> {
        let mut request = Request::new(message);
        // The store reports its own faults, and an unknown lineage conflicts with none.
        let lineage = self.metadata.view().lineage().unwrap_or_default();
        let has_quorum = self.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow_watched();
            let acknowledged = metrics.last_quorum_acked.as_ref();
            metrics.current_leader == Some(metrics.id)
                && (metrics.membership_config.voter_ids().eq([metrics.id])
                    || acknowledged.is_some_and(|at| at.elapsed() <= self.quorum_age_max))
        });
        let value = MetadataValue::from_bytes(&codec::encode(&Credentials {
            lineage,
            has_quorum,
            appends_in,
        }));
        request.metadata_mut().insert_bin(LINEAGE_KEY, value);
        request
    }
}
