//! Describes a rebalance and the absent members for administrators.
//!
//! Every node derives this from its own table and the members' reports, without asking the leader. No change
//! of the table depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorumfs_api::membership::RebalanceProgress;
use quorumfs_node_cluster::replication::report::MemberState;
use quorumfs_planner::balance::{Conditions, lost_replicas, transfers};
use quorumfs_planner::departure::has_groups;
use quorumfs_proto::layout::{GroupId, MemberRecord, Participation, Slot};

use super::{Outlook, Rebalancer, Reports};

/// A shorter silence is probably a restart, and gets no notice.
const NOTICE_AFTER: Duration = Duration::from_secs(5);
/// A step that has not advanced for this long is reported as waiting.
const STANDSTILL: Duration = Duration::from_secs(60);

/// Follows the remaining work, which is measured in groups so that new writes do not look like a setback.
#[derive(Default)]
pub(super) struct Meter {
    /// The groups of the current step.
    step: BTreeSet<GroupId>,
    /// The receivers that have reported missing chunks in this step. Until a receiver does, its report
    /// predates the step.
    started: BTreeSet<Slot>,
    /// The largest amount of remaining work.
    total: f64,
    /// The time and the remaining work from which the rate is measured.
    origin: Option<(Instant, f64)>,
    /// The time and the remaining work at the latest advance.
    advance: Option<(Instant, f64)>,
}

impl Meter {
    /// Returns the groups' worth of the current step that has arrived.
    fn arrived(&mut self, outlook: &Outlook, reports: &Reports, group_bytes: f64) -> f64 {
        let table = &outlook.table;
        if !table.plan.keys().eq(&self.step) {
            self.step = table.plan.keys().copied().collect();
            self.started = BTreeSet::new();
            self.advance = None;
        }
        let mut planned = BTreeMap::<Slot, f64>::new();
        for (id, new) in &table.plan {
            transfers(&table.groups[usize::from(*id)], new)
                .for_each(|(slot, gain)| *planned.entry(slot).or_default() += gain);
        }
        let arrived = planned.into_iter().filter_map(|(slot, planned)| {
            let report = &reports.get(&slot)?.as_ref()?.said;
            if report.bytes_missing > 0 && report.applied_index >= table.epoch {
                self.started.insert(slot);
            }
            let missing = report.bytes_missing as f64 / group_bytes.max(1.0);
            self.started
                .contains(&slot)
                .then_some((planned - missing).max(0.0))
        });
        arrived.sum()
    }

    /// Returns how long the remaining work has not decreased.
    fn standstill(&mut self, now: Instant, remaining: f64) -> Duration {
        let since = self
            .advance
            .filter(|(_, before)| remaining >= *before)
            .map_or(now, |(since, _)| since);
        self.advance = Some((since, remaining));
        now - since
    }

    /// Records the remaining work, and returns the seconds that it takes at the mean rate since the last
    /// wait.
    fn estimate(&mut self, now: Instant, remaining: f64, is_waiting: bool) -> Option<u64> {
        self.total = self.total.max(remaining);
        self.origin
            .take_if(|(_, before)| is_waiting || remaining > *before);
        let (since, before) = *self.origin.get_or_insert((now, remaining));
        (remaining < before)
            .then(|| ((now - since).as_secs_f64() * remaining / (before - remaining)).ceil() as u64)
    }
}

impl Rebalancer {
    /// Returns the state of the rebalance, or `None` if there is nothing to move.
    pub fn progress(&self) -> Option<RebalanceProgress> {
        let outlook = self.latest_outlook()?;
        if outlook.is_at_rest && outlook.stranded.is_empty() {
            *self.meter.lock() = Meter::default();
            return None;
        }
        let table = &outlook.table;
        let reports = self.reports();
        let group_bytes = self.group_bytes();
        let conditions = self.conditions(table, &reports);
        let mut progress = RebalanceProgress {
            groups_moving: table.plan.len(),
            ..RebalanceProgress::default()
        };
        let mut remaining = 0.0;
        let mut receivers = BTreeSet::new();
        for (id, (old, new)) in (0..).zip(table.groups.iter().zip(&outlook.target)) {
            let is_stranded = !new.slots.is_disjoint(&outlook.stranded);
            progress.groups_to_move += usize::from(old != new || table.plan.contains_key(&id) || is_stranded);
            progress.groups_degraded +=
                usize::from(lost_replicas(table, &outlook.goal, &conditions.silent, old) > 0);
            for (slot, gain) in transfers(old, new) {
                remaining += gain;
                receivers.insert(slot);
            }
        }
        let mut meter = self.meter.lock();
        let now = Instant::now();
        let remaining = f64::max(remaining - meter.arrived(&outlook, &reports, group_bytes), 0.0);
        let standstill = meter.standstill(now, remaining);
        if table.plan.is_empty() {
            progress.waiting_for = obstacle(&outlook, &receivers, &conditions, &reports);
        } else if standstill >= STANDSTILL {
            progress.waiting_for = Some(
                "no data is arriving at the new holders: \
                 start the nodes that are down, and check the disks and links"
                    .to_string(),
            );
        }
        progress.seconds_to_go = meter.estimate(now, remaining, progress.waiting_for.is_some());
        progress.bytes_to_move = (remaining * group_bytes) as u64;
        progress.bytes_moved = ((meter.total - remaining) * group_bytes) as u64;
        Some(progress)
    }

    /// Returns the remaining seconds of a member's maintenance.
    pub fn maintenance_s(&self, record: &MemberRecord) -> Option<u64> {
        let until_s = record.maintenance_until_s?;
        let now_s = self.context.stamps.now().seconds;
        (until_s > now_s).then(|| until_s.abs_diff(now_s))
    }

    /// Returns a sentence for each member that is silent, out or in maintenance, about what happens to its
    /// data.
    pub fn notices(&self) -> Vec<String> {
        let Some(outlook) = self.latest_outlook().filter(|outlook| !outlook.table.is_paused()) else {
            let is_delayed = self.health.members().iter().any(MemberState::is_unreachable);
            return Vec::from_iter(is_delayed.then(|| {
                "zones, weights and automatic rebuilds take effect once all members have responded: start, replace or \
                 remove the missing nodes"
                    .to_string()
            }));
        };
        let table = &outlook.table;
        let awaited = self.context.placement.quorum().awaited();
        let members = table.members.iter().filter(|(slot, _)| !awaited.contains(slot));
        let notices = members.filter_map(|(&slot, record)| {
            let silence = self.absences.lock().silence(slot);
            if let Some(seconds) = self.maintenance_s(record) {
                return Some(format!(
                    "node {slot} is in maintenance for another {}; end it with `quorumfs members maintenance {slot} --end`",
                    in_words(seconds)
                ));
            }
            Some(match (record.participation, table.settings.rebuild_after_s()) {
                (Participation::Out, _) if has_groups(table, slot) => format!("node {slot} is out, and its data is being \
                     rebuilt on the other members"),
                (Participation::Out, _) => format!("node {slot} is out, and no data is assigned to it: \
                     start it, or run `quorumfs members remove {slot}`"),
                _ if silence < NOTICE_AFTER || !record.takes_groups() => return None,
                _ if !outlook.goal.can_spare(table, slot) => format!("the other members are too few to rebuild the data of node {slot}: \
                     start it, or add a node"),
                (_, None) => format!("the data of node {slot} is not rebuilt automatically; `quorumfs layout rebuild-after` changes that"),
                (_, Some(limit_s)) => match u64::from(limit_s).saturating_sub(silence.as_secs()) {
                    0 => format!("the data of node {slot} is next to be rebuilt"),
                    seconds => format!(
                        "the data of node {slot} will be rebuilt on the other members in {}; \
                         for planned work, run `quorumfs members maintenance {slot}`",
                        in_words(seconds)
                    ),
                },
            })
        });
        notices.collect()
    }
}

/// Returns why no step can be planned, or `None` if the leader is only between two steps.
fn obstacle(
    outlook: &Outlook,
    receivers: &BTreeSet<Slot>,
    conditions: &Conditions,
    reports: &Reports,
) -> Option<String> {
    let blocked = conditions.blocked(&outlook.table);
    let Some(slot) = receivers.intersection(&blocked).next() else {
        if !outlook.is_at_rest {
            return None;
        }
        let slot = outlook.stranded.first()?;
        return Some(format!(
            "no other member can take the data of node {slot}: add a node, or start or remove the nodes that are out"
        ));
    };
    Some(match reports.get(slot) {
        Some(Some(report)) if report.space.has_space() && !report.participates() => {
            format!("node {slot} does not follow the log yet")
        }
        Some(Some(_)) => format!(
            "node {slot} would be more than 90 % full: add a disk or a node, or delete files or snapshots"
        ),
        _ => format!("node {slot} does not respond: start it, or remove it"),
    })
}

fn in_words(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} minutes", seconds.div_ceil(60)),
        _ => format!("{} hours", (seconds + 1800) / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_leaves_out_the_time_spent_waiting() {
        let mut meter = Meter::default();
        let start = Instant::now();
        let mut at = |seconds, remaining, is_waiting| {
            meter.estimate(start + Duration::from_secs(seconds), remaining, is_waiting)
        };
        assert_eq!(at(0, 100.0, false), None);
        assert_eq!(at(10, 80.0, false), Some(40));
        assert_eq!(at(5000, 80.0, true), None);
        assert_eq!(at(5010, 60.0, false), Some(30));
    }
}
