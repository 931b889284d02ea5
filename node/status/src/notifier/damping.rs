//! Decides when the difference between the current problems and the announced ones is worth a message. Counts
//! ticks, and does no I/O.
//!
//! Invariants:
//! - A problem causes a message once it has been present for [`SETTLE_TICKS`] longer than absent, and again
//!   if it becomes severe.
//! - Its end is announced after an unbroken absence. Each recurrence lengthens that wait, so flapping never
//!   delays bad news.

use std::collections::BTreeMap;

use super::message::{Change, Changes};
use crate::cluster_health::Alert;

/// Long enough for a restart or an election to pass unannounced, and for the nodes to agree on the sender.
pub(super) const SETTLE_TICKS: u32 = 30;
/// The absence after which a problem has ended, by the number of times that it has ended before.
const END_TICKS: [u32; 3] = [SETTLE_TICKS, 600, 3_600];
/// The absence after which a problem no longer counts as recurring.
const FORGET_TICKS: u32 = 86_400;
/// Maximum number of problems that are considered, which bounds the size of the ledger.
const PROBLEMS_MAX: usize = 64;

#[derive(Default)]
struct Topic {
    /// Rises while the problem is news, and falls otherwise.
    new_ticks: u32,
    absent_ticks: u32,
    is_announced: bool,
    endings: usize,
}

/// The recent past of each problem.
#[derive(Default)]
pub(super) struct Damping {
    topics: BTreeMap<String, Topic>,
    current: Vec<Alert>,
}

impl Damping {
    /// Records one tick. `is_visible` tells whether this node would see a problem if it still existed.
    pub fn observe(&mut self, problems: &[Alert], announced: &[Alert], is_visible: impl Fn(&Alert) -> bool) {
        self.current.clear();
        for problem in problems.iter().take(PROBLEMS_MAX) {
            match self.current.iter_mut().find(|other| other.topic == problem.topic) {
                Some(first) if first.text == problem.text => {}
                Some(first) => first.text += &format!("; {}", problem.text),
                None => self.current.push(problem.clone()),
            }
        }
        for problem in self.current.iter().chain(announced) {
            self.topics.entry(problem.topic.clone()).or_default();
        }
        self.topics.retain(|name, topic| {
            let now = find(&self.current, name);
            let before = find(announced, name);
            topic.endings += usize::from(topic.is_announced && before.is_none());
            // A node that returns has not seen its own absence, so only the time since it learned of a
            // problem counts.
            if before.is_some() && !topic.is_announced {
                topic.absent_ticks = 0;
            }
            topic.is_announced = before.is_some();
            topic.new_ticks = match now {
                Some(now) if is_news(now, announced) => (topic.new_ticks + 1).min(SETTLE_TICKS),
                Some(_) => 0,
                None => topic.new_ticks.saturating_sub(1),
            };
            let is_absent = now.is_none() && before.is_none_or(&is_visible);
            topic.absent_ticks = if is_absent { topic.absent_ticks + 1 } else { 0 };
            topic.absent_ticks < FORGET_TICKS
        });
    }

    /// If a message is due, applies its changes to `announced` and returns them.
    pub fn announce(&self, announced: &mut Vec<Alert>) -> Option<Changes> {
        let has_begun = |problem: &Alert| {
            let topic = self.topics.get(&problem.topic);
            is_news(problem, announced) && topic.is_some_and(|topic| topic.new_ticks >= SETTLE_TICKS)
        };
        let has_ended = |problem: &Alert, early_ticks: u32| {
            self.topics.get(&problem.topic).is_some_and(|topic| {
                topic.absent_ticks + early_ticks >= END_TICKS[topic.endings.min(END_TICKS.len() - 1)]
            })
        };
        if !self.current.iter().any(has_begun) && !announced.iter().any(|problem| has_ended(problem, 0)) {
            return None;
        }
        // The effects of one incident end within a few ticks, and belong in one message.
        let early_ticks = SETTLE_TICKS * 2 / 3;
        // The message shows the current state, so it announces even the youngest causes. Otherwise their end
        // would go unreported.
        let mut next = self.current.clone();
        next.retain(|problem| is_news(problem, announced));
        let mut changes = Changes::default();
        for problem in &next {
            changes.add(Change::New, problem.problem());
        }
        for problem in announced.iter() {
            if has_ended(problem, early_ticks) {
                changes.add(Change::Ended, problem.problem());
            } else if find(&next, &problem.topic).is_none() {
                let now = find(&self.current, &problem.topic);
                let mut ongoing = now.unwrap_or(problem).problem();
                if now.is_none() {
                    ongoing.text += " (not seen at present)";
                }
                changes.add(Change::Ongoing, ongoing);
                next.push(problem.clone());
            }
        }
        next.truncate(2 * PROBLEMS_MAX);
        *announced = next;
        Some(changes)
    }
}

fn find<'a>(problems: &'a [Alert], topic: &str) -> Option<&'a Alert> {
    problems.iter().find(|problem| problem.topic == topic)
}

fn is_news(problem: &Alert, announced: &[Alert]) -> bool {
    find(announced, &problem.topic).is_none_or(|before| problem.is_severe && !before.is_severe)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ticks that cause a message. `severity` says whether the problem exists in a tick, and
    /// whether it is severe.
    fn messages(severity: fn(u32) -> Option<bool>, is_visible: fn(u32) -> bool) -> Vec<u32> {
        let mut damping = Damping::default();
        let mut announced = Vec::new();
        let is_due = |tick: &u32| {
            let problem = severity(*tick).map(|is_severe| Alert {
                is_severe,
                text: tick.to_string(),
                ..Alert::default()
            });
            damping.observe(problem.as_slice(), &announced, |_| is_visible(*tick));
            damping.announce(&mut announced).is_some()
        };
        (0..5_000).filter(is_due).collect()
    }

    #[test]
    fn each_stage_is_announced_once() {
        assert_eq!(
            messages(|tick| (tick < 200).then_some(tick >= 100), |_| true),
            [29, 129, 229]
        );
    }

    #[test]
    fn flapping_is_damped() {
        assert!(messages(|tick| (tick % 100 < 20).then_some(false), |_| true).is_empty());
        assert_eq!(
            messages(|tick| (tick % 10 < 8).then_some(false), |_| true).len(),
            1
        );
        assert_eq!(
            messages(|tick| (tick % 100 < 50).then_some(false), |_| true),
            [29, 79, 129]
        );
    }

    #[test]
    fn a_hidden_problem_has_not_ended() {
        assert_eq!(
            messages(|tick| (tick < 50).then_some(false), |tick| tick >= 900),
            [29, 929]
        );
    }
}
