//! The tenure in which this mount makes its changes, and the absences between tenures.
//!
//! Invariant: a command carries only a tenure for which the open files are validated
//! ([`crate::write::validation`]). The lock of the state is taken before those of the open files, and never
//! held across an await.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::conflict::{Intent, Seen};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::limits::KEEP_ALIVE_INTERVAL_MS;
use quorumfs_proto::{Attributes, InodeNumber, Timestamp};

use crate::state::recent_lookups::ThreadId;

/// A longer gap between two heartbeats means that this process was stopped or starved.
const STALL_MIN: Duration = Duration::from_secs(2);
/// The time that this process needs to read the requests that the kernel has queued during a stall.
const BACKLOG_TIME: Duration = Duration::from_millis(250);

/// The tenure in which a call began. A call that names its file by a path has no base version, so this record
/// tells it whether another client has changed the file while it was waiting.
#[derive(Debug, Default)]
pub(crate) struct Period(Mutex<PeriodState>);

#[derive(Debug, Default)]
struct PeriodState {
    /// The leader's time at its last response in this tenure.
    last_contact: Timestamp,
    has_ended: bool,
    /// The ctimes that this mount's own commands have set since the end.
    own_changes: HashMap<InodeNumber, Timestamp>,
}

impl Period {
    pub(crate) fn has_ended(&self) -> bool {
        self.0.lock().has_ended
    }

    /// Whether another client has created, changed or moved `found` since the last contact.
    pub(crate) fn is_changed(&self, found: &Attributes) -> bool {
        let state = self.0.lock();
        let own = state.own_changes.get(&found.inode).copied();
        let seen = Seen {
            ctime: own.max(Some(state.last_contact)),
            ..Seen::unknown(found.inode)
        };
        seen.conflicts(&Seen::of(found), Intent::Remove)
    }
}

/// The wait of a thread through the end of a tenure.
#[derive(Clone, Debug)]
pub(crate) struct Wait {
    period: Arc<Period>,
    during: Range<Timestamp>,
    ended_at: Instant,
}

impl Wait {
    /// Whether another client has changed `found` while the thread was waiting. Earlier changes do not count,
    /// so the first command after a suspend works as usual.
    pub(crate) fn has_missed(&self, found: &Attributes) -> bool {
        self.period.has_ended() && self.during.contains(&found.ctime) && self.period.is_changed(found)
    }
}

/// A moment at which this process was running. The clock ignores a suspend, during which no application can
/// begin a call.
#[derive(Clone, Debug)]
pub(crate) struct Heartbeat {
    pub(crate) at: Instant,
    pub(crate) period: Arc<Period>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` for the gateway, and until the leader's first report.
    current: Option<Tenure>,
    needs_validation: bool,
    period: Arc<Period>,
    /// The earlier periods whose calls are still waiting.
    ended: Vec<Weak<Period>>,
    waits: HashMap<ThreadId, Wait>,
    /// `None` if nobody watches for stalls.
    heartbeat: Option<Heartbeat>,
    /// The last heartbeat before a stall that has just ended, and the time of that end.
    stall: Option<(Heartbeat, Instant)>,
}

impl State {
    fn beat(&mut self, now: Instant) {
        let period = Arc::clone(&self.period);
        if let Some(last) = self.heartbeat.replace(Heartbeat { at: now, period })
            && now - last.at > STALL_MIN
        {
            self.stall = Some((last, now));
        }
        self.stall.take_if(|(_, end)| now - *end > BACKLOG_TIME);
    }

    fn update_ended(&mut self, update: impl Fn(&mut PeriodState)) {
        self.ended.retain(|period| {
            period
                .upgrade()
                .map(|period| update(&mut period.0.lock()))
                .is_some()
        });
    }
}

/// The consecutive tenures of a mount.
#[derive(Debug, Default)]
pub(crate) struct Tenures {
    state: Mutex<State>,
    /// Held by the task that validates.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// Each command holds this for reading until its outcome is recorded. A validation waits for them, or it
    /// would take their effect for the work of another client.
    pub(crate) commands: tokio::sync::RwLock<()>,
}

impl Tenures {
    pub(crate) fn current(&self) -> Option<Tenure> {
        self.state.lock().current
    }

    /// Returns the current tenure if it is validated, and otherwise returns it as the error.
    pub(crate) fn validated(&self) -> Result<Option<Tenure>, Tenure> {
        let state = self.state.lock();
        match state.current {
            Some(tenure) if state.needs_validation => Err(tenure),
            current => Ok(current),
        }
    }

    pub(crate) fn period(&self) -> Arc<Period> {
        Arc::clone(&self.state.lock().period)
    }

    /// Records that the leader has named `tenure` at the time `at`. Calls `freeze` if
    /// that ends the current tenure.
    pub(crate) fn observe(&self, tenure: Tenure, at: Option<Timestamp>, freeze: impl FnOnce()) {
        let state = &mut *self.state.lock();
        // The rest of a system call follows within a keep-alive interval, and a thread that has ended makes
        // no further request.
        state
            .waits
            .retain(|_, wait| wait.ended_at.elapsed() < Duration::from_millis(KEEP_ALIVE_INTERVAL_MS));
        let current = *state.current.get_or_insert(tenure);
        if tenure.session == current.session && tenure.evictions < current.evictions {
            // Responses may overtake each other.
            return;
        }
        if tenure != current {
            let last_contact = state.period.0.lock().last_contact;
            freeze();
            state.current = Some(tenure);
            state.needs_validation = true;
            let ended = std::mem::take(&mut state.period);
            state.period.0.lock().last_contact = last_contact;
            state.ended.push(Arc::downgrade(&ended));
            state.update_ended(|period| period.has_ended = true);
        }
        if let Some(at) = at {
            state.period.0.lock().last_contact = at;
        }
    }

    /// Completes the validation for `tenure`, unless that has ended meanwhile.
    pub(crate) fn conclude(&self, tenure: Tenure, decide: impl FnOnce()) {
        let state = &mut *self.state.lock();
        if state.current == Some(tenure) {
            decide();
            state.needs_validation = false;
        }
    }

    pub(crate) fn note_running(&self, now: Instant) {
        self.state.lock().beat(now);
    }

    /// Returns the last heartbeat before a stall, if a request that is read `now` may have waited in the
    /// kernel since then.
    pub(crate) fn stall_before(&self, now: Instant) -> Option<Heartbeat> {
        let state = &mut *self.state.lock();
        state.heartbeat.as_ref()?;
        state.beat(now);
        state.stall.as_ref().map(|(last, _)| last.clone())
    }

    /// Records that a request of `thread`, which began in `period`, has `waited` until `now` on the cluster's
    /// clock.
    pub(crate) fn note_wait(&self, thread: ThreadId, period: Arc<Period>, waited: Duration, now: Timestamp) {
        let began = Timestamp::from_unix_ns(now.unix_ns().saturating_sub_unsigned(waited.as_nanos() as u64));
        // A new session ends two periods, and the first wait is the long one.
        let waits = &mut self.state.lock().waits;
        let ended_at = Instant::now();
        let wait = waits.entry(thread).or_insert(Wait {
            period,
            during: began..now,
            ended_at,
        });
        wait.during.end = now;
        wait.ended_at = ended_at;
    }

    pub(crate) fn wait_of(&self, thread: ThreadId) -> Option<Wait> {
        self.state.lock().waits.get(&thread).cloned()
    }

    pub(crate) fn forget_wait(&self, thread: ThreadId) {
        self.state.lock().waits.remove(&thread);
    }

    /// Records the inodes that a command of this mount has used.
    pub(crate) fn note_own(&self, touched: &[Attributes]) {
        let ctimes = || touched.iter().map(|after| (after.inode, after.ctime));
        self.state
            .lock()
            .update_ended(|period| period.own_changes.extend(ctimes()));
    }
}
