//! The clock that a leader uses for command timestamps and sends to mounts. It follows the node's wall clock,
//! unless that is far ahead of the peers' clocks.
//!
//! This clock normally never runs backwards. If the wall clock is behind the last applied timestamp, because
//! it was set back or the previous leader was ahead, time advances slowly until the wall clock catches up
//! ([`SteadyTime`]).
//!
//! The state machine also keeps timestamps monotonic, so one command from a clock that is a year ahead would
//! freeze time for a year. Forward jumps of the wall clock are therefore ignored until the peers confirm
//! them. Each probe round compares the wall clock with the median of the peers' clocks. If it is more than
//! [`LEAP_MAX`] ahead, timestamps continue from the median, using the monotonic clock. If a majority had the
//! wrong date, the leader sets the time back after the correction ([`CommandClock::return_to_wall_clock`]).
//!
//! A clock may be wrong from the start, and a node may become leader before its first probe round. Its first
//! timestamps therefore wait briefly for a comparison with a majority ([`CommandClock::stamp`]).

use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use nix::time::{ClockId, clock_gettime};
use parking_lot::{Mutex, MutexGuard};
use quorumfs_proto::{SteadyTime, Timestamp};
use tokio::sync::SetOnce;

/// Maximum amount by which the wall clock may be ahead and still be trusted.
const LEAP_MAX: Duration = Duration::from_secs(2);
/// Maximum wait for the first comparison. A majority has just voted for the leader, so it should respond
/// quickly.
const FIRST_COMPARISON_WAIT: Duration = Duration::from_secs(1);

/// Returns the time since boot, which includes suspension and cannot be set.
pub fn uptime() -> Duration {
    Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has this clock since 2.6.39"))
}

/// The source of command timestamps.
pub struct CommandClock {
    // Locked for a comparison, and for each command.
    anchor: Mutex<Anchor>,
    /// Set by the first comparison with a majority.
    compared: SetOnce<()>,
    /// Returns the last timestamp that was applied on this node.
    applied: Box<dyn Fn() -> Timestamp + Send + Sync>,
    began: Instant,
    // Locked only while the time is read or advanced.
    steady: Mutex<SteadyTime>,
    /// Whether the time of the log is being set back.
    is_returning: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct Anchor {
    wall: SystemTime,
    at: Instant,
    /// The same moment on the clock that also counts suspensions.
    uptime: Duration,
    /// How far the wall clock was ahead of the peers' clocks, if that exceeded [`LEAP_MAX`].
    ahead: Option<Duration>,
    /// Whether the clocks of a majority were not much later than `wall`.
    is_shared: bool,
}

impl Anchor {
    /// Returns the time according to the anchor and the monotonic clock.
    fn expected(&self, now: Instant) -> SystemTime {
        let elapsed = now.saturating_duration_since(self.at);
        self.wall.checked_add(elapsed).unwrap_or(self.wall)
    }

    /// The monotonic clock stops while a machine is suspended, so the correct date looks like a jump
    /// afterwards.
    fn is_explained_by_suspension(&self, wall: SystemTime) -> bool {
        wall.duration_since(self.wall)
            .is_ok_and(|passed| passed <= uptime().saturating_sub(self.uptime) + LEAP_MAX)
    }

    fn stamp(&self, wall: SystemTime, now: Instant) -> SystemTime {
        let expected = self.expected(now);
        match wall.duration_since(expected) {
            Ok(ahead) if ahead > LEAP_MAX && !self.is_explained_by_suspension(wall) => expected,
            _ => wall,
        }
    }
}

impl CommandClock {
    /// Creates a clock that trusts the current wall clock until the first comparison. `applied` returns the
    /// last timestamp that was applied.
    pub fn new(applied: impl Fn() -> Timestamp + Send + Sync + 'static) -> CommandClock {
        CommandClock {
            applied: Box::new(applied),
            began: Instant::now(),
            steady: Mutex::default(),
            is_returning: AtomicBool::new(false),
            anchor: Mutex::new(Anchor {
                wall: SystemTime::now(),
                at: Instant::now(),
                uptime: uptime(),
                ahead: None,
                is_shared: false,
            }),
            compared: SetOnce::new(),
        }
    }

    /// Returns the timestamp for a command. Waits for the first comparison, but at most a second.
    #[quorumfs_macros::compiled_once]
    pub async fn stamp(&self) -> Timestamp {
        if !self.is_compared() {
            let _ = tokio::time::timeout(FIRST_COMPARISON_WAIT, self.compared.wait()).await;
        }
        self.advance()
    }

    /// Returns the time with which a client may timestamp its changes; `None` before the first comparison.
    pub fn time_for_clients(&self) -> Option<Timestamp> {
        self.is_compared().then(|| self.advance())
    }

    /// Whether there was a comparison with a majority.
    pub fn is_compared(&self) -> bool {
        self.compared.initialized()
    }

    /// Records that there was a comparison with a majority.
    pub fn note_compared(&self) {
        let _ = self.compared.set(());
    }

    /// Returns the current time. A later call may return an earlier time, so the result must not be used as a
    /// command timestamp.
    pub fn now(&self) -> Timestamp {
        let (steady, moment, wall) = self.steady();
        steady.at(moment, wall)
    }

    /// Returns the current time, and ensures that no later call returns an earlier time.
    fn advance(&self) -> Timestamp {
        let (mut steady, moment, wall) = self.steady();
        steady.advance(moment, wall)
    }

    /// Returns the steady time, brought up to date with the log, and the result of [`CommandClock::wall`].
    fn steady(&self) -> (MutexGuard<'_, SteadyTime>, Duration, Timestamp) {
        let (moment, wall) = self.wall();
        let mut steady = self.steady.lock();
        let floor = if self.is_returning.load(Ordering::Relaxed) {
            wall
        } else {
            (self.applied)()
        };
        steady.forget_lead_over(floor.max(wall));
        steady.advance(moment, floor);
        (steady, moment, wall)
    }

    /// Whether the log has a timestamp that the wall clock will not reach soon.
    pub fn is_far_ahead_of_wall_clock(&self) -> bool {
        (self.applied)() > self.wall().1.plus(SteadyTime::LEAD_MAX)
    }

    /// Checks whether a date in the future was corrected: a majority's clocks are far behind the log, and
    /// nearer than the log to the time that the cluster has observed. If so, timestamps ignore the log until
    /// the returned guard is dropped. The caller must set the log's time back meanwhile.
    pub fn return_to_wall_clock(&self, observed_s: i64) -> Option<impl Drop + Send + use<'_>> {
        let (_, wall) = self.wall();
        let anchor = *self.anchor.lock();
        let is_confirmed =
            anchor.is_shared && Timestamp::from(anchor.expected(Instant::now())) <= wall.plus(LEAP_MAX);
        let is_nearer = wall.seconds.abs_diff(observed_s) < (self.applied)().seconds.abs_diff(observed_s);
        (is_confirmed && is_nearer && self.is_far_ahead_of_wall_clock()).then(|| {
            self.is_returning.store(true, Ordering::Relaxed);
            DropGuard::new((), |()| self.is_returning.store(false, Ordering::Relaxed))
        })
    }

    /// Returns the monotonic time, and the wall time without unconfirmed forward jumps.
    fn wall(&self) -> (Duration, Timestamp) {
        let anchor = *self.anchor.lock();
        let now = Instant::now();
        let wall = anchor.stamp(SystemTime::now(), now);
        (now.saturating_duration_since(self.began), Timestamp::from(wall))
    }

    /// Returns how far the wall clock was ahead of the peers' clocks at the last comparison, if it is not
    /// trusted.
    pub fn ahead(&self) -> Option<Duration> {
        self.anchor.lock().ahead
    }

    /// Compares `wall`, this node's clock at `now`, with the peers' clocks at the same moment. Returns
    /// whether the clock changed between trusted and untrusted.
    pub fn compare(&self, wall: SystemTime, now: Instant, mut others: Vec<SystemTime>) -> bool {
        let mut anchor = self.anchor.lock();
        let before = anchor.ahead.is_some();
        let later = others
            .iter()
            .filter(|other| **other > wall + SteadyTime::LEAD_MAX / 2);
        let is_shared = later.count() * 2 <= others.len();
        others.sort_unstable();
        // With an even number of peers the later middle value is used, because this node and half of its
        // peers form a majority.
        let median = others.get(others.len() / 2).unwrap_or(&wall);
        let ahead = wall
            .duration_since(*median)
            .ok()
            .filter(|ahead| *ahead > LEAP_MAX);
        *anchor = Anchor {
            wall: wall - ahead.unwrap_or_default(),
            at: now,
            uptime: uptime(),
            ahead,
            is_shared,
        };
        before != anchor.ahead.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const SECOND: Duration = Duration::from_secs(1);

    struct Trace {
        clock: CommandClock,
        wall: SystemTime,
        now: Instant,
    }

    impl Trace {
        fn begin() -> Trace {
            let clock = CommandClock::new(Timestamp::default);
            let Anchor { wall, at: now, .. } = *clock.anchor.lock();
            Trace { clock, wall, now }
        }

        /// Returns the timestamp at the time `after` since the start, when the wall clock is fast by `ahead`.
        fn stamp(&self, after: Duration, ahead: Duration) -> SystemTime {
            let anchor = *self.clock.anchor.lock();
            anchor.stamp(self.wall + after + ahead, self.now + after)
        }

        /// Compares the clock with peers whose clocks are correct.
        fn compare(&self, after: Duration, ahead: Duration, others: usize) -> bool {
            let right = self.wall + after;
            self.clock
                .compare(right + ahead, self.now + after, vec![right; others])
        }
    }

    #[test]
    fn local_clock_jump_is_ignored() {
        let story = Trace::begin();
        assert_eq!(
            story.stamp(SECOND, SECOND),
            story.wall + 2 * SECOND,
            "a little is not a leap"
        );
        assert_eq!(story.stamp(10 * SECOND, HOUR), story.wall + 10 * SECOND);
        assert!(story.compare(11 * SECOND, HOUR, 2), "told");
        assert_eq!(story.clock.ahead(), Some(HOUR));
        assert_eq!(story.stamp(12 * SECOND, HOUR), story.wall + 12 * SECOND);
        assert!(!story.compare(16 * SECOND, HOUR, 2), "told once");
        assert_eq!(story.stamp(99 * SECOND, HOUR), story.wall + 99 * SECOND);
        assert!(story.compare(100 * SECOND, Duration::ZERO, 2), "mended");
        assert_eq!(story.clock.ahead(), None);
    }

    #[test]
    fn shared_clock_jump_is_trusted() {
        let story = Trace::begin();
        let leapt = story.wall + HOUR;
        assert!(!story.clock.compare(leapt, story.now, vec![leapt, story.wall]));
        assert_eq!(story.stamp(SECOND, HOUR), story.wall + HOUR + SECOND);
    }

    #[test]
    fn initially_wrong_clock_is_found() {
        let story = Trace::begin();
        let right = story.wall - HOUR;
        assert!(story.clock.compare(story.wall, story.now, vec![right; 2]));
        assert_eq!(story.stamp(SECOND, Duration::ZERO), right + SECOND);
    }

    #[test]
    fn slow_or_lone_clock_is_used() {
        let story = Trace::begin();
        let later = story.wall + HOUR;
        assert!(!story.clock.compare(story.wall, story.now, vec![later; 2]));
        assert_eq!(story.stamp(SECOND, Duration::ZERO), story.wall + SECOND);
        assert!(!story.compare(2 * SECOND, HOUR, 0), "nobody to compare with");
        assert_eq!(story.stamp(3 * SECOND, HOUR), story.wall + HOUR + 3 * SECOND);
    }

    #[tokio::test]
    async fn the_first_stamps_wait_for_the_first_comparison() {
        let clock = CommandClock::new(Timestamp::default);
        let began = Instant::now();
        clock.stamp().await;
        assert!(began.elapsed() >= FIRST_COMPARISON_WAIT, "nobody answers");
        let clock = CommandClock::new(Timestamp::default);
        let hour_back = SystemTime::now() - HOUR;
        let (stamp, ()) = tokio::join!(clock.stamp(), async {
            tokio::time::sleep(FIRST_COMPARISON_WAIT / 20).await;
            clock.compare(SystemTime::now(), Instant::now(), vec![hour_back; 2]);
            clock.note_compared();
        });
        assert!(stamp < Timestamp::from(SystemTime::now() - HOUR / 2));
        let began = Instant::now();
        clock.stamp().await;
        assert!(began.elapsed() < FIRST_COMPARISON_WAIT / 2);
    }

    #[tokio::test]
    async fn slow_clock_continues_from_applied_time() {
        let ahead = Timestamp::from(SystemTime::now() + HOUR);
        let clock = CommandClock::new(move || ahead);
        assert_eq!(clock.time_for_clients(), None, "nobody vouches for it");
        clock.note_compared();
        let first = clock.stamp().await;
        assert!(first >= ahead);
        std::thread::sleep(SECOND / 20);
        let time = clock.time_for_clients().unwrap();
        assert!(
            time >= first.plus(SECOND / 80) && time < first.plus(HOUR / 2),
            "it stands still, or leaps: {first:?}, {time:?}"
        );
        assert!(clock.stamp().await >= time);
    }

    #[test]
    fn lagging_clock_does_not_affect_peers() {
        let Trace { clock, wall, now } = Trace::begin();
        for pairs in [1, 2] {
            assert!(!clock.compare(wall, now, [wall - HOUR, wall].repeat(pairs)));
            assert_eq!(clock.anchor.lock().wall, wall);
        }
    }
}
