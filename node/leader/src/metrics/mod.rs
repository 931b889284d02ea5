//! This node's metrics: operations by kind and origin, HTTP requests, replication and commits. [`Metrics`]
//! holds the counters, and `node/status` reports them.
//!
//! Recording costs a few relaxed atomic additions (see [`quorumfs_proto::measure`]) and does not allocate.
//! Looking up a known session or S3 operation takes a read lock. Rates come from samples taken once a second
//! ([`window`]), so they add no cost to calls. Counters start with the process and are never reset.
//!
//! Each node counts only the requests that reach it, so commands and queries appear on the leader.

pub mod clients;
pub mod kinds;
pub mod mounts;
pub mod replication;
mod window;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use quorumfs_api::metrics::{CompactionReport, Origin};
use quorumfs_proto::measure::{CallCounter, CallCounterSnapshot, Ending, HistogramSnapshot};
use quorumfs_proto::{ClientKind, ClientResponse, Command, SessionId};
use quorumfs_runtime::Step;
use quorumfs_runtime::Tasks;

use kinds::{Endpoint, OperationKind, RefusalKind};
use mounts::Mounts;
use replication::Replication;
pub use window::Rate;
use window::Window;

/// Maximum number of sessions whose origin is cached. The cache is cleared when it is full.
const ORIGINS_MAX: usize = 16 << 10;
/// Interval of the samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// All counters of a node. Takes about 600 KiB.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Metrics {
    began: Instant,
    /// By origin, then by kind.
    operations: Vec<CallCounter>,
    refusals: [AtomicU64; RefusalKind::ALL.len()],
    http: Vec<HttpCounter>,
    /// By operation. The gateway defines the operations, so each is added when it first occurs.
    s3: RwLock<BTreeMap<&'static str, Box<HttpCounter>>>,
    /// Commands committed through this node's log.
    pub commits: CallCounter,
    /// Counters of the replication of chunks.
    pub replication: Arc<Replication>,
    /// The progress of compaction. Only the leader compacts, so the gauges of other nodes are zero.
    pub compaction: Mutex<CompactionReport>,
    /// The reports of mounts.
    pub mounts: Mounts,
    /// The load of the clients of HTTP and S3.
    pub clients: clients::Clients,
    origins: RwLock<HashMap<SessionId, Origin>>,
    window: Mutex<Window<Vec<window::Totals>>>,
    /// Samples of [`Metrics::commits`].
    commit_window: Mutex<Window<HistogramSnapshot>>,
}

/// HTTP requests of one endpoint.
#[derive(Debug, Default)]
struct HttpCounter {
    calls: CallCounter,
    /// Responses 1xx and 2xx, 3xx, 4xx, 5xx.
    classes: [AtomicU64; 4],
}

impl HttpCounter {
    fn record(&self, status: u16, bytes: u64, duration: Duration) {
        let ending = match status {
            0..400 => Ending::Done,
            _ => Ending::Failed,
        };
        self.calls.record(ending, bytes, duration);
        let class = usize::from(status / 100).clamp(2, 5) - 2;
        self.classes[class].fetch_add(1, Ordering::Relaxed);
    }

    fn classes(&self) -> [u64; 4] {
        self.classes.each_ref().map(|class| class.load(Ordering::Relaxed))
    }
}

/// The classes of HTTP statuses.
pub const STATUS_CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new()
    }
}

impl Metrics {
    /// Returns counters at zero.
    pub fn new() -> Metrics {
        let operations = Origin::ALL.len() * OperationKind::ALL.len();
        Metrics {
            began: Instant::now(),
            operations: (0..operations).map(|_| CallCounter::default()).collect(),
            refusals: Default::default(),
            http: Endpoint::ALL.iter().map(|_| HttpCounter::default()).collect(),
            s3: RwLock::default(),
            commits: CallCounter::default(),
            replication: Arc::default(),
            compaction: Mutex::default(),
            mounts: Mounts::default(),
            clients: clients::Clients::default(),
            origins: RwLock::default(),
            window: Mutex::default(),
            commit_window: Mutex::default(),
        }
    }

    /// Returns the time since the counters were created.
    pub fn uptime(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns the counters of one kind.
    pub fn operation(&self, origin: Origin, kind: OperationKind) -> &CallCounter {
        &self.operations[origin as usize * OperationKind::ALL.len() + kind as usize]
    }

    /// Records the reply to a command. Its operations count if it was committed; a refusal counts as one
    /// event.
    pub fn command(
        &self,
        origin: Origin,
        counted: CountedCommand,
        reply: &ClientResponse,
        duration: Duration,
    ) {
        let ending = match reply {
            ClientResponse::Outcome(outcome) => Ending::of(outcome),
            _ => return self.refused(reply),
        };
        for (kind, count) in OperationKind::ALL.into_iter().zip(counted.counts) {
            for nth in 0..count {
                let bytes = match (kind, nth) {
                    (OperationKind::Write, 0) => counted.written_bytes,
                    (OperationKind::Append, 0) => counted.appended_bytes,
                    _ => 0,
                };
                self.operation(origin, kind).record(ending, bytes, duration);
            }
        }
    }

    /// Records the reply to a query, or to a call about a session.
    pub fn call(&self, origin: Origin, kind: OperationKind, reply: &ClientResponse, duration: Duration) {
        let ending = match reply {
            ClientResponse::Reply(answer) => Ending::of(answer),
            ClientResponse::Session(_) => Ending::Done,
            _ => return self.refused(reply),
        };
        self.operation(origin, kind).record(ending, 0, duration);
    }

    /// Counts the reply if it is a refusal.
    fn refused(&self, reply: &ClientResponse) {
        if let Some(kind) = RefusalKind::of_reply(reply) {
            self.refusals[kind as usize].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of refusals of this kind.
    pub fn refusals(&self, kind: RefusalKind) -> u64 {
        self.refusals[kind as usize].load(Ordering::Relaxed)
    }

    /// Records an HTTP request, with its response `status` and the `bytes` that it transferred.
    pub fn http(&self, endpoint: Endpoint, status: u16, bytes: u64, duration: Duration) {
        self.http[endpoint as usize].record(status, bytes, duration);
    }

    /// Records an S3 request under the name of its operation, in addition to [`Metrics::http`].
    pub fn s3(&self, operation: &'static str, status: u16, bytes: u64, duration: Duration) {
        if let Some(counter) = self.s3.read().get(operation) {
            return counter.record(status, bytes, duration);
        }
        self.s3
            .write()
            .entry(operation)
            .or_default()
            .record(status, bytes, duration);
    }

    /// Returns the requests of one endpoint, and the number of responses in each of [`STATUS_CLASSES`].
    pub fn http_requests(&self, endpoint: Endpoint) -> (&CallCounter, [u64; 4]) {
        let counter = &self.http[endpoint as usize];
        (&counter.calls, counter.classes())
    }

    /// Returns the requests of each S3 operation, and the number of responses in each of [`STATUS_CLASSES`].
    pub fn s3_requests(&self) -> Vec<(&'static str, CallCounterSnapshot, [u64; 4])> {
        Vec::from_iter(
            self.s3
                .read()
                .iter()
                .map(|(operation, counter)| (*operation, counter.calls.snapshot(), counter.classes())),
        )
    }

    /// Returns the origin of a session; `kind` is called only if the origin is not cached.
    pub fn origin(&self, session: SessionId, kind: impl FnOnce() -> Option<ClientKind>) -> Origin {
        if let Some(known) = self.origins.read().get(&session) {
            return *known;
        }
        // Do not cache the default: the record is missing while the session is being opened.
        kind().map_or(Origin::Mount, |kind| self.opened(session, kind))
    }

    /// Records the origin of a session.
    pub fn opened(&self, session: SessionId, kind: ClientKind) -> Origin {
        let origin = Origin::of(kind);
        let mut origins = self.origins.write();
        if origins.len() >= ORIGINS_MAX {
            origins.clear();
        }
        origins.insert(session, origin);
        origin
    }

    /// Starts to take the samples.
    pub fn start(self: &Arc<Self>, tasks: &Arc<Tasks>) {
        tasks
            .worker("metrics-samples", self)
            .now_and_every(SAMPLE_INTERVAL)
            .start(async |metrics: Arc<Self>| {
                metrics.sample();
                Ok(Step::Idle)
            });
    }

    fn sample(&self) {
        let now = Instant::now();
        self.window.lock().add(now, self.totals());
        self.clients.sample(now);
        self.commit_window
            .lock()
            .add(now, self.commits.snapshot().durations);
    }

    /// Returns counts, failures and bytes of each kind of operation, then of each endpoint.
    fn totals(&self) -> Vec<window::Totals> {
        let http = self.http.iter().map(|counter| &counter.calls);
        self.operations
            .iter()
            .chain(http)
            .map(window::Totals::of)
            .collect()
    }

    /// Returns the commit latencies of the last few seconds.
    pub fn commits_lately(&self) -> HistogramSnapshot {
        self.commit_window
            .lock()
            .lately(&self.commits.snapshot().durations)
    }

    /// Returns the current rates of each kind of operation, then of each endpoint, and the window they cover.
    pub fn rates(&self) -> (Duration, Vec<window::Rate>) {
        let totals = self.totals();
        self.window.lock().rates(self.began, Instant::now(), &totals)
    }
}

/// A command's operation counts, extracted before the command is consumed.
#[derive(Clone, Copy, Debug)]
pub struct CountedCommand {
    /// Number of operations of each kind; a command has at most 256.
    counts: [u16; OperationKind::ALL.len()],
    written_bytes: u64,
    appended_bytes: u64,
}

impl CountedCommand {
    /// Counts the operations of `command`.
    pub fn of(command: &Command) -> CountedCommand {
        let mut counted = CountedCommand {
            counts: [0; _],
            written_bytes: 0,
            appended_bytes: 0,
        };
        for operation in &command.operations {
            let Some(kind) = OperationKind::of_operation(operation) else {
                continue;
            };
            let bytes: u64 = operation
                .extents()
                .iter()
                .map(|extent| u64::from(extent.length))
                .sum();
            counted.counts[kind as usize] = counted.counts[kind as usize].saturating_add(1);
            match kind {
                OperationKind::Append => counted.appended_bytes += bytes,
                _ => counted.written_bytes += bytes,
            }
        }
        counted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorumfs_proto::command::{OpenBySender, Target};
    use quorumfs_proto::{FsError, InodeNumber, Name, Operation, Outcome, Refusal};

    fn unlink() -> Operation {
        Operation::Unlink {
            parent: Target::Inode(InodeNumber::ROOT),
            name: Name::new(&b"x"[..]).unwrap(),
            held: OpenBySender::No,
        }
    }

    #[test]
    fn every_operation_of_a_command_counts_and_refusals_count_apart() {
        let metrics = Metrics::new();
        let command = Command {
            chunks: Vec::new(),
            operations: vec![unlink(), unlink(), unlink()],
        };
        let counted = CountedCommand::of(&command);
        let took = Duration::from_micros(300);
        let done = ClientResponse::Outcome(Ok(Outcome::default()));
        metrics.command(Origin::Rest, counted, &done, took);
        metrics.command(
            Origin::Rest,
            counted,
            &ClientResponse::Outcome(Err(FsError::NotFound)),
            took,
        );
        let refused = ClientResponse::Refused(Refusal::NotLeader { leader: None });
        metrics.command(Origin::Rest, counted, &refused, took);
        let deletes = metrics.operation(Origin::Rest, OperationKind::Delete);
        assert_eq!((deletes.count(), deletes.failures()), (6, 3));
        assert_eq!(metrics.operation(Origin::Mount, OperationKind::Delete).count(), 0);
        assert_eq!(metrics.refusals(RefusalKind::NotLeader), 1);
    }

    #[test]
    fn a_session_is_described_once() {
        let metrics = Metrics::new();
        let session = SessionId(7);
        assert_eq!(metrics.origin(session, || None), Origin::Mount);
        let rest = || Some(ClientKind::Node);
        assert_eq!(metrics.origin(session, rest), Origin::Rest);
        assert_eq!(metrics.origin(session, || panic!("asked twice")), Origin::Rest);
    }

    #[test]
    fn http_requests_are_counted_by_status_class() {
        let metrics = Metrics::new();
        for status in [200, 206, 304, 404, 409, 503] {
            metrics.http(Endpoint::Download, status, 10, Duration::from_millis(1));
        }
        let (counter, classes) = metrics.http_requests(Endpoint::Download);
        assert_eq!((counter.count(), counter.failures(), counter.bytes()), (6, 3, 30));
        assert_eq!(classes, [2, 1, 2, 1]);
    }
}
