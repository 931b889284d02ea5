//! Generates the suggestions and caveats of the trade-off analysis.

use quorumfs_api::tradeoffs::{Advice, LatencyMeasurement, Setting};

use super::{Inputs, NANOS_PER_MICRO, SAMPLES_MIN};

pub(super) fn advice(inputs: &Inputs, present: &Setting, alternatives: &[Setting]) -> Vec<Advice> {
    let of_nodes = |nodes: Option<usize>| alternatives.iter().find(|s| Some(s.nodes) == nodes);
    let mut advice = Vec::new();

    let more = [3, 5, 7].into_iter().find(|nodes| *nodes > present.nodes);
    if let Some(more) = of_nodes(more) {
        advice.push(Advice {
            wish: "more failures tolerated".to_string(),
            change: format!("{} nodes instead of {}", more.nodes, present.nodes),
            gain: format!(
                "{} instead of {} nodes may be down or permanently lost",
                more.tolerates.down_for_writes, present.tolerates.down_for_writes
            ),
            cost: format!(
                "more machines, and {} replicas of each chunk instead of {}; small writes: {} instead of {}",
                more.replica_count,
                present.replica_count,
                shown(&more.small_write),
                shown(&present.small_write)
            ),
        });
    }
    // Suggest fewer replicas first, which does not reduce fault tolerance, and otherwise fewer nodes.
    let fewer_replicas = alternatives
        .iter()
        .filter(|s| s.nodes == present.nodes && s.replica_count < present.replica_count)
        .min_by_key(|s| s.replica_count);
    let fewer = [5, 3, 1].into_iter().find(|nodes| *nodes < present.nodes);
    if let Some(fewer) = fewer_replicas.or(of_nodes(fewer)) {
        advice.push(Advice {
            wish: "less disk for each byte".to_string(),
            change: if fewer.nodes == present.nodes {
                fewer.how.clone()
            } else {
                format!("{} nodes instead of {}", fewer.nodes, present.nodes)
            },
            gain: format!(
                "{} times the disk instead of {}",
                fewer.replica_count, present.replica_count
            ),
            cost: if fewer.nodes == present.nodes {
                "a chunk is read from fewer nodes in parallel".to_string()
            } else {
                format!(
                    "only {} instead of {} nodes may be down or permanently lost",
                    fewer.tolerates.down_for_writes, present.tolerates.down_for_writes
                )
            },
        });
    }
    if inputs.log_flushes.count() >= SAMPLES_MIN && inputs.commits.count() >= SAMPLES_MIN {
        let flush = inputs.log_flushes.quantile(0.5);
        let percent = (100 * flush / inputs.commits.quantile(0.5).max(1)).min(100);
        let flush_us = flush / NANOS_PER_MICRO;
        let (change, gain) = match percent {
            40.. => (
                "disks that flush faster (with protection against loss of power), for the data directories",
                format!("up to {percent} % of a commit: a flush of the log takes {flush_us} µs (measured)"),
            ),
            _ => (
                "a faster network between the nodes, or faster CPUs",
                format!(
                    "the flush of the log is only {percent} % of a commit ({flush_us} µs, measured): the rest is network and CPU time"
                ),
            ),
        };
        advice.push(Advice {
            wish: "faster small writes".to_string(),
            change: change.to_string(),
            gain,
            cost: "hardware only; no guarantee is weakened".to_string(),
        });
    }
    advice.push(Advice {
        wish: "applications that wait less for writes".to_string(),
        change: "durability=fsync instead of durability=close: run `quorumfs durability fsync`, then mount again".to_string(),
        gain: "close and namespace calls return once they are ordered; fsync still waits until a quorum has flushed"
            .to_string(),
        cost: "a client crash can lose the last second of changes that were not fsynced, as with a local filesystem".to_string(),
    });
    advice.push(Advice {
        wish: "more concurrent reads".to_string(),
        change: "more nodes, or more memory for the mounts' caches".to_string(),
        gain: "every node serves file data, and cached data needs no node at all".to_string(),
        cost: "disk for each node; names and attributes still come from the leader".to_string(),
    });
    advice
}

pub(super) fn notes(inputs: &Inputs) -> Vec<String> {
    let mut notes = vec![
        "Latencies are measured on this node and exclude the client's network.".to_string(),
        "Estimates for other numbers of nodes assume that nodes are independent and as fast as those measured; they ignore \
         the leader's extra work for more nodes."
            .to_string(),
        "Sums of 99th percentiles are upper bounds.".to_string(),
    ];
    if inputs.commits.count() < SAMPLES_MIN || inputs.to_quorum.count() < SAMPLES_MIN {
        notes.push(
            "Little was written through this node since it started; ask the leader, or try again after more writes."
                .to_string(),
        );
    }
    notes
}

fn shown(figure: &LatencyMeasurement) -> String {
    match (figure.p50_us, figure.p99_us) {
        (Some(p50), Some(p99)) => format!("p50 {p50} µs, p99 {p99} µs"),
        _ => "not known yet".to_string(),
    }
}
