//! Client statistics. A mount shows them to its users and sends them to the leader with its keep-alives.

use quorumfs_proto::measure::HistogramSnapshot;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

const NANOS_PER_MICRO: u64 = 1_000;

/// A client's activity since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClientStatistics {
    /// Time since the start, in seconds.
    pub uptime_s: u64,
    /// Statistics for each type of request that the client has served.
    pub verbs: Vec<VerbStatistics>,
    /// The client's cache of chunks.
    pub cache: CacheStatistics,
    /// Bytes written by applications that the cluster has not stored yet.
    pub dirty_bytes: u64,
    /// The background tasks that failed at least once.
    #[serde(default)]
    pub failed_tasks: Vec<FailedTask>,
    /// The transfers of chunks to the cluster; only in the reports that the leader receives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uploads: Option<LinkStatistics>,
    /// The transfers of chunks from the cluster; only in the reports that the leader receives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downloads: Option<LinkStatistics>,
    /// The requests that the client has sent to the cluster; absent if its version does not count them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<RequestStatistics>,
}

impl ClientStatistics {
    /// Returns the bytes of file data that the requests of one type have transferred.
    pub fn bytes_of(&self, verb: &str) -> u64 {
        let row = self.verbs.iter().find(|row| row.verb == verb);
        row.map_or(0, |row| row.bytes)
    }
}

/// The requests of a client to the cluster. Each takes at least one round trip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RequestStatistics {
    /// Queries of metadata, other than prefetches.
    pub queries: u64,
    /// Commands. One may carry many deferred changes.
    pub commands: u64,
    /// Fetches of file data that was not in memory, including those ahead of a reader.
    pub reads: u64,
    /// Queries that carried batches of prefetch requests.
    pub prefetches: u64,
    /// The listings, files and write leases that were requested ahead of their use.
    pub guesses: u64,
    /// Those of them that an application then used.
    pub prefetch_hits: u64,
}

impl RequestStatistics {
    /// Returns the number of requests of all kinds.
    pub fn total(&self) -> u64 {
        let kinds = [self.queries, self.commands, self.reads, self.prefetches];
        kinds.into_iter().fold(0, u64::saturating_add)
    }
}

/// The transfers of chunks over one link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkStatistics {
    /// The bytes of all completed transfers.
    pub transferred_bytes: u64,
    /// The throughput while the link was busy; null if it has carried no large chunk for 30 s.
    pub bytes_per_s: Option<u64>,
    /// The mean time for which recent large chunks waited behind others, in microseconds.
    pub queueing_delay_us: u64,
}

/// A background task of a client that failed; it is started again after each failure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailedTask {
    /// Name of the task.
    pub name: String,
    /// Number of failures.
    pub failures: u64,
    /// The error message of the last failure.
    pub last_error: String,
}

/// Statistics for one type of request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VerbStatistics {
    /// The kind: `read`, `write`, `lookup`, …
    pub verb: String,
    /// Number of requests.
    pub count: u64,
    /// Number of failed requests, including lookups of names that do not exist.
    pub failures: u64,
    /// Bytes of file data transferred.
    pub bytes: u64,
    /// Durations of the requests, as applications see them.
    pub latency: Latency,
}

/// A cache of chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CacheStatistics {
    /// Lookups that found the chunk.
    pub hits: u64,
    /// Lookups that did not find the chunk.
    pub misses: u64,
    /// Bytes currently cached.
    pub bytes: u64,
}

/// Durations of one kind of work, in microseconds; all 0 if there was none. Quantiles are known to about 3 %.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Latency {
    /// The mean duration.
    pub mean_us: u64,
    /// Half of the durations are at most this.
    pub p50_us: u64,
    /// 90 % of the durations are at most this.
    pub p90_us: u64,
    /// 99 % of the durations are at most this.
    pub p99_us: u64,
    /// The longest duration.
    pub max_us: u64,
}

impl Latency {
    /// Summarizes durations that were recorded in nanoseconds.
    pub fn of(durations: &HistogramSnapshot) -> Latency {
        let micros = |nanos: u64| nanos / NANOS_PER_MICRO;
        Latency {
            mean_us: micros(durations.mean() as u64),
            p50_us: micros(durations.quantile(0.50)),
            p90_us: micros(durations.quantile(0.90)),
            p99_us: micros(durations.quantile(0.99)),
            max_us: micros(durations.max()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_ordered() {
        let durations = quorumfs_proto::measure::Distribution::new();
        assert_eq!(Latency::of(&durations.snapshot()), Latency::default());
        (1..=100_000).for_each(|value| durations.record(10 * value));
        let latency = Latency::of(&durations.snapshot());
        assert!([latency.p50_us, latency.p90_us, latency.p99_us, latency.max_us].is_sorted());
        assert_eq!(latency.max_us, 1000);
    }
}
