//! Raft consensus, built on openraft: a durable, replicated log that every node applies to its metadata in
//! the same order.
//!
//! A write takes these steps:
//!
//! 1. [`Consensus::propose`] admits the command by its size and passes it to openraft.
//! 2. [`log::LogStore`] queues the entry for the next flush of the [`wal`], while [`network::PeerNetwork`]
//!    sends it to the followers.
//! 3. Once a quorum has flushed it, [`state_machine::StateMachine`] applies it in a batch, publishes the new
//!    state and responds to the proposer.
//! 4. Later, the [`flusher`] writes the applied changes to disk. A [`snapshot`] then allows the log to be
//!    purged.
//!
//! Methods that call deep into openraft return boxed futures, so that its generic code is compiled here and
//! not again in each caller.
//!
//! A linearizable read calls [`Consensus::barrier`] and then takes a view of the metadata. One ReadIndex
//! round serves all callers that arrived before it began.
//!
//! No acknowledged entry is lost (see [`wal`]). A node that cannot guarantee this stops
//! ([`Consensus::fatal`]) or refuses to start ([`ConsensusError`]). Admitted commands, unflushed log entries
//! and the metadata overlay are each bounded in bytes.
//!
//! This crate does not interpret file operations, and handles only those chunks that are inline in commands.

mod barrier;
mod blocking;
mod cluster_state;
mod commit_only;
mod credentials;
mod cutoff;
mod divergence;
mod elections;
mod error;
mod events;
mod fatal;
mod flusher;
mod heartbeats;
mod intake;
mod laggards;
mod log;
mod maintenance;
mod members;
mod meters;
mod network;
mod options;
mod position;
mod recover;
pub mod releases;
mod repeats;
mod rescue;
mod service;
mod snapshot;
mod spares;
mod startup_check;
mod state_machine;
mod status;
mod succession;
#[cfg(test)]
mod tests;
mod transfer;
pub mod transport;
mod types;
mod unstored;
mod vote_request;
mod voters;
mod wal;

/// The log's encoding, exported only for `tests/bench/benches/wal.rs`.
#[doc(hidden)]
pub use self::wal::frame as wal_frame;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use openraft::alias::WatchReceiverOf;
use openraft::errors::{ClientWriteError, Fatal, ForwardToLeader, RaftError};
use openraft::{Raft, RaftMetrics};
use parking_lot::Mutex;
use quorumfs_proto::{ChunkId, Member, codec};
use quorumfs_runtime::{Step, StepResult};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use self::barrier::Barrier;
use self::credentials::Introducer;
use self::elections::Elections;
use self::fatal::FatalSignal;
use self::flusher::Flusher;
use self::intake::Intake;
use self::log::LogStore;
use self::meters::Applied;
use self::network::NetworkFactory;
use self::rescue::SpaceRefusals;
use self::snapshot::Receipt;
use self::state_machine::{Outlets, StateMachine};
use self::succession::Succession;
use self::types::{TypeConfig, VoterId, member, nodes_of};
use crate::transport::Transport;
use quorumfs_content::ContentStore;
use quorumfs_metadata::{ApplyResult, LogCommand, MetadataStore, StorageFault, View};
use quorumfs_runtime::ToEnd;

pub use self::error::{ConsensusError, ProposeError};
pub use self::fatal::FatalError;
pub use self::log::LogStatus;
pub use self::meters::ConsensusMeasured;
pub use self::options::{ConsensusOptions, Observer, Timings};
pub use self::position::{members_at, voters_at};
pub use self::recover::{Remains, require_known_log};
pub use self::state_machine::AppliedEffects;
pub use self::status::{ConsensusMemory, ConsensusStatus, Role};
pub use self::transfer::SteppedDown;
pub use self::voters::VoterSets;
pub use self::wal::{WalError, WalOptions};

/// Maximum time that a command waits for admission before it is refused as busy.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);
/// The unit of admission; the smallest command takes one.
const ADMISSION_UNIT_BYTES: usize = 1 << 10;

/// A handle to this node's Raft instance. Clones share the instance.
#[derive(Clone, quorumfs_macros::ThreadSafe)]
pub struct Consensus(Arc<Inner>);

struct Inner {
    id: VoterId,
    raft: Raft<TypeConfig, StateMachine>,
    /// openraft's metrics. Holding a borrow blocks openraft.
    watched: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    log: LogStore,
    /// The connections to the other members.
    network: NetworkFactory,
    /// The last term in which this node began a leadership transfer.
    transfer_term: Mutex<Option<u64>>,
    succession: Succession,
    intake: Intake,
    metadata: Arc<MetadataStore>,
    flusher: Arc<Flusher>,
    fatal: FatalSignal,
    admission: Arc<Semaphore>,
    admission_units: u32,
    barrier: Barrier,
    /// Whether the state is at least as new as when the node was stopped.
    recovered: AtomicBool,
    /// Whether the cluster has gone on without entries that this node has committed.
    has_diverged: AtomicBool,
    elections: Elections,
    /// When this node last accepted an append or a heartbeat from its leader.
    last_leader_contact: Arc<Mutex<Option<Instant>>>,
    /// Whether commands that take space are admitted.
    has_room: AtomicBool,
    /// Whether the commands of restores are admitted.
    has_metadata_reserve: AtomicBool,
    applied: Arc<Applied>,
    /// Whether a read has found inconsistent metadata rows, so that an audit is needed.
    suspects: AtomicBool,
    /// Held while a snapshot is being received. Records when snapshots were rejected for lack of space.
    receiving: tokio::sync::Mutex<SpaceRefusals>,
    /// The progress of that snapshot.
    receipt: Mutex<Option<Receipt>>,
    /// See [`Consensus::set_other_spare_bytes`].
    other_spare_bytes: AtomicI64,
    options: ConsensusOptions,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Consensus {
    /// Opens the log, applies the entries that it records as committed, and starts Raft.
    ///
    /// `content` is `None` while the chunk store opens; see [`Consensus::attach_content`].
    /// `effects` receives the work for the chunk store; messages are dropped while it is full (see
    /// [`AppliedEffects`]).
    ///
    /// # Errors
    /// [`ConsensusError`].
    pub fn start(
        options: ConsensusOptions,
        metadata: Arc<MetadataStore>,
        content: Option<Arc<ContentStore>>,
        transport: Arc<Transport>,
        effects: mpsc::Sender<AppliedEffects>,
    ) -> BoxFuture<'static, Result<Consensus, ConsensusError>> {
        Box::pin(async move {
            let fatal = FatalSignal::default();
            let raised = fatal.clone();
            metadata.on_corruption(move |fault| drop(raised.raise("read the metadata", fault)));
            let started =
                Consensus::start_with(options, metadata, content, transport, effects, fatal.clone());
            started.await.map_err(|error| match fatal.raised() {
                Some(raised) if raised.costs_state() => ConsensusError::Metadata(raised),
                _ => error,
            })
        })
    }

    async fn start_with(
        options: ConsensusOptions,
        metadata: Arc<MetadataStore>,
        content: Option<Arc<ContentStore>>,
        transport: Arc<Transport>,
        effects: mpsc::Sender<AppliedEffects>,
        fatal: FatalSignal,
    ) -> Result<Consensus, ConsensusError> {
        let log = options.open_log(fatal.clone()).await?;
        let durable = metadata.durable_position();
        if durable.log_id.is_some() && log.is_empty() {
            return Err(ConsensusError::LogLost { index: durable.index });
        }
        if options.had_log && log.is_empty() {
            return Err(ConsensusError::AllLost);
        }
        if let Some(known) = &options.log_only {
            startup_check::stand_in(&metadata, &log, known)?;
        }
        startup_check::reconcile_log(&log, &metadata.durable_position()).await?;
        let age_max = Duration::from_millis(options.flush_age_ms);
        let directory = options.directory.clone();
        let start = move || Flusher::start(metadata, content, log, fatal, age_max, &directory);
        let flusher = quorumfs_runtime::blocking(start).await??;
        let started = Consensus::start_raft(options, flusher.clone(), transport, effects).await;
        if started.is_err() {
            // The caller may retry in another mode, which reopens the log.
            close(flusher).await?;
        }
        started
    }

    /// Applies the entries that the log records as committed, and starts Raft.
    async fn start_raft(
        options: ConsensusOptions,
        flusher: Arc<Flusher>,
        transport: Arc<Transport>,
        effects: mpsc::Sender<AppliedEffects>,
    ) -> Result<Consensus, ConsensusError> {
        let config = Arc::new(options.raft_config().validate()?);
        let log = flusher.log.clone();
        let applied = Arc::<Applied>::default();
        let quorum_age_max = Duration::from_millis(options.timings.election_ms_max);
        let introducer = Introducer::new(flusher.metadata.clone(), quorum_age_max);
        let network = NetworkFactory::new(&options, transport, introducer.clone(), flusher.fatal.clone());
        let outlets = Outlets {
            effects,
            applied: applied.clone(),
            log_only: options.log_only.is_some(),
            observer: options.observer.clone(),
        };
        let machine = StateMachine::new(flusher.clone(), outlets)?;
        let id = VoterId(options.id);
        let raft = Raft::new(id, config, network.clone(), log.clone(), machine)
            .await
            .map_err(|error| match error {
                RaftError::Fatal(fatal) => fatal.into(),
                RaftError::APIError(invalid) => ConsensusError::Timings(invalid),
            })?;
        applied.takes_part.store(true, Ordering::Release);
        introducer.metrics.get_or_init(|| raft.metrics());
        let admission_units = u32::try_from(options.admission_bytes_max / ADMISSION_UNIT_BYTES)
            .unwrap_or(u32::MAX)
            .clamp(1, Semaphore::MAX_PERMITS as u32);
        let consensus = Consensus(Arc::new(Inner {
            id,
            watched: raft.metrics(),
            raft,
            intake: Intake::new(log.clone(), options.wal.file_bytes),
            log,
            network,
            transfer_term: Mutex::default(),
            succession: Succession::default(),
            metadata: flusher.metadata.clone(),
            fatal: flusher.fatal.clone(),
            flusher,
            admission: Arc::new(Semaphore::new(admission_units as usize)),
            admission_units,
            barrier: Barrier::default(),
            recovered: AtomicBool::new(false),
            has_diverged: AtomicBool::new(false),
            elections: Elections::default(),
            last_leader_contact: Arc::default(),
            has_room: AtomicBool::new(true),
            has_metadata_reserve: AtomicBool::new(true),
            applied,
            suspects: AtomicBool::new(false),
            receiving: tokio::sync::Mutex::default(),
            receipt: Mutex::default(),
            other_spare_bytes: AtomicI64::new(0),
            options,
            tasks: Mutex::default(),
        }));
        let voter = Arc::downgrade(&consensus.0);
        consensus.0.log.on_vote(move |step| {
            if let Some(voter) = voter.upgrade() {
                Consensus(voter).note_vote(step);
            }
        });
        consensus.spawn_tasks();
        Ok(consensus)
    }

    fn spawn_tasks(&self) {
        let tasks = &self.0.options.tasks;
        let tasks = [
            tasks.supervise_until_done("consensus-recovery", self.clone(), Self::note_recovery),
            tasks
                .worker("consensus-stop", self)
                .now_and_every(maintenance::IDLE_TICK)
                .start(Self::note_stop),
            tasks.supervise("consensus-barrier", self.clone(), Self::run_barrier),
            tasks
                .worker("consensus-maintenance", self)
                .now_and_every(maintenance::IDLE_TICK)
                .on_notify(|consensus| consensus.0.log.changes())
                .start_with_state(Self::maintain),
        ];
        self.0.tasks.lock().extend(tasks);
    }

    async fn note_recovery(self) {
        if self.0.raft.wait_for_recovery(None).await.is_ok() {
            self.0.recovered.store(true, Ordering::Release);
        }
    }

    /// Detects that openraft has stopped, which it does after a storage failure or a panic. This task polls,
    /// because waking on every change of openraft's metrics would add work to each call, and a panic does not
    /// change the metrics.
    async fn note_stop(self) -> StepResult {
        match self.0.raft.with_raft_state(|_| ()).await {
            Ok(()) => return Ok(Step::Idle),
            Err(Fatal::Stopped) => {}
            Err(fatal) => drop(self.0.fatal.raise("run the consensus", fatal)),
        }
        Ok(Step::Done)
    }

    /// Creates the cluster. All `members` must have empty logs, so this succeeds only once.
    ///
    /// # Errors
    /// [`ConsensusError::Initialize`] if this node's log is not empty.
    pub fn initialize(&self, members: Vec<Member>) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            self.0
                .raft
                .initialize(nodes_of(members))
                .await
                .map_err(|error| match error {
                    RaftError::APIError(refused) => ConsensusError::Initialize(Box::new(refused)),
                    RaftError::Fatal(fatal) => fatal.into(),
                })
        })
    }

    /// Whether this node has never had an entry or a vote.
    pub fn is_empty(&self) -> bool {
        self.0.log.is_empty()
    }

    /// Commits and applies `command`, and returns its result.
    ///
    /// Dropping the future does not cancel the command.
    ///
    /// # Errors
    /// [`ProposeError`].
    #[quorumfs_macros::compiled_once]
    pub async fn propose(&self, command: LogCommand) -> Result<ApplyResult, ProposeError> {
        self.propose_if(command, false, || true).await
    }

    /// Proposes a command if `holds` returns true after admission: a condition of the command may have
    /// changed while it waited. With `uses_reserve`, it may use as much of the metadata reserve as a restore.
    pub async fn propose_if(
        &self,
        command: LogCommand,
        uses_reserve: bool,
        holds: impl FnOnce() -> bool + Send,
    ) -> Result<ApplyResult, ProposeError> {
        if !self.is_leader() {
            return Err(ProposeError::NotLeader {
                leader: self.leader(),
            });
        }
        self.recovered()
            .map_err(|reason| ProposeError::Unavailable { reason })?;
        if !self.has_room() && !self.may_use_metadata_reserve(&command, uses_reserve) {
            return Err(ProposeError::NoSpace);
        }
        let units =
            (codec::encoded_bytes(&command) / ADMISSION_UNIT_BYTES + 1).min(self.0.admission_units as usize);
        let admitted = self.0.admission.clone().acquire_many_owned(units as u32);
        let Ok(Ok(admitted)) = tokio::time::timeout(ADMISSION_TIMEOUT, admitted).await else {
            return Err(ProposeError::Busy);
        };
        if !holds() {
            return Err(ProposeError::Overtaken);
        }
        let raft = self.0.raft.clone();
        // The command holds its admission permit until it completes, even if the caller is cancelled.
        let decided = ToEnd::new(async move {
            let written = raft.client_write(command).await;
            drop(admitted);
            written
        });
        let decided = tokio::select! {
            decided = decided => decided,
            // The command may be committed, but is not applied here: a retry gets the result from another
            // leader.
            fatal = self.0.fatal.wait() => {
                return Err(ProposeError::Unavailable {
                    reason: format!("this node must stop: {fatal}"),
                });
            }
        };
        match decided {
            Ok(response) => Ok(response.data),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader {
                    leader: named_leader(&forward),
                })
            }
            Err(error) => Err(ProposeError::Unavailable {
                reason: error.to_string(),
            }),
        }
    }

    /// Returns when this node has applied everything that had been acknowledged by any node before the call.
    /// Only the leader can do this.
    ///
    /// # Errors
    /// [`ProposeError`].
    #[quorumfs_macros::compiled_once]
    pub async fn barrier(&self) -> Result<(), ProposeError> {
        if !self.is_leader() {
            return Err(ProposeError::NotLeader {
                leader: self.leader(),
            });
        }
        self.0.barrier.wait().await
    }

    /// Returns the numbers of [`AppliedEffects`] that were sent, and that were dropped because their receiver
    /// was slow.
    pub fn effects_sent_and_dropped(&self) -> (u64, u64) {
        let counts = &self.0.applied;
        (
            counts.effects_sent.load(Ordering::Acquire),
            counts.effects_dropped.load(Ordering::Acquire),
        )
    }

    /// Returns the entry up to which [`AppliedEffects`] were sent or counted as dropped.
    pub fn effects_through(&self) -> u64 {
        self.0.applied.effects_through.load(Ordering::Acquire)
    }

    /// Takes the state at the last [`quorumfs_metadata::LogBody::Audit`]. The caller should drop it soon,
    /// since it keeps old pages in use.
    pub fn take_audited(&self) -> Option<View> {
        self.0.applied.audited.lock().take()
    }

    /// Whether there is an audited state to take.
    pub fn has_audited(&self) -> bool {
        self.0.applied.audited.lock().is_some()
    }

    /// Begins to use the chunk store that was opening at the start. When this returns, it has the inline
    /// chunks of all applied entries, as far as they fit. Blocking.
    ///
    /// # Errors
    /// The log or the store has failed, which [`Consensus::fatal`] reports too.
    pub fn attach_content(&self, content: Arc<ContentStore>) -> Result<(), FatalError> {
        self.0.flusher.attach(content)
    }

    /// Returns up to `max` inline chunks after `after` that did not fit into the chunk store, each with the
    /// index of its log entry. On this node they exist only in the log, so those entries must not be purged.
    pub fn kept_by_log(&self, after: Option<(u64, ChunkId)>, max: usize) -> Vec<(u64, ChunkId)> {
        self.0.flusher.unstored_after(after, max)
    }

    /// Returns an upper bound on the size of the chunks that are [kept by the log](Consensus::kept_by_log).
    pub fn kept_by_log_bytes(&self) -> u64 {
        match self.kept_by_log(None, 1).first() {
            Some((oldest, _)) => self.0.log.index().bytes_after(oldest.checked_sub(1)),
            None => 0,
        }
    }

    /// Releases these chunks from the log: f + 1 other members have them on disk.
    pub fn release_from_log(&self, ids: &[ChunkId]) {
        self.0.flusher.settle_unstored(ids);
    }

    /// Returns whether any chunks were copied from the log to the chunk store since the last call. Such
    /// chunks arrive after their [`AppliedEffects`].
    pub fn take_stored_late(&self) -> bool {
        self.0.flusher.take_stored_late()
    }

    /// Whether the log's disk has enough free space to admit commands that increase disk usage.
    pub fn has_room(&self) -> bool {
        self.0.has_room.load(Ordering::Relaxed)
    }

    /// Resolves with the reason when this node must stop.
    pub fn fatal(&self) -> impl Future<Output = FatalError> + Send + 'static {
        let fatal = self.0.fatal.clone();
        async move { fatal.wait().await }
    }

    /// Reports a failed metadata read. Inconsistent rows trigger an audit rather than a rebuild: a bug would
    /// affect all nodes alike, and then no node should discard its state. Corruption needs no action here,
    /// because the store itself raises the fatal signal.
    pub fn unreadable(&self, fault: &StorageFault) {
        if matches!(fault, StorageFault::Inconsistent { .. }) {
            self.0.suspects.store(true, Ordering::Release);
        }
    }

    /// Returns whether [`Consensus::unreadable`] has requested an audit, and clears the request.
    pub fn take_suspicion(&self) -> bool {
        self.0.suspects.swap(false, Ordering::AcqRel)
    }

    /// Stops Raft, after writing the operations that are queued for the log.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.0.raft.shutdown().await {
                tracing::warn!(%error, "consensus did not shut down cleanly");
            }
            for task in self.0.tasks.lock().drain(..) {
                task.abort();
            }
            self.0.barrier.close();
            if let Err(error) = close(self.0.flusher.clone()).await {
                tracing::warn!(%error, "the log did not shut down cleanly");
            }
        })
    }

    /// Whether this node has left Raft, because it has committed entries that the cluster lacks.
    pub fn has_diverged(&self) -> bool {
        self.0.has_diverged.load(Ordering::Acquire)
    }

    fn has_stood_down(&self) -> bool {
        self.0.network.stood_down.load(Ordering::Acquire)
    }

    fn recovered(&self) -> Result<(), String> {
        if let Some(reason) = self.why_stood_down() {
            return Err(reason.to_string());
        }
        if self.0.recovered.load(Ordering::Acquire) {
            Ok(())
        } else {
            Err("the state is being recovered from the log".to_string())
        }
    }
}

fn named_leader(forward: &ForwardToLeader<TypeConfig>) -> Option<Member> {
    Some(member(forward.leader_id?, forward.leader_node.as_ref()?))
}

/// Ends the flusher, and then the log.
fn close(flusher: Arc<Flusher>) -> quorumfs_runtime::Blocking<()> {
    quorumfs_runtime::blocking(move || {
        flusher.stop();
        flusher.log.close();
    })
}
