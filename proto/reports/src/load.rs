//! Who makes the load: the rates of each mount, and within a mount the activity of each program.

use std::collections::BTreeMap;
use std::ops::Add;

use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The virtual attribute of a mount's root that contains its [`Activity`] as JSON. The kernel checks no
/// permissions for a name that begins with `system.`, so reading it needs no quorum.
pub const ACTIVITY_ATTRIBUTE: &str = "system.quorumfs.activity";
/// The virtual attribute of a mount's root that is `on` if sync(2) commits the mount, and otherwise `off`.
pub const SYNC_LISTENER_ATTRIBUTE: &str = "system.quorumfs.sync_listener";

/// Reading this extended attribute of anything in a mount commits all changes of that mount.
pub const SYNC_ATTRIBUTE: &std::ffi::CStr = c"user.quorumfs.sync";
/// A mount collects its activity until the attribute has not been read for this many seconds.
pub const ACTIVITY_IDLE_S_MAX: u64 = 10;
/// The shortest period of an [`Activity`], in seconds. Within it, all readers get the previous one.
pub const ACTIVITY_PERIOD_S_MIN: u64 = 1;

/// Weighs work by its cost to the cluster, in requests. Each chunk of written data is an upload, and about a
/// hundred deferred calls share one command.
fn weight(calls: f64, requests: f64, written_bytes: f64) -> f64 {
    requests + written_bytes / f64::from(CHUNK_BYTES_MAX) + calls / 100.0
}

/// The rates of a mount over the last 10 to 15 seconds, from its own reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MountRates {
    /// Calls of applications per second, except those that the kernel's caches serve.
    pub calls_per_s: f64,
    /// Queries, commands and fetches sent to the cluster per second; null if the mount's version does not
    /// count them.
    pub requests_per_s: Option<f64>,
    /// Bytes that applications read per second, except from the page cache.
    pub read_bytes_per_s: f64,
    /// Bytes that applications write per second.
    pub written_bytes_per_s: f64,
}

impl MountRates {
    /// Returns the measure by which mounts are ranked. Without a count of requests, each call may have been
    /// one.
    pub fn weight(&self) -> f64 {
        let requests = self.requests_per_s.unwrap_or(self.calls_per_s);
        weight(self.calls_per_s, requests, self.written_bytes_per_s)
    }

    /// Sums the rates that have the same key. The busiest key comes first.
    pub fn ranked<Key: Ord>(all: impl IntoIterator<Item = (Key, MountRates)>) -> Vec<(Key, MountRates)> {
        let mut sums = BTreeMap::<Key, MountRates>::new();
        for (key, rates) in all {
            sums.entry(key)
                .and_modify(|sum| *sum = *sum + rates)
                .or_insert(rates);
        }
        let mut ranked = Vec::from_iter(sums);
        ranked.sort_by(|(_, one), (_, other)| other.weight().total_cmp(&one.weight()));
        ranked
    }
}

impl Add for MountRates {
    type Output = MountRates;

    /// The sum has the requests of those mounts that count them.
    fn add(self, other: MountRates) -> MountRates {
        let requests = self.requests_per_s.into_iter().chain(other.requests_per_s);
        MountRates {
            calls_per_s: self.calls_per_s + other.calls_per_s,
            requests_per_s: requests.reduce(Add::add),
            read_bytes_per_s: self.read_bytes_per_s + other.read_bytes_per_s,
            written_bytes_per_s: self.written_bytes_per_s + other.written_bytes_per_s,
        }
    }
}

/// What the programs on one machine did in a mount during one period. Names and paths are chosen by users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// The length of the period in milliseconds; 0 if collection has only just begun.
    pub period_ms: u64,
    /// The busiest programs, in order.
    pub programs: Vec<ProgramActivity>,
    /// The requests that no call caused directly, such as the commits of deferred changes.
    pub background_requests: u64,
}

/// The activity of all processes with the same name and user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramActivity {
    /// Null for the kernel's own calls, for processes that the mount cannot see, and for those beyond its
    /// limits.
    pub name: Option<String>,
    /// The user; null if unknown.
    pub uid: Option<u32>,
    /// The busiest process; null if unknown.
    pub pid: Option<u32>,
    /// The number of known processes.
    pub processes: usize,
    /// The deepest directory that contains two thirds of the calls, in the form of [`PathActivity::path`];
    /// null if unknown.
    pub directory: Option<String>,
    /// The sum over all paths.
    #[serde(flatten)]
    pub work: Work,
    /// The busiest paths, in order.
    pub paths: Vec<PathActivity>,
}

/// The activity of a program in one directory, without its subdirectories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathActivity {
    /// The directory, or the file if all calls concerned one. It begins with `/` for the mount's root, or
    /// with `…` if the start is unknown.
    pub path: String,
    /// The work done there.
    #[serde(flatten)]
    pub work: Work,
}

/// Amounts of work during one period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// The calls that reached the mount.
    pub calls: u64,
    /// The time that all calls together spent waiting for the mount, in microseconds.
    pub waiting_us: u64,
    /// The queries, commands and fetches that the calls caused, including those ahead of them.
    pub requests: u64,
    /// Bytes read, except from the page cache.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

impl Work {
    /// Returns the measure by which programs and paths are ranked.
    pub fn weight(&self) -> f64 {
        weight(self.calls as f64, self.requests as f64, self.written_bytes as f64)
    }
}

impl std::ops::AddAssign for Work {
    fn add_assign(&mut self, other: Work) {
        self.calls += other.calls;
        self.waiting_us += other.waiting_us;
        self.requests += other.requests;
        self.read_bytes += other.read_bytes;
        self.written_bytes += other.written_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_to_the_cluster_ranks_mounts() {
        let rates = |calls_per_s, requests_per_s, written_bytes_per_s| MountRates {
            calls_per_s,
            requests_per_s,
            read_bytes_per_s: 0.0,
            written_bytes_per_s,
        };
        let ranked = MountRates::ranked([
            ("cached", rates(1000.0, Some(0.0), 0.0)),
            ("pair", rates(60.0, Some(60.0), 0.0)),
            ("pair", rates(60.0, Some(60.0), 0.0)),
            ("old", rates(50.0, None, 0.0)),
            ("stream", rates(100.0, Some(1.0), 1e8)),
        ]);
        assert_eq!(
            Vec::from_iter(ranked.iter().map(|(key, rates)| (*key, rates.requests_per_s))),
            [
                ("pair", Some(120.0)),
                ("stream", Some(1.0)),
                ("old", None),
                ("cached", Some(0.0))
            ]
        );
    }
}
