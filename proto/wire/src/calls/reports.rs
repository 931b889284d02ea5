//! Progress reports: how a server shows that it is slow and not stuck.
//!
//! A client cannot see how far a large request has got, or what the server does with it. So the server sends
//! a report every [`INTERVAL`] in which bytes have arrived or its work has advanced. An idle or stuck server
//! sends none, and the client's timeouts measure the time since the last response or report. Reports are sent
//! only to clients that opt in.

use std::collections::BTreeSet;
use std::time::Duration;

use quorumfs_flow::Activity;
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::MetadataValue;

use crate::messages::{CallResponse, PutChunkResponse};

/// The metadata key with which a client opts in to unsolicited notices.
const NOTICES_KEY: &str = "quorumfs-notices";
/// The time between reports: well below the shortest silence that a client acts on.
const INTERVAL: Duration = Duration::from_millis(200);

/// Returns a request for a stream whose client understands progress reports and other notices.
pub fn with_notices<T>(requests: T) -> Request<T> {
    let mut request = Request::new(requests);
    request
        .metadata_mut()
        .insert(NOTICES_KEY, MetadataValue::from_static("1"));
    request
}

/// Whether `request` was made by [`with_notices`].
pub fn wants_notices<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(NOTICES_KEY)
}

/// A response that can be a progress report.
pub trait ProgressReport {
    /// Returns a report that the server has responded to all calls with an ID below `pending_from`.
    fn report(pending_from: u64) -> Self;
    /// Returns the first pending call id if this is a report.
    fn pending_from(&self) -> Option<u64>;
}

macro_rules! progress_report {
    ($($message:ident),*) => {
        $(impl ProgressReport for $message {
            fn report(pending_from: u64) -> $message {
                $message { pending_from, ..$message::default() }
            }

            fn pending_from(&self) -> Option<u64> {
                (self.pending_from != 0).then_some(self.pending_from)
            }
        })*
    };
}

progress_report!(CallResponse, PutChunkResponse);

/// Decides when the server of one stream reports progress.
pub struct Reports<A> {
    arrivals: Activity,
    work: Activity,
    make: fn(u64) -> A,
    /// The steps of `arrivals` and `work` at the last check.
    seen: (u64, u64),
    /// The time of the next check; `None` while the stream is idle.
    due: Option<Instant>,
    in_progress: BTreeSet<u64>,
    highest_received: u64,
}

impl<A: ProgressReport> Reports<A> {
    /// Reports the bytes that arrive on the connection, and the progress of `work` while calls are being
    /// processed.
    pub fn new(arrivals: Activity, work: Activity) -> Reports<A> {
        Reports {
            seen: (0, work.steps()),
            arrivals,
            work,
            make: A::report,
            due: None,
            in_progress: BTreeSet::new(),
            highest_received: 0,
        }
    }
}

impl<A> Reports<A> {
    pub(super) fn begun(&mut self, call_id: u64) {
        self.in_progress.insert(call_id);
        self.highest_received = self.highest_received.max(call_id);
    }

    pub(super) fn ended(&mut self, call_id: u64) {
        self.in_progress.remove(&call_id);
    }

    /// Returns the next report when it is due. Cancelling it loses nothing.
    pub(super) async fn next(&mut self) -> A {
        loop {
            if self.due.is_none() && self.in_progress.is_empty() {
                self.arrivals.beyond(self.seen.0).await;
            }
            tokio::time::sleep_until(*self.due.get_or_insert_with(|| Instant::now() + INTERVAL)).await;
            self.due = None;
            let before = std::mem::replace(&mut self.seen, (self.arrivals.steps(), self.work.steps()));
            let oldest = self.in_progress.first().copied();
            if self.seen.0 != before.0 || (oldest.is_some() && self.seen.1 != before.1) {
                return (self.make)(oldest.unwrap_or(self.highest_received.saturating_add(1)).max(1));
            }
        }
    }
}
