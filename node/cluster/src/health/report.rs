//! Builds the response to `GET /health/status`: this node's probe results, the views of all nodes, and the
//! detected problems.

use std::time::{Duration, Instant, SystemTime};

use itertools::Itertools as _;
use quorumfs_api::health::{
    BeliefReport, ClockState, ClockSummary, HealthReport, HealthState, MergedState, NodeReport, PeerReport,
    ResponseReport, ViewReport,
};
use quorumfs_proto::{Member, NodeId};

use super::HealthMonitor;
use super::merged::{Merged, ProbeResult, View};
use crate::clock::{ClockEstimate, whole_ms};
use quorumfs_runtime::wall_clock::unix_ms_ago;

/// A clock that differs from the median of all members' clocks by more than this is reported, regardless of
/// its NTP state.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);

impl HealthMonitor {
    /// Returns the current report.
    pub fn report(&self) -> HealthReport {
        let now = Instant::now();
        let merged = self.merged(now);
        let partitions = merged.partitions();
        let clock_problems = self.clock_problems(&merged, now);
        let mut problems = merged.unreachable(self.own);
        problems.extend(partitions.iter().chain(&clock_problems).cloned());
        let nodes: Vec<NodeReport> = merged
            .members
            .iter()
            .map(|member| node_report(&merged, *member))
            .collect();
        HealthReport {
            node: self.own.slot,
            healthy: problems.is_empty() && nodes.iter().all(|node| node.state == MergedState::Healthy),
            problems,
            partitions,
            clock_problems,
            probe_interval_ms: whole_ms(self.interval),
            peers: self.peer_reports(now),
            nodes,
            views: merged
                .views
                .iter()
                .map(|(observer, view)| view_report(observer, view))
                .collect(),
            clock: self.clock.report(),
        }
    }

    fn peer_reports(&self, now: Instant) -> Vec<PeerReport> {
        let wall = SystemTime::now();
        let others = self.context.others();
        let clocks = self.clocks_of_others(now);
        let probed = self.probed(|health| Some(health.clone()));
        let peers = self.gossip.lock();
        let ago = |at: Instant| whole_ms(now.saturating_duration_since(at));
        let report = |Member { id, addresses }| {
            let health = probed.get(&id)?;
            let times = &health.times;
            Some(PeerReport {
                slot: id.slot,
                incarnation: format!("{:016x}", id.incarnation),
                grpc_address: addresses.grpc,
                state: health.state,
                since_unix_ms: unix_ms_ago(now.saturating_duration_since(health.since)),
                since_ms_ago: ago(health.since),
                probes: health.probes,
                failures: health.failures,
                failures_in_row: health.failures_in_row,
                last_error: health.last_error.clone(),
                last_success_ms_ago: health.last_success.map(ago),
                probed_us_ms_ago: peers.get(&id).and_then(|peer| peer.probed_us).map(ago),
                response: ResponseReport {
                    count: times.count(),
                    last_us: times.last_us(),
                    mean_us: times.mean_us(),
                    p99_us: times.p99_us(),
                },
                clock_ahead_us: clocks.get(&id).map(|clock| ahead_us(*clock, wall)),
            })
        };
        others.into_iter().filter_map(report).collect()
    }

    fn clock_problems(&self, merged: &Merged, now: Instant) -> Vec<String> {
        let said = merged
            .views
            .iter()
            .filter_map(|(observer, view)| clock_problem(observer.slot, &view.clock));
        let mut problems: Vec<String> = said.collect();
        let mut clocks = self.clocks_of_others(now);
        clocks.insert(self.own, SystemTime::now());
        problems.extend(clocks_apart(&Vec::from_iter(clocks)));
        if let Some(ahead) = self.context.stamps.ahead() {
            problems.push(format!(
                "node {} does not use its clock for timestamps, because it is {} ahead of the other nodes",
                self.own.slot,
                seconds(ahead)
            ));
        }
        problems
    }
}

fn node_report(merged: &Merged, member: NodeId) -> NodeReport {
    let reached_by = merged.observers(member, HealthState::Healthy);
    let not_reached_by = merged.observers(member, HealthState::Unhealthy);
    let state = match (reached_by.len(), not_reached_by.len()) {
        // A single node has no observers. It is serving this request, so it is healthy.
        (0, 0) if merged.members.len() == 1 => MergedState::Healthy,
        (0, 0) => MergedState::Unknown,
        (0, _) => MergedState::Unhealthy,
        (_, 0) => MergedState::Healthy,
        _ => MergedState::Disputed,
    };
    let clock = merged.views.get(&member).map(|view| ClockSummary {
        state: view.clock.state,
        offset_us: view.clock.offset_us,
        uncertainty_us: view.clock.uncertainty_us,
    });
    NodeReport {
        slot: member.slot,
        state,
        reached_by,
        not_reached_by,
        clock,
    }
}

fn view_report(observer: &NodeId, view: &View) -> ViewReport {
    let result = |result: &ProbeResult| BeliefReport {
        slot: result.subject.slot,
        state: result.state,
        since_ms_ago: whole_ms(result.state_age + view.age),
        mean_us: result.mean_us,
        last_error: result.last_error.clone(),
    };
    ViewReport {
        observer: observer.slot,
        age_ms: whole_ms(view.age),
        beliefs: view.results.iter().map(result).collect(),
    }
}

/// Describes the problem with a node's clock, if there is one.
fn clock_problem(slot: u16, clock: &ClockEstimate) -> Option<String> {
    match clock.state {
        ClockState::Off | ClockState::Synchronized => None,
        ClockState::Unsynchronized => {
            let reason = clock
                .reason
                .as_deref()
                .unwrap_or("no NTP server has responded recently");
            Some(format!("the clock of node {slot} is unsynchronized: {reason}"))
        }
        ClockState::Skewed => {
            // The offset is the value to add: negative if the clock is ahead.
            let offset_us = clock.offset_us.unwrap_or_default();
            let side = if offset_us < 0 { "ahead of" } else { "behind" };
            Some(format!(
                "the clock of node {slot} is skewed: {} {side} its NTP server",
                seconds(Duration::from_micros(offset_us.unsigned_abs()))
            ))
        }
    }
}

/// Describes the clocks that are far from the median. With an even number of clocks, the median is the later
/// middle value.
fn clocks_apart(clocks: &[(NodeId, SystemTime)]) -> Vec<String> {
    let Some(median) = clocks
        .iter()
        .map(|(_, clock)| *clock)
        .sorted()
        .nth(clocks.len() / 2)
    else {
        return Vec::new();
    };
    let problem = |(node, clock): &(NodeId, SystemTime)| {
        let (apart, side) = match clock.duration_since(median) {
            Ok(ahead) => (ahead, "ahead of"),
            Err(behind) => (behind.duration(), "behind"),
        };
        (apart > CLOCK_SKEW_MAX).then(|| {
            format!(
                "the clock of node {} is {} {side} the median of the nodes' clocks",
                node.slot,
                seconds(apart)
            )
        })
    };
    clocks.iter().filter_map(problem).collect()
}

fn ahead_us(clock: SystemTime, of: SystemTime) -> i64 {
    let whole_us = |duration: Duration| i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
    match clock.duration_since(of) {
        Ok(ahead) => whole_us(ahead),
        Err(behind) => -whole_us(behind.duration()),
    }
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_far_from_the_median_is_named_with_its_side() {
        let now = SystemTime::now();
        let node = |slot| NodeId { slot, incarnation: 1 };
        let hour = Duration::from_secs(3600);
        assert!(clocks_apart(&[]).is_empty());
        assert!(clocks_apart(&[(node(1), now)]).is_empty());
        let near = now + Duration::from_millis(900);
        assert!(clocks_apart(&[(node(1), now), (node(2), near), (node(3), now)]).is_empty());
        assert_eq!(
            clocks_apart(&[(node(1), now), (node(2), now + hour), (node(3), now)]),
            ["the clock of node 2 is 3600.0 s ahead of the median of the nodes' clocks"]
        );
        assert_eq!(
            clocks_apart(&[(node(1), now), (node(2), now - hour), (node(3), now)]),
            ["the clock of node 2 is 3600.0 s behind the median of the nodes' clocks"]
        );
    }

    #[test]
    fn clocks_that_are_skewed_or_unsynchronized_are_named() {
        let skewed = |offset_us| ClockEstimate {
            state: ClockState::Skewed,
            offset_us: Some(offset_us),
            uncertainty_us: Some(10),
            reason: None,
        };
        let problem = |clock| clock_problem(2, &clock);
        assert_eq!(
            problem(skewed(-5_000_000)).unwrap(),
            "the clock of node 2 is skewed: 5.0 s ahead of its NTP server"
        );
        assert_eq!(
            problem(skewed(1_500_000)).unwrap(),
            "the clock of node 2 is skewed: 1.5 s behind its NTP server"
        );
        assert_eq!(problem(ClockEstimate::default()), None);
        let silent = ClockEstimate {
            state: ClockState::Unsynchronized,
            reason: Some("no response".to_string()),
            ..ClockEstimate::default()
        };
        assert!(problem(silent).unwrap().ends_with("unsynchronized: no response"));
    }
}
