//! Counts the kernel's requests by type ([`Verb`]).
//!
//! Users read the statistics from the extended attribute [`ATTRIBUTE`] of the mount's root, and the cluster
//! receives them with the keep-alives. Recording a request costs a few atomic additions (see
//! [`quorumfs_proto::measure`]).

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_proto::measure::{CallCounter, Ending};
use quorumfs_reports::statistics::{
    CacheStatistics, ClientStatistics, FailedTask, Latency, RequestStatistics, VerbStatistics,
};
use quorumfs_runtime::Tasks;

/// The extended attribute of a mount's root that contains its statistics as JSON. It is not listed, so that
/// copies of the tree do not include it.
pub const ATTRIBUTE: &str = "user.quorumfs.statistics";

/// The value is padded with spaces to a multiple of this size, so that it rarely grows between a caller's
/// query for its length and the read that follows.
const PADDED_TO_BYTES: usize = 8 << 10;

macro_rules! verbs {
    ($($verb:ident $name:literal,)*) => {
        /// The kinds of kernel requests.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Verb {
            $(#[doc = $name] $verb,)*
        }

        /// The names of the verbs in reports, by index.
        const NAMES: &[&str] = &[$($name),*];
    };
}

verbs! {
    Lookup "lookup",
    GetAttributes "getattr",
    SetAttributes "setattr",
    ReadLink "readlink",
    Mknod "mknod",
    Mkdir "mkdir",
    Symlink "symlink",
    Unlink "unlink",
    Rmdir "rmdir",
    Rename "rename",
    Link "link",
    Open "open",
    Create "create",
    Read "read",
    Write "write",
    Flush "flush",
    Fsync "fsync",
    Release "release",
    OpenDirectory "opendir",
    ReadDirectory "readdir",
    ReleaseDirectory "releasedir",
    FsyncDirectory "fsyncdir",
    Space "statfs",
    SetXattr "setxattr",
    GetXattr "getxattr",
    ListXattrs "listxattr",
    RemoveXattr "removexattr",
    GetLock "getlk",
    SetLock "setlk",
    Seek "lseek",
    Allocate "fallocate",
    CopyRange "copy_file_range",
    Syncfs "syncfs",
}

impl Verb {
    /// Whether the request always concerns a directory, or a name in one.
    pub fn is_on_directory(self) -> bool {
        matches!(
            self,
            Verb::Lookup
                | Verb::Mknod
                | Verb::Mkdir
                | Verb::Symlink
                | Verb::Unlink
                | Verb::Rmdir
                | Verb::Rename
                | Verb::Link
                | Verb::Create
                | Verb::OpenDirectory
                | Verb::ReadDirectory
                | Verb::ReleaseDirectory
                | Verb::FsyncDirectory
        )
    }
}

/// The counters of a mount. Takes about 250 KiB.
#[derive(Debug)]
pub struct Statistics {
    began: Instant,
    verbs: Vec<CallCounter>,
    tasks: Arc<Tasks>,
}

impl Statistics {
    /// Creates zeroed counters. Reports also include the failures of `tasks`.
    pub fn new(tasks: Arc<Tasks>) -> Statistics {
        Statistics {
            began: Instant::now(),
            verbs: NAMES.iter().map(|_| CallCounter::default()).collect(),
            tasks,
        }
    }

    /// Records a finished request that transferred `bytes` of file data.
    pub fn record(&self, verb: Verb, ending: Ending, bytes: u64, duration: Duration) {
        self.verbs[verb as usize].record(ending, bytes, duration);
    }

    fn failed_tasks(&self) -> Vec<FailedTask> {
        let failed = self.tasks.report().into_iter().filter(|task| task.failures > 0);
        failed
            .map(|task| FailedTask {
                name: task.name.to_string(),
                failures: task.failures,
                last_error: task.last_error.unwrap_or_default(),
            })
            .collect()
    }

    /// Returns the current statistics, omitting verbs without any requests.
    pub fn report(
        &self,
        cache: CacheStatistics,
        requests: RequestStatistics,
        dirty_bytes: u64,
    ) -> ClientStatistics {
        let row = |(name, counter): (&&str, &CallCounter)| {
            (counter.count() > 0).then(|| {
                let snapshot = counter.snapshot();
                VerbStatistics {
                    verb: name.to_string(),
                    count: snapshot.durations.count(),
                    failures: snapshot.failures,
                    bytes: snapshot.bytes,
                    latency: Latency::of(&snapshot.durations),
                }
            })
        };
        ClientStatistics {
            uptime_s: self.began.elapsed().as_secs(),
            verbs: NAMES.iter().zip(&self.verbs).filter_map(row).collect(),
            cache,
            dirty_bytes,
            uploads: None,
            downloads: None,
            requests: Some(requests),
            failed_tasks: self.failed_tasks(),
        }
    }
}

/// Returns the value of [`ATTRIBUTE`]: JSON, spaces, a line feed.
pub fn attribute_value(statistics: &ClientStatistics) -> Vec<u8> {
    // Cannot fail: there are no maps with keys other than strings.
    let mut value = serde_json::to_vec(statistics).unwrap_or_default();
    let padded = (value.len() + 1).next_multiple_of(PADDED_TO_BYTES);
    value.resize(padded - 1, b' ');
    value.push(b'\n');
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_attribute_is_json_of_the_counters() {
        let statistics = Statistics::new(Arc::default());
        assert_eq!(NAMES[Verb::Syncfs as usize], "syncfs");
        for counter in &statistics.verbs {
            counter.record(Ending::Done, 0, Duration::from_secs(1000));
        }
        statistics.record(Verb::Read, Ending::Done, 4096, Duration::from_micros(3));
        statistics.record(Verb::Read, Ending::Failed, 0, Duration::from_micros(3));
        let report = statistics.report(CacheStatistics::default(), RequestStatistics::default(), 12);
        let value = attribute_value(&report);
        assert_eq!(value.len(), PADDED_TO_BYTES, "with every verb it still fits");
        let parsed: ClientStatistics = serde_json::from_slice(&value).unwrap();
        assert_eq!(parsed, report);
        let read = parsed.verbs.iter().find(|row| row.verb == "read").unwrap();
        assert_eq!((read.count, read.failures, read.bytes), (3, 1, 4096));
        assert_eq!(parsed.dirty_bytes, 12);
    }
}
