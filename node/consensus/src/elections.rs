//! Decides when this node may campaign.
//!
//! A voter responds only after saving its vote. A candidate without responses campaigns again after 200 to
//! 400 ms, in a new term in which the earlier responses do not count. If a flush takes that long, no leader
//! would ever be elected. So after saving a vote for any candidate, a node pauses for a multiple of the time
//! that the save took. After several failed elections it also backs off exponentially, because other nodes
//! may have slower disks.
//!
//! A node whose log is waiting for disk space does not campaign either. Its vote would queue behind the
//! waiting entries and block openraft's only task, which must purge the log to free that space.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_runtime::{Step, StepResult};

use super::Consensus;
use super::log::VoteStep;
use super::types::Vote;

/// The pause, as a multiple of the flush time: one flush for the candidate, one for the voters, and one as a
/// margin.
const FLUSHES: u32 = 3;
/// Number of failed elections before the backoff starts. A split vote between two candidates is normal.
const ELECTIONS_USUAL: u32 = 2;
/// The first backoff; it doubles with each further election.
const PAUSE_MIN: Duration = Duration::from_millis(400);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// This node's election backoff.
#[derive(Debug, Default)]
pub struct Elections(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The number of votes saved since this node last had a leader.
    without_leader: u32,
    /// `None` if this node may campaign.
    pause: Option<Pause>,
}

#[derive(Debug)]
enum Pause {
    /// While the vote is being saved.
    Saving,
    Until(Instant),
}

impl Elections {
    /// Records that `vote` is about to be saved.
    fn saving(&self, vote: &Vote) {
        let mut state = self.0.lock();
        if vote.is_committed() {
            *state = State::default();
        } else {
            state.without_leader += 1;
            state.pause = Some(Pause::Saving);
        }
    }

    /// Records how long saving the vote took.
    pub fn saved(&self, took: Duration) {
        let mut state = self.0.lock();
        if state.pause.is_some() {
            // Jitter keeps two nodes with similar disks from splitting the vote repeatedly.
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

/// Returns the pause after a vote, given the time that saving it `took` and the number of votes since there
/// was a leader.
fn pause(took: Duration, without_leader: u32) -> Duration {
    let futile = without_leader.saturating_sub(ELECTIONS_USUAL);
    let longer = match futile.checked_sub(1) {
        Some(doublings) => PAUSE_MIN * (1 << doublings.min(8)),
        None => Duration::ZERO,
    };
    (FLUSHES * took).max(longer).min(PAUSE_MAX)
}

impl Consensus {
    /// Updates the backoff while openraft saves a vote.
    pub(super) fn note_vote(&self, step: VoteStep<'_>) {
        match step {
            VoteStep::Saving(vote) => self.0.elections.saving(vote),
            VoteStep::Saved(took) => self.0.elections.saved(took),
        }
        self.update_election_switch();
    }

    /// Campaigns unless there is a leader, regardless of the configured election timeout. The initial
    /// members start together and each votes for itself, so their first election usually fails.
    pub async fn hasten_first_election(self) -> StepResult {
        if self.metrics().current_leader.is_some() {
            return Ok(Step::Done);
        }
        // A pre-vote cannot depose an existing leader.
        if self.may_campaign() && self.0.raft.trigger().elect(true).await.is_err() {
            return Ok(Step::Done);
        }
        Ok(Step::Idle)
    }

    /// Tells openraft whether this node may campaign now. Called periodically, because pauses expire.
    pub(super) fn update_election_switch(&self) {
        self.0.raft.runtime_config().elect(self.may_campaign());
    }

    fn may_campaign(&self) -> bool {
        !self.has_stood_down() && !self.0.log.waits_for_space() && !self.0.elections.is_awaited()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_adapts_to_flushes_and_elections() {
        let ms = Duration::from_millis;
        assert_eq!(pause(ms(2), 1), ms(6));
        assert_eq!(pause(ms(300), 2), ms(900));
        assert_eq!(pause(ms(2), 3), ms(400));
        assert_eq!(pause(ms(2), 5), ms(1600));
        assert_eq!(pause(ms(2), 100), PAUSE_MAX);
        assert_eq!(pause(ms(60_000), 1), PAUSE_MAX);
    }
}
