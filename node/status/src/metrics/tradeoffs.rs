//! `GET /metrics/tradeoffs`: compares the current replication setting with alternatives, and suggests
//! changes.
//!
//! [`analyse`] is a pure function of the measurements. Every number states its basis, and whether it was
//! measured, estimated or known by construction. The estimates work as follows:
//!
//! - **Time to a quorum.** Nodes are assumed to be independent and as fast as the measured ones. The time
//!   until a quorum has a chunk on disk then follows from the distributions of local and remote replica
//!   writes ([`quorum_time`]). This ignores slower nodes, and contention between nodes that share machines or
//!   a network.
//! - **Commit latency** scales with the time to a quorum.
//! - **Without flushes**, a write is faster by the duration of one flush.

use quorumfs_api::tradeoffs::{
    Advice, LatencyMeasurement, Measurement, Setting, Source, Tolerance, Tradeoffs,
};
use quorumfs_proto::measure::HistogramSnapshot;

/// Minimum number of samples for an estimate.
const SAMPLES_MIN: u64 = 20;
/// Size of the small file whose write is estimated, in bytes.
const SMALL_FILE_BYTES: u32 = 16 << 10;
const NANOS_PER_MICRO: u64 = 1_000;
/// Number of bisection steps for a quantile, which gives a precision of one millionth of the longest time.
const SEARCH_STEPS: u32 = 20;

/// The measurements; times in nanoseconds.
#[derive(Clone, Debug)]
pub struct Inputs {
    /// Number of voters.
    pub nodes: usize,
    /// The configured number of replicas.
    pub replicas: u8,
    /// Maximum size of inline data in a command, in bytes.
    pub inline_bytes_max: u32,
    /// Time from a command's proposal to its result.
    pub commits: HistogramSnapshot,
    /// Durations of flushes of the log.
    pub log_flushes: HistogramSnapshot,
    /// Durations of flushes of the chunk store.
    pub content_flushes: HistogramSnapshot,
    /// Time until a chunk was on a quorum.
    pub to_quorum: HistogramSnapshot,
    /// Time until a chunk was on this node's disk.
    pub own_replicas: HistogramSnapshot,
    /// Time until a chunk was on another node's disk.
    pub peer_replicas: HistogramSnapshot,
    /// Durations of lookups and other metadata queries.
    pub metadata_reads: HistogramSnapshot,
    /// Durations of reads of ranges of chunks.
    pub content_reads: HistogramSnapshot,
    /// Bytes of chunks that clients sent.
    pub brought_bytes: u64,
    /// Bytes of the replicas written for those chunks.
    pub copied_bytes: u64,
    /// Usable free space of the cluster, in bytes.
    pub available_bytes: u64,
}

/// The parameters of a setting to evaluate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Choice {
    nodes: usize,
    copies: usize,
    quorum: usize,
    flush: bool,
    inline_bytes_max: u32,
}

impl Choice {
    /// Returns the cluster's usable capacity as a multiple of one node's disk.
    fn spread(self) -> f64 {
        self.nodes as f64 / self.copies as f64
    }
}

fn majority(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// Returns the number of replicas, as [`quorumfs_node_cluster::replication::placement::Layout`] does.
fn replicas_among(nodes: usize, replicas: u8) -> usize {
    usize::from(replicas).max(majority(nodes)).min(nodes)
}

/// Analyses the current setting and others, given `inputs`.
pub fn analyse(inputs: &Inputs) -> Tradeoffs {
    let now = Choice {
        nodes: inputs.nodes,
        copies: replicas_among(inputs.nodes, inputs.replicas),
        quorum: majority(inputs.nodes),
        flush: true,
        inline_bytes_max: inputs.inline_bytes_max,
    };
    let present = evaluate(inputs, now, now, "as it is", "the current configuration");
    let mut alternatives = Vec::new();
    let mut add = |choice, name: &str, how: &str| alternatives.push(evaluate(inputs, now, choice, name, how));
    for nodes in [1, 3, 5, 7].into_iter().filter(|nodes| *nodes != now.nodes) {
        let choice = Choice {
            nodes,
            copies: replicas_among(nodes, inputs.replicas),
            quorum: majority(nodes),
            ..now
        };
        let how = "add or remove members; --members sets only the initial ones";
        let name = match nodes {
            1 => "1 node".to_string(),
            _ => format!("{nodes} nodes"),
        };
        add(choice, &name, how);
    }
    for copies in (now.quorum..=now.nodes.min(u8::MAX.into())).filter(|copies| *copies != now.copies) {
        let how = format!("POST /membership/replicas with {{\"replicas\": {copies}}}");
        let name = format!("each chunk on {copies} nodes");
        add(Choice { copies, ..now }, &name, &how);
    }
    if now.nodes > 1 {
        let all = Choice {
            quorum: now.nodes,
            copies: now.nodes,
            ..now
        };
        let how = "not offered: one node that is down would stop all writes";
        add(all, "acknowledged by all nodes", how);
        let one = Choice { quorum: 1, ..now };
        let how = "not offered: the loss of one node would lose acknowledged writes";
        add(one, "acknowledged by one node", how);
    }
    let unflushed = Choice { flush: false, ..now };
    let how = "not offered: a power loss would lose acknowledged writes; with the mount option durability=fsync, applications wait only in fsync";
    add(unflushed, "without flushes", how);
    for inline_bytes_max in [0, 4 << 10, 128 << 10] {
        let choice = Choice {
            inline_bytes_max,
            ..now
        };
        let name = format!("content of up to {} KiB inside commands", inline_bytes_max >> 10);
        let how = "a compile-time constant (INLINE_BYTES_MAX) that must be changed on all nodes and mounts";
        add(choice, &name, how);
    }
    Tradeoffs {
        advice: advice(inputs, &present, &alternatives),
        present,
        alternatives,
        notes: notes(inputs),
    }
}

fn evaluate(inputs: &Inputs, now: Choice, choice: Choice, name: &str, how: &str) -> Setting {
    let Choice {
        nodes,
        copies,
        quorum,
        ..
    } = choice;
    let commit = commit_latency(inputs, now, choice);
    let to_quorum = quorum_latency(inputs, now, choice);
    let is_inline = SMALL_FILE_BYTES <= choice.inline_bytes_max;
    let with_chunk = preceded_by(&commit, &to_quorum);
    let is_measured = |snapshot: &HistogramSnapshot, what: &str| {
        let measured = measured(snapshot, what);
        if choice == now || measured.source == Source::Unknown {
            measured
        } else {
            LatencyMeasurement {
                source: Source::Estimated,
                basis: format!(
                    "as measured now ({}): a single node serves each read",
                    measured.basis
                ),
                ..measured
            }
        }
    };
    let small_writes = if is_inline { nodes + copies } else { copies };
    Setting {
        name: name.to_string(),
        nodes,
        replica_count: copies,
        quorum,
        flush: choice.flush,
        inline_bytes_max: choice.inline_bytes_max,
        how: how.to_string(),
        tolerates: Tolerance {
            down_for_writes: nodes - quorum.max(majority(nodes)),
            down_for_reads: nodes - majority(nodes),
            lost_permanently: quorum - 1,
            power_loss_everywhere: choice.flush,
        },
        small_write: if is_inline { commit } else { with_chunk.clone() },
        chunk_write: with_chunk,
        metadata_read: is_measured(&inputs.metadata_reads, "metadata queries"),
        content_read: is_measured(&inputs.content_reads, "ranges of chunks"),
        space_factor: space_factor(inputs, now, choice),
        small_write_factor: Measurement {
            value: Some(small_writes as f64),
            unit: "factor",
            source: Source::Known,
            basis: if is_inline {
                format!("{nodes} nodes write it to their log, and {copies} keep it in their chunk store")
            } else {
                format!("{copies} nodes write it to their chunk store")
            },
        },
        available: Measurement {
            value: Some(inputs.available_bytes as f64 * choice.spread() / now.spread()),
            unit: "bytes",
            source: if choice == now {
                Source::Measured
            } else {
                Source::Estimated
            },
            basis: format!(
                "limited by the fullest node, because each holds {copies}/{nodes} of the data; assumes nodes of equal size"
            ),
        },
    }
}

fn space_factor(inputs: &Inputs, now: Choice, choice: Choice) -> Measurement {
    if (choice.nodes, choice.copies) == (now.nodes, now.copies) && inputs.brought_bytes > 0 {
        let factor = inputs.copied_bytes as f64 / inputs.brought_bytes as f64;
        return Measurement {
            value: Some(factor),
            unit: "factor",
            source: Source::Measured,
            basis: format!(
                "{} bytes copied for {} bytes received; recovery replaces failed replicas later",
                inputs.copied_bytes, inputs.brought_bytes
            ),
        };
    }
    Measurement {
        value: Some(choice.copies as f64),
        unit: "factor",
        source: Source::Known,
        basis: format!("{} of {} nodes hold each chunk", choice.copies, choice.nodes),
    }
}

fn unknown(why: String) -> LatencyMeasurement {
    LatencyMeasurement {
        p50_us: None,
        p99_us: None,
        source: Source::Unknown,
        basis: why,
    }
}

/// Adds the latency of a preceding step. Summing the 99th percentiles gives a conservative estimate.
fn preceded_by(last: &LatencyMeasurement, first: &LatencyMeasurement) -> LatencyMeasurement {
    let sum = |a: Option<u64>, b: Option<u64>| Some(a? + b?);
    let source = match (last.source, first.source) {
        (Source::Unknown, _) | (_, Source::Unknown) => Source::Unknown,
        _ => Source::Estimated,
    };
    LatencyMeasurement {
        p50_us: sum(last.p50_us, first.p50_us),
        p99_us: sum(last.p99_us, first.p99_us),
        source,
        basis: format!("{}, preceded by {}", last.basis, first.basis),
    }
}

fn measured(snapshot: &HistogramSnapshot, what: &str) -> LatencyMeasurement {
    if snapshot.count() < SAMPLES_MIN {
        return unknown(format!(
            "{} {what} so far, {SAMPLES_MIN} are needed",
            snapshot.count()
        ));
    }
    LatencyMeasurement {
        p50_us: Some(snapshot.quantile(0.50) / NANOS_PER_MICRO),
        p99_us: Some(snapshot.quantile(0.99) / NANOS_PER_MICRO),
        source: Source::Measured,
        basis: format!("{} {what}", snapshot.count()),
    }
}

/// Derives an estimate from `figure` by applying `change(quantile, ns)` to its median and its 99th
/// percentile.
fn changed(
    figure: LatencyMeasurement,
    basis: &str,
    change: impl Fn(f64, u64) -> Option<u64>,
) -> LatencyMeasurement {
    if figure.source == Source::Unknown {
        return figure;
    }
    let apply =
        |quantile, micros: Option<u64>| Some(change(quantile, micros? * NANOS_PER_MICRO)? / NANOS_PER_MICRO);
    let p50_us = apply(0.50, figure.p50_us);
    let p99_us = apply(0.99, figure.p99_us);
    if p50_us.is_none() || p99_us.is_none() {
        return unknown(format!(
            "{basis}: fewer than {SAMPLES_MIN} replica writes were measured on other nodes"
        ));
    }
    LatencyMeasurement {
        p50_us,
        // The quantiles are transformed separately, so ensure that p99 stays at or above p50.
        p99_us: p99_us.max(p50_us),
        source: Source::Estimated,
        basis: format!("{}; {basis}", figure.basis),
    }
}

fn commit_latency(inputs: &Inputs, now: Choice, choice: Choice) -> LatencyMeasurement {
    let mut figure = measured(&inputs.commits, "commits");
    if (choice.nodes, choice.quorum) != (now.nodes, now.quorum) {
        let basis = format!(
            "scaled by the time to reach {} of {} nodes, relative to {} of {}",
            choice.quorum, choice.nodes, now.quorum, now.nodes
        );
        figure = changed(figure, &basis, |quantile, ns| {
            let before = quorum_time(inputs, now.nodes, now.quorum, quantile)?;
            let after = quorum_time(inputs, choice.nodes, choice.quorum, quantile)?;
            Some((ns as f64 * after as f64 / before.max(1) as f64) as u64)
        });
    }
    without_flush(figure, choice, &inputs.log_flushes, "the log")
}

fn quorum_latency(inputs: &Inputs, now: Choice, choice: Choice) -> LatencyMeasurement {
    let mut figure = measured(&inputs.to_quorum, "chunks replicated to a quorum");
    if (choice.copies, choice.quorum) != (now.copies, now.quorum) {
        let basis = format!(
            "the time until {} of {} replicas are written, derived from measured writes",
            choice.quorum, choice.copies
        );
        figure = changed(figure, &basis, |quantile, _| {
            quorum_time(inputs, choice.copies, choice.quorum, quantile)
        });
    }
    without_flush(figure, choice, &inputs.content_flushes, "the chunk store")
}

fn without_flush(
    figure: LatencyMeasurement,
    choice: Choice,
    flushes: &HistogramSnapshot,
    whose: &str,
) -> LatencyMeasurement {
    if choice.flush || flushes.count() < SAMPLES_MIN {
        return figure;
    }
    let basis = format!("minus the duration of a flush of {whose}");
    changed(figure, &basis, |quantile, ns| {
        Some(ns.saturating_sub(flushes.quantile(quantile)))
    })
}

/// Returns the time in nanoseconds by which, with probability `quantile`, at least `quorum` of `copies` nodes
/// have a chunk on disk, if one is this node and the others are like those measured; `None` if too few
/// replicas were measured.
pub fn quorum_time(inputs: &Inputs, copies: usize, quorum: usize, quantile: f64) -> Option<u64> {
    let own = &inputs.own_replicas;
    let peer = &inputs.peer_replicas;
    if own.count() < SAMPLES_MIN || (copies > 1 && peer.count() < SAMPLES_MIN) {
        return None;
    }
    let part_done = |snapshot: &HistogramSnapshot, ns: u64| match snapshot.count() {
        0 => 0.0,
        _ if ns >= snapshot.max() => 1.0,
        count => snapshot.count_up_to(ns) as f64 / count as f64,
    };
    let reached = |ns: u64| {
        let own = part_done(own, ns);
        let peer = part_done(peer, ns);
        own * at_least(copies - 1, quorum.saturating_sub(1), peer)
            + (1.0 - own) * at_least(copies - 1, quorum, peer)
    };
    let (mut low, mut high) = (0, own.max().max(peer.max()));
    for _ in 0..SEARCH_STEPS {
        let middle = low + (high - low) / 2;
        if reached(middle) >= quantile {
            high = middle
        } else {
            low = middle
        }
    }
    Some(high)
}

/// Returns the probability that at least `wanted` of `all` independent events happen, each with probability
/// `each`.
fn at_least(all: usize, wanted: usize, each: f64) -> f64 {
    let mut exactly = vec![0.0; all + 1];
    exactly[0] = 1.0;
    for event in 0..all {
        for happened in (0..=event).rev() {
            exactly[happened + 1] += exactly[happened] * each;
            exactly[happened] *= 1.0 - each;
        }
    }
    exactly.iter().skip(wanted).sum()
}

fn advice(inputs: &Inputs, present: &Setting, alternatives: &[Setting]) -> Vec<Advice> {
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
        change: "durability=fsync instead of durability=close: run `quorumfs settings durability=fsync`, then mount again".to_string(),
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

fn notes(inputs: &Inputs) -> Vec<String> {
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

#[cfg(test)]
mod tests;
