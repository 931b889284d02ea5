//! Finds corrupt replicas, quarantines them, and replaces them with intact ones.
//!
//! The scrub ([`Repair::start`]) regularly reads all local chunks at a limited rate, and checks their CRCs
//! and SHA-256. Corruption is also detected by reads from clients and peers ([`Repair::report_corrupt`]), and
//! by requests to verify a file ([`verify`]).
//!
//! A reported replica is checked again. If it is corrupt, it immediately stops counting as held, and recovery
//! fetches a replacement. `bad_replicas` follows it from then on, and `damage_file` remembers it across
//! restarts. Each is counted once, however it was found, and is in exactly one state: repaired, obsolete
//! (dead or intact on its assigned nodes), or under repair. A chunk under repair is reported as unrepairable
//! if every node has responded and none has an intact replica.
//!
//! The metadata is scrubbed at startup and then at the [`routine`] interval, at the same rate. The aim is to
//! find corruption before a query does, so that the node can be rebuilt while its peers are still intact.

mod bad_replicas;
mod damage_file;
pub mod scrub_pass;
pub mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use quorumfs_api::healing::{LastError, MetadataCheck, RepairStatus};
use quorumfs_node_storage::pacer::{Pace, RateLimit};
use quorumfs_proto::ChunkId;
use quorumfs_runtime::atomic_file::Flush;
use quorumfs_runtime::{Step, StepResult};
use tokio::sync::Notify;
use tracing::{debug, warn};

use self::bad_replicas::BadReplica;
use self::damage_file::Damage;
use self::scrub_pass::ScrubPass;
use crate::clock::uptime;
use crate::config::{Config, ScrubPolicy};
use crate::replication::lost::LostChunks;
use crate::replication::names::FileNameCache;
use crate::replication::recovery::Recovery;
use crate::replication::recovery::ledger::Totals;
use crate::replication::{Context, ReplicaCheck};
use crate::routine;
use quorumfs_content::{ContentError, Quarantined};
use quorumfs_metadata::ChunkRecord;
use quorumfs_runtime::wall_clock::unix_ms;

/// Number of attempts to read a replica before the scrub skips it for the rest of the pass.
const READ_ATTEMPTS_MAX: u32 = 3;
/// The number of chunks that fill a slice however small they are.
const SLICE_CHUNKS_MAX: usize = (SLICE_BYTES / CHUNK_COST_BYTES) as usize;
/// Fixed cost per chunk for rate limiting, which covers a disk read and a metadata lookup. Without it, a
/// million small files would keep a CPU and the disk permanently busy.
const CHUNK_COST_BYTES: u64 = 16 << 10;
/// Bytes verified between two checks of the rate.
const SLICE_BYTES: u64 = 4 << 20;
/// Interval between saves of the scrub cursor, and so the maximum amount of work repeated after a crash.
const SAVE_INTERVAL_MS: u64 = 5_000;
/// The factor by which the scrub slows down while this node transfers bulk data for clients.
const BUSY_SLOWDOWN: u64 = 4;
/// Maximum interval between scrub passes while a disk keeps producing errors, so that its damage is found and
/// its recovery is seen.
const FAILING_DISK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks for lost chunks that quarantined files may have.
const SALVAGE_INTERVAL: Duration = Duration::from_secs(10);
/// A failing disk stays a problem for this many probe intervals, so that the webhook reports it even if scrub
/// passes are short.
const CALM_PROBES: u64 = 12;
/// Maximum time until a change of the disks' errors is stored.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);
/// The most that one slice counts toward the cost of a check, in case the process was suspended in it.
const METADATA_SLICE_TIME_MAX: Duration = Duration::from_secs(5);
/// Bytes of rows read between two checks of the rate.
const METADATA_SLICE_BYTES: u64 = 1 << 20;

/// Scrubs and repairs this node's replicas.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct Repair {
    context: Arc<Context>,
    recovery: Arc<Recovery>,
    /// If a pass takes longer than its interval, the next one starts as soon as it ends.
    policy: ScrubPolicy,
    cursor_file: PathBuf,
    damage_file: PathBuf,
    /// The minimum time from a failing disk's last error to the end of that problem.
    calm_ms: u64,
    // Locked to change a few numbers; never during I/O.
    state: Mutex<RepairState>,
    /// Held during a retry of a quarantined replica for a read.
    retrying: Arc<tokio::sync::Mutex<()>>,
    settle_soon: Notify,
    scrub_soon: Notify,
    damage_changed: Notify,
    names_wanted: Notify,
    names: FileNameCache,
}

#[derive(Debug, Default)]
struct RepairState {
    is_scrubbing: bool,
    /// The last check of the metadata that found it intact.
    metadata_check: Option<MetadataCheck>,
    /// The successful SHA-256 checks of local replicas.
    verified: Totals,
    pass: ScrubPass,
    /// The machine's uptime when the age of `pass` was last updated.
    aged_at: Duration,
    /// The bad replicas that are neither repaired nor obsolete.
    under_repair: BTreeMap<ChunkId, BadReplica>,
    /// Those of `under_repair` that the current round frees if another member has an intact replica.
    releasing: BTreeSet<ChunkId>,
    found_corrupt: u64,
    repaired: u64,
    obsolete: u64,
    last_error: Option<LastError>,
    /// The replica that could not be read, and the number of attempts so far.
    unreadable: Option<(ChunkId, u32)>,
}

impl RepairState {
    fn note_error(&mut self, message: String) {
        self.last_error = Some(LastError {
            unix_ms: unix_ms(),
            message,
        });
    }

    /// Returns the pass, after updating its age.
    fn aged_pass(&mut self) -> &mut ScrubPass {
        let elapsed_ms = uptime().saturating_sub(self.aged_at).as_millis() as u64;
        self.aged_at += Duration::from_millis(elapsed_ms);
        self.pass.age_ms += elapsed_ms;
        self.pass.aged_unix_ms = unix_ms();
        &mut self.pass
    }
}

impl Repair {
    /// Starts to scrub, to check the metadata and to count replaced replicas.
    pub fn start(context: &Arc<Context>, recovery: &Arc<Recovery>, config: &Config) -> Arc<Repair> {
        let cursor_file = config.data.join("scrub");
        let mut pass = ScrubPass::load(&cursor_file);
        pass.add_downtime(unix_ms());
        let damage_file = config.data.join("damage");
        let damage = Damage::load(&damage_file).unwrap_or_else(|error| {
            warn!(%error, "cannot read the list of bad replicas; a scrub pass begins now to find them again");
            pass.begin(unix_ms());
            Damage::default()
        });
        *context.content.errors.lock() = damage.disks;
        let under_repair =
            BTreeMap::from_iter(damage.replicas.into_iter().map(|id| (id, BadReplica::default())));
        let state = RepairState {
            found_corrupt: under_repair.len() as u64,
            under_repair,
            pass,
            aged_at: uptime(),
            ..RepairState::default()
        };
        let repair = Arc::new(Repair {
            names: FileNameCache::default(),
            context: context.clone(),
            recovery: recovery.clone(),
            policy: config.scrub,
            cursor_file,
            damage_file,
            calm_ms: CALM_PROBES * config.probe_interval_ms,
            state: Mutex::new(state),
            retrying: Arc::default(),
            settle_soon: Notify::new(),
            scrub_soon: Notify::new(),
            damage_changed: Notify::new(),
            names_wanted: Notify::new(),
        });
        repair.settle_soon.notify_one();
        context
            .tasks
            .worker("repair-record", &repair)
            .on_notify(|repair| &repair.damage_changed)
            // A new disk resets the errors of its path.
            .every(RECORD_INTERVAL)
            .start_with_state(Self::save_damage);
        context
            .tasks
            .worker("repair-salvage", &repair)
            .every(SALVAGE_INTERVAL)
            .start_with_state(Self::salvage_lost);
        context
            .tasks
            .worker("repair-names", &repair)
            .on_notify(|repair| &repair.names_wanted)
            .start(Self::find_lost_files);
        context
            .tasks
            .worker("repair-settling", &repair)
            .on_notify(|repair| &repair.settle_soon)
            .on_change(|repair| repair.context.content.generation())
            .start_with_state(Self::settle);
        context
            .tasks
            .worker("scrub", &repair)
            .now_and_every(repair.interval().min(ScrubPolicy::SHORT_INTERVAL))
            .on_notify(|repair| &repair.scrub_soon)
            .start_with_state(Self::scrub_if_due);
        context
            .tasks
            .worker("metadata-check", &repair)
            .now_and_every(routine::INTERVAL_MIN)
            .start(Self::record_metadata_check);
        repair
    }

    /// Reports that this node's replica of `id` is corrupt. The replica is checked again. If it is corrupt,
    /// it is no longer served when this returns, and a replacement has been requested.
    #[quorumfs_macros::compiled_once]
    pub async fn report_corrupt(self: &Arc<Self>, id: ChunkId, reason: String) {
        let repair = Arc::clone(self);
        let handled = quorumfs_runtime::blocking(move || repair.quarantine(id, &reason)).await;
        if let Err(panic) = handled {
            warn!(chunk = %id, %panic, "cannot quarantine a corrupt replica");
        }
    }

    fn quarantine(&self, id: ChunkId, reason: &str) {
        let named = self.named(id).map(|record| record.sha256);
        match self.context.content.quarantine(id, named) {
            Ok(Quarantined::Quarantine) => self.count_corrupt(id, reason),
            Ok(Quarantined::Healthy) => {
                debug!(chunk = %id, reason, "a replica reported as corrupt is intact")
            }
            Ok(Quarantined::NotHeld) => {}
            Err(error) => warn!(chunk = %id, %error, "cannot quarantine a corrupt replica"),
        }
    }

    /// Records replicas that segment compaction found to be corrupt and quarantined. Blocking.
    pub fn dropped(&self, ids: &[ChunkId]) {
        for id in ids {
            self.count_corrupt(*id, "found while its segment was rewritten");
        }
    }

    /// Returns the [`cost_bytes`] of a pass over all held chunks.
    fn pass_bytes(&self) -> u64 {
        let (chunks, bytes) = self.context.content.counts();
        cost_bytes(chunks, bytes)
    }

    fn bytes_per_s(&self) -> u64 {
        self.policy.bytes_per_s(self.pass_bytes())
    }

    fn interval(&self) -> Duration {
        let interval = self.policy.interval(self.pass_bytes());
        if self.context.content.list().iter().any(|disk| disk.is_failing) {
            interval.min(FAILING_DISK_INTERVAL)
        } else {
            interval
        }
    }

    /// Returns the time until the scrub has work.
    fn due_in(&self) -> Duration {
        let pass = *self.state.lock().aged_pass();
        if pass.is_unfinished() || pass.completed == 0 {
            return Duration::ZERO;
        }
        self.interval().saturating_sub(Duration::from_millis(pass.age_ms))
    }

    async fn scrub_if_due(self: Arc<Self>, saved_at: &mut Option<Instant>) -> StepResult {
        // A pass would skip the chunks of an opening disk, and its interval depends on them.
        self.context.content.opened().await;
        let is_first = saved_at.is_none();
        let mut outcome = Ok(());
        // Where passes are frequent anyway, one at startup finds the corruption from a crash without delay.
        if self.due_in().is_zero() || (is_first && self.interval() <= ScrubPolicy::SHORT_INTERVAL) {
            self.state.lock().is_scrubbing = true;
            outcome = self.scrub().await;
            self.state.lock().is_scrubbing = false;
        } else if saved_at.is_some_and(|at| at.elapsed() < Duration::from_millis(SAVE_INTERVAL_MS)) {
            return Ok(Step::IdleFor(self.due_in().min(ScrubPolicy::SHORT_INTERVAL)));
        }
        self.save().await;
        *saved_at = Some(Instant::now());
        outcome.context("the scrub pass is interrupted")?;
        // The wait has steps, because the interval changes with the data, and a restart must find the time
        // that has passed.
        Ok(Step::IdleFor(self.due_in().min(ScrubPolicy::SHORT_INTERVAL)))
    }

    /// Verifies held chunks from the cursor to the end of the scrub pass.
    async fn scrub(self: &Arc<Self>) -> anyhow::Result<()> {
        let mut limit = RateLimit::new(self.bytes_per_s());
        let mut saved = Instant::now();
        self.state.lock().aged_pass().begin(unix_ms());
        loop {
            let after = self.state.lock().pass.cursor;
            let slice = self.context.content.ids_after(after, SLICE_CHUNKS_MAX);
            let Some(first) = slice.first() else {
                self.end_scrub_pass();
                return Ok(());
            };
            let pacer = self.context.content.pacer_of(*first);
            let repair = self.clone();
            let began = Instant::now();
            let bytes = quorumfs_runtime::blocking(move || repair.scrub_slice(slice)).await??;
            let slowdown = if self.context.peers.is_busy() {
                BUSY_SLOWDOWN
            } else {
                1
            };
            pacer
                .rest(began.elapsed(), Pace::Rate(&mut limit, bytes * slowdown))
                .await;
            if saved.elapsed() >= Duration::from_millis(SAVE_INTERVAL_MS) {
                saved = Instant::now();
                self.save().await;
            }
        }
    }

    /// Verifies the first of `ids`, up to about [`SLICE_BYTES`] or 0.1 s at the rate limit. Returns their
    /// [`cost_bytes`]. Blocking.
    fn scrub_slice(&self, ids: Vec<ChunkId>) -> anyhow::Result<u64> {
        let most = SLICE_BYTES.min(self.bytes_per_s() / 10);
        let mut bytes = 0;
        for id in ids {
            let length = self.context.content.length(id).unwrap_or(0);
            let verified = match self.check_replica(id) {
                ReplicaCheck::Healthy => length,
                ReplicaCheck::Unknown(reason) if !self.should_skip(id, &reason) => anyhow::bail!(reason),
                _ => 0,
            };
            self.state.lock().pass.examined(id, verified);
            // Charge for corrupt replicas too, so that a failing disk is not loaded more heavily than a
            // healthy one.
            bytes += cost_bytes(1, length.into());
            if bytes >= most {
                break;
            }
        }
        Ok(bytes)
    }

    /// Records a failed read, and returns whether to skip the replica. If not, the scrub pauses and then
    /// retries it.
    fn should_skip(&self, id: ChunkId, reason: &str) -> bool {
        let mut state = self.state.lock();
        let attempts = match state.unreadable {
            Some((before, attempts)) if before == id => attempts + 1,
            _ => 1,
        };
        state.unreadable = Some((id, attempts));
        state.note_error(format!("chunk {id} cannot be read: {reason}"));
        attempts >= READ_ATTEMPTS_MAX
    }

    /// Reads the replica of `id` from disk, checks it, and quarantines it if it is corrupt. Blocking.
    fn check_replica(&self, id: ChunkId) -> ReplicaCheck {
        let named = self.named(id).map(|record| (record.sha256, record.length));
        let reason = match self.context.content.verify(id) {
            // This is not a disk error: different data was stored under the same ID, and this node cannot
            // tell which is right.
            Ok(found) if named.is_some_and(|named| named != found) => {
                "its checksums are valid, but its SHA-256 differs from that in the metadata".to_string()
            }
            Ok((_, length)) => {
                self.state.lock().verified.add(length);
                return ReplicaCheck::Healthy;
            }
            // A quarantined replica is read again now, because somebody needs to know.
            Err(ContentError::NotFound { .. }) if self.reinstate(id) => {
                return ReplicaCheck::Healthy;
            }
            Err(ContentError::NotFound { .. }) => return ReplicaCheck::Missing,
            Err(error) if error.is_corruption() => error.to_string(),
            Err(error) => return ReplicaCheck::Unknown(error.to_string()),
        };
        self.quarantine(id, &reason);
        ReplicaCheck::Corrupt(reason)
    }

    fn named(&self, id: ChunkId) -> Option<ChunkRecord> {
        let view = self.context.view();
        view.chunk(id).ok()?
    }

    fn end_scrub_pass(&self) {
        let disks = self.context.content.list();
        self.context
            .content
            .errors
            .lock()
            .end_pass(&disks, unix_ms(), self.calm_ms);
        self.damage_changed.notify_one();
        let pass = {
            let mut state = self.state.lock();
            state.aged_pass().complete(unix_ms());
            state.pass
        };
        debug!(
            chunks = pass.completed_chunks,
            ms = pass.completed_duration_ms,
            "all held chunks were verified"
        );
    }

    async fn save(&self) {
        let pass = *self.state.lock().aged_pass();
        let file = self.cursor_file.clone();
        let flush = if self.policy.is_short(self.pass_bytes()) {
            // The pass is cheap to repeat.
            Flush::Nothing
        } else {
            Flush::Contents
        };
        // The panic hook has already logged any panic.
        if let Ok(Err(failed)) = quorumfs_runtime::blocking(move || pass.save(&file, flush)).await {
            let message = format!("cannot store the progress of the scrub: {failed}");
            self.state.lock().note_error(message);
        }
    }

    /// Completes the search for the files of lost chunks that a status request has begun.
    async fn find_lost_files(self: Arc<Self>) -> StepResult {
        let began = Instant::now();
        let repair = self.clone();
        let searching =
            quorumfs_runtime::blocking(move || repair.names.continue_search(&repair.context.metadata));
        if !searching.await? {
            return Ok(Step::Idle);
        }
        self.context
            .content
            .home_pacer()
            .rest(began.elapsed(), Pace::Share(2))
            .await;
        Ok(Step::Busy)
    }

    /// Checks the metadata, and records the result for the status.
    async fn record_metadata_check(self: Arc<Self>) -> StepResult {
        let check = self
            .check_metadata()
            .await
            .inspect_err(|error| self.state.lock().note_error(error.to_string()))
            .context("cannot check the metadata on the disk")?;
        debug!(?check, "the metadata on the disk is intact");
        self.state.lock().metadata_check = Some(check);
        Ok(Step::IdleFor(
            self.context.routine.interval(routine::INTERVAL_MIN),
        ))
    }

    async fn check_metadata(&self) -> anyhow::Result<MetadataCheck> {
        let mut limit = RateLimit::new(self.bytes_per_s());
        let mut rows = 0;
        let mut bytes = 0;
        let mut from = None;
        let mut reading = Duration::ZERO;
        loop {
            let metadata = self.context.metadata.clone();
            let began = Instant::now();
            let read =
                quorumfs_runtime::blocking(move || metadata.check(from, METADATA_SLICE_BYTES)).await??;
            rows += read.rows;
            bytes += read.bytes;
            from = read.next;
            reading += began.elapsed().min(METADATA_SLICE_TIME_MAX);
            self.context.routine.record(reading, from.is_none());
            if from.is_none() {
                let metadata = self.context.metadata.clone();
                quorumfs_runtime::blocking(move || metadata.note_row_bytes(bytes)).await??;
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

    /// Returns how many replicas on this node were found to be corrupt since it started, and how many of them
    /// were replaced.
    pub fn bad_and_repaired(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.found_corrupt, state.repaired)
    }

    /// Returns the status. Blocking: if a chunk is unrepairable, the names of files are looked up.
    pub fn status(self: &Arc<Self>, lost: LostChunks) -> RepairStatus {
        let lost_chunks = lost.ids.len() as u64;
        let files = self.names.files_of(&self.context.metadata, lost.ids);
        if lost_chunks > 0 {
            self.names_wanted.notify_one();
        }
        let (held_chunks, held_bytes) = self.context.content.counts();
        let whole = cost_bytes(held_chunks, held_bytes);
        let rate = self.bytes_per_s();
        let interval = self.interval();
        let due_in = self.due_in();
        let quarantined = self.context.content.quarantined_files();
        let state = self.state.lock();
        let pass = state.pass;
        let left = whole.saturating_sub(cost_bytes(pass.chunks, pass.bytes));
        let begun = pass.is_unfinished();
        let completed = pass.completed > 0;
        RepairStatus {
            running: state.is_scrubbing,
            verified_chunks: state.verified.chunks,
            verified_bytes: state.verified.bytes,
            found_corrupt: state.found_corrupt,
            repaired: state.repaired,
            obsolete: state.obsolete,
            under_repair: state.under_repair.len() as u64,
            unrepairable_chunks: lost_chunks,
            unrepairable_files: files.paths,
            unrepairable_snapshots: files.snapshots,
            unrepairable_files_complete: files.complete && !lost.has_more,
            progress_percent: if begun { pass.percent(held_bytes) } else { 0.0 },
            progress_chunks: pass.chunks,
            progress_bytes: pass.bytes,
            scrub_pass_began_unix_ms: begun.then_some(pass.began_unix_ms),
            scrub_pass_seconds_to_go: begun.then(|| left.div_ceil(rate)),
            scrub_pass_seconds: whole.div_ceil(rate),
            scrub_interval_seconds: interval.as_secs(),
            next_scrub_pass_in_seconds: (!begun).then_some(due_in.as_secs()),
            scrub_passes_completed: pass.completed,
            last_scrub_pass_unix_ms: completed.then_some(pass.completed_unix_ms),
            last_scrub_pass_duration_ms: completed.then_some(pass.completed_duration_ms),
            last_scrub_pass_chunks: completed.then_some(pass.completed_chunks),
            bytes_per_s_max: rate,
            files_quarantined: quarantined
                .iter()
                .map(|path| path.display().to_string())
                .collect(),
            last_error: state.last_error.clone(),
            metadata_check: state.metadata_check.clone(),
            trouble: self.context.consensus.trouble(),
        }
    }
}

/// Returns the rate-limit cost of scrubbing this many `chunks` with a total size of `bytes`.
fn cost_bytes(chunks: u64, bytes: u64) -> u64 {
    bytes + chunks * CHUNK_COST_BYTES
}
