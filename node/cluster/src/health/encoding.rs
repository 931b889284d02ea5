//! The encoding of views in probes. Received views are bounded and validated here, once.

use std::time::Duration;

use quorumfs_api::health::{ClockState, HealthState};
use quorumfs_proto::NodeId;
use quorumfs_wire as wire;

use super::merged::{ProbeResult, View};
use crate::clock::{ClockEstimate, whole_ms};
use crate::replication::peer_health::Streak;
use crate::replication::rpc::without_errno;

/// Maximum number of views in one message. It keeps a probe far below the message size limit, even in the
/// largest cluster.
pub const VIEWS_MAX: usize = 16;
/// Maximum number of results in one view: one per possible slot.
const RESULTS_MAX: usize = 255;
/// Maximum length of a received reason, in characters.
const REASON_CHARS_MAX: usize = 500;

/// Decodes a node's ID; `None` if it is not valid.
pub fn node_from_wire(node: Option<&wire::NodeRef>) -> Option<NodeId> {
    let node = node?;
    let slot = u16::try_from(node.slot).ok().filter(|slot| *slot > 0)?;
    Some(NodeId {
        slot,
        incarnation: node.incarnation,
    })
}

/// Encodes the view of `observer`.
pub fn view_to_wire(observer: NodeId, view: &View) -> wire::HealthView {
    let results = view.results.iter().take(RESULTS_MAX);
    wire::HealthView {
        observer: Some(observer.into()),
        age_ms: whole_ms(view.age),
        beliefs: results.map(result_to_wire).collect(),
        clock: Some(clock_to_wire(&view.clock)),
    }
}

/// Decodes a view and its observer; `None` if the observer is missing or invalid.
pub fn view_from_wire(view: &wire::HealthView) -> Option<(NodeId, View)> {
    let observer = node_from_wire(view.observer.as_ref())?;
    let results = view.beliefs.iter().take(RESULTS_MAX);
    let decoded = View {
        results: results.filter_map(result_from_wire).collect(),
        clock: view.clock.as_ref().map(clock_from_wire).unwrap_or_default(),
        age: Duration::from_millis(view.age_ms),
    };
    Some((observer, decoded))
}

fn result_to_wire(result: &ProbeResult) -> wire::HealthBelief {
    let state = match result.state {
        HealthState::Unknown => wire::HealthState::Unspecified,
        HealthState::Healthy => wire::HealthState::Healthy,
        HealthState::Unhealthy => wire::HealthState::Unhealthy,
    };
    wire::HealthBelief {
        subject: Some(result.subject.into()),
        state: state.into(),
        state_age_ms: whole_ms(result.state_age),
        last_error: result.last_error.clone().unwrap_or_default(),
        mean_us: result.mean_us.unwrap_or_default(),
        streak_first_ms: whole_ms(result.streak.first_age),
        streak_last_ms: whole_ms(result.streak.last_age),
    }
}

fn result_from_wire(result: &wire::HealthBelief) -> Option<ProbeResult> {
    let state = match result.state() {
        wire::HealthState::Unspecified => HealthState::Unknown,
        wire::HealthState::Healthy => HealthState::Healthy,
        wire::HealthState::Unhealthy => HealthState::Unhealthy,
    };
    Some(ProbeResult {
        subject: node_from_wire(result.subject.as_ref())?,
        state,
        state_age: Duration::from_millis(result.state_age_ms),
        last_error: words(&result.last_error),
        mean_us: (result.mean_us > 0).then_some(result.mean_us),
        streak: Streak {
            first_age: Duration::from_millis(result.streak_first_ms),
            last_age: Duration::from_millis(result.streak_last_ms),
        },
    })
}

fn clock_to_wire(clock: &ClockEstimate) -> wire::ClockBelief {
    let state = match clock.state {
        ClockState::Off => wire::ClockState::Off,
        ClockState::Unsynchronized => wire::ClockState::Unsynchronized,
        ClockState::Synchronized => wire::ClockState::Synchronized,
        ClockState::Skewed => wire::ClockState::Skewed,
    };
    wire::ClockBelief {
        state: state.into(),
        offset_us: clock.offset_us.unwrap_or_default(),
        uncertainty_us: clock.uncertainty_us.unwrap_or_default(),
        reason: clock.reason.clone().unwrap_or_default(),
    }
}

fn clock_from_wire(clock: &wire::ClockBelief) -> ClockEstimate {
    let state = match clock.state() {
        wire::ClockState::Unspecified | wire::ClockState::Off => ClockState::Off,
        wire::ClockState::Unsynchronized => ClockState::Unsynchronized,
        wire::ClockState::Synchronized => ClockState::Synchronized,
        wire::ClockState::Skewed => ClockState::Skewed,
    };
    let known = matches!(state, ClockState::Synchronized | ClockState::Skewed);
    ClockEstimate {
        state,
        offset_us: known.then_some(clock.offset_us),
        uncertainty_us: known.then_some(clock.uncertainty_us),
        reason: words(&clock.reason),
    }
}

fn words(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| without_errno(text).chars().take(REASON_CHARS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn view_encoding_round_trips() {
        let node = |slot| NodeId {
            slot,
            incarnation: 7 + u64::from(slot),
        };
        let result = |slot, state, last_error: Option<&str>, mean_us| ProbeResult {
            subject: node(slot),
            state,
            state_age: Duration::from_millis(1234),
            last_error: last_error.map(ToString::to_string),
            mean_us,
            streak: Streak {
                first_age: Duration::from_millis(1200),
                last_age: Duration::from_millis(34),
            },
        };
        let view = View {
            results: vec![
                result(2, HealthState::Healthy, None, Some(250)),
                result(3, HealthState::Unhealthy, Some("refused"), None),
                result(4, HealthState::Unknown, None, None),
            ],
            clock: ClockEstimate {
                state: ClockState::Skewed,
                offset_us: Some(-3_000_000),
                uncertainty_us: Some(80),
                reason: None,
            },
            age: Duration::from_millis(17),
        };
        let wire = view_to_wire(node(1), &view);
        assert_eq!(view_from_wire(&wire), Some((node(1), view)));
        let nameless = wire::HealthView {
            observer: None,
            ..wire
        };
        assert_eq!(view_from_wire(&nameless), None);
    }
}
