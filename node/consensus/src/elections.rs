//! When this node may stand for election.
//!
//! A voter answers after it has saved its vote, and a candidate that has no answer after 200 to 400 ms stands again, in a new term,
//! for which the answers to the last one do not count. Where a flush takes that long, nobody would ever be elected. So a node that
//! has saved a vote, for itself or for another, does not stand again before a multiple of the time that this took, nor, after some
//! elections without a leader, before a time that grows: the disks of others may be slower than its own.
//!
//! A node whose log waits for space does not stand either: its vote would wait behind the entries, and openraft's only task, which
//! is to purge the log, for the vote.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::log::VoteStep;
use super::options::Timings;
use super::types::Vote;
use super::{Consensus, Ordering};

/// Flushes for which others are given time: the candidate's own, those of the voters, and as much again for delays.
const FLUSHES: u32 = 3;
/// Elections without a leader that are nothing unusual: two candidates at the same time.
const ELECTIONS_USUAL: u32 = 2;
/// The first pause after that; each further one is twice as long.
const PAUSE_MIN: Duration = Duration::from_millis(400);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// What this node knows of the present election.
#[derive(Debug, Default)]
pub struct Elections(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Votes that were saved since there was a leader.
    without_leader: u32,
    /// Before this time this node does not stand; `None` if it may.
    pause: Option<Pause>,
}

#[derive(Debug)]
enum Pause {
    /// While the vote is being saved.
    Saving,
    Until(Instant),
}

impl Elections {
    /// Notes that `vote` is about to be saved.
    pub fn saving(&self, vote: &Vote) {
        let mut state = self.0.lock();
        if vote.is_committed() {
            *state = State::default();
        } else {
            state.without_leader += 1;
            state.pause = Some(Pause::Saving);
        }
    }

    /// Notes that saving the vote took so long.
    pub fn saved(&self, took: Duration) {
        let mut state = self.0.lock();
        if state.pause.is_some() {
            // Two nodes whose disks are alike must not stand together again and again.
            let pause = pause(took, state.without_leader).mul_f64(rand::random_range(1.0..2.0));
            state.pause = (!pause.is_zero()).then(|| Pause::Until(Instant::now() + pause));
        }
    }

    /// Whether this node should wait for the outcome of an election.
    pub fn is_awaited(&self) -> bool {
        match self.0.lock().pause {
            None => false,
            Some(Pause::Saving) => true,
            Some(Pause::Until(end)) => Instant::now() < end,
        }
    }
}

/// Returns the pause after a vote whose saving `took` so long, the last of `without_leader`.
fn pause(took: Duration, without_leader: u32) -> Duration {
    let futile = without_leader.saturating_sub(ELECTIONS_USUAL);
    let longer = match futile.checked_sub(1) {
        Some(doublings) => PAUSE_MIN * (1 << doublings.min(8)),
        None => Duration::ZERO,
    };
    (FLUSHES * took).max(longer).min(PAUSE_MAX)
}

impl Consensus {
    /// Heeds a vote that openraft saves.
    pub(super) fn note_vote(&self, step: VoteStep<'_>) {
        match step {
            VoteStep::Saving(vote) => self.0.elections.saving(vote),
            VoteStep::Saved(took) => self.0.elections.saved(took),
        }
        self.update_election_switch();
    }

    /// Stands for election at the usual pace until there is a leader, however long elections are set to take. Founders begin
    /// together and each votes for itself, so their first election mostly fails.
    pub async fn hasten_first_election(self) {
        loop {
            tokio::time::sleep(Duration::from_millis(Timings::default().election_ms_min)).await;
            if self.metrics().current_leader.is_some() {
                return;
            }
            // With a pre-vote, which deposes nobody.
            if self.may_campaign() && self.0.raft.trigger().elect(true).await.is_err() {
                return;
            }
        }
    }

    /// Tells openraft whether this node may stand for election now. Called again and again, since pauses end.
    pub(super) fn update_election_switch(&self) {
        self.0.raft.runtime_config().elect(self.may_campaign());
    }

    fn may_campaign(&self) -> bool {
        !self.0.stood_down.load(Ordering::Acquire)
            && !self.0.log.waits_for_space()
            && !self.0.elections.is_awaited()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_follows_the_flushes_and_grows_while_there_is_no_leader() {
        let ms = Duration::from_millis;
        assert_eq!(pause(ms(2), 1), ms(6));
        assert_eq!(pause(ms(300), 2), ms(900));
        assert_eq!(pause(ms(2), 3), ms(400));
        assert_eq!(pause(ms(2), 5), ms(1600));
        assert_eq!(pause(ms(2), 100), PAUSE_MAX);
        assert_eq!(pause(ms(60_000), 1), PAUSE_MAX);
    }
}
