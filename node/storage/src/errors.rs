//! Counts the bad replicas of each disk, and tells a disk that keeps producing them from an accident. Does no
//! I/O.
//!
//! Invariant: a disk stops counting as failing only on evidence, which is one clean scrub pass for each pass
//! that found errors.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::status::{DiskStatus, MANY_ERRORS};

/// Maximum number of clean passes that a disk must show.
const DOUBT_MAX: u32 = 8;
/// The time after its last error for which a disk's count is kept. It spans three monthly passes.
const KEPT_MS: u64 = 90 * 24 * 3600 * 1000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Errors {
    count: u64,
    last_unix_ms: u64,
    /// Whether there was an error since the last pass ended.
    is_recent: bool,
    /// The number of passes with errors, less the clean passes since.
    doubt: u32,
}

impl Errors {
    fn is_failing(&self) -> bool {
        self.count >= MANY_ERRORS && (self.is_recent || self.doubt > 0)
    }
}

/// The errors of a node's disks, by path. The encoding is part of the stored file `damage`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorCounts(BTreeMap<String, Errors>);

impl ErrorCounts {
    /// Counts one bad replica on `disk`.
    pub fn add(&mut self, disk: &Path, now_unix_ms: u64) {
        let errors = self.0.entry(disk.display().to_string()).or_default();
        errors.count += 1;
        errors.last_unix_ms = now_unix_ms;
        errors.is_recent = true;
    }

    /// Forgets the errors of the disk that was at this `path` before a new one.
    pub(super) fn reset(&mut self, path: &Path) {
        self.0.remove(&path.display().to_string());
    }

    /// Records the end of a scrub pass over `disks`, and forgets old errors and the disks that the node no
    /// longer has. A pass counts as clean only `calm_ms` after the last error.
    pub fn end_pass(&mut self, disks: &[DiskStatus], now_unix_ms: u64, calm_ms: u64) {
        self.0.retain(|path, errors| {
            let Some(disk) = disks.iter().find(|disk| disk.path.display().to_string() == *path) else {
                return false;
            };
            if std::mem::take(&mut errors.is_recent) {
                errors.doubt = (errors.doubt + 1).min(DOUBT_MAX);
            } else if !disk.state.is_lost() && now_unix_ms.abs_diff(errors.last_unix_ms) >= calm_ms {
                errors.doubt = errors.doubt.saturating_sub(1);
            }
            errors.doubt > 0 || now_unix_ms.saturating_sub(errors.last_unix_ms) < KEPT_MS
        });
    }

    /// Fills in the errors of `disk`.
    pub(super) fn describe(&self, disk: &mut DiskStatus) {
        if let Some(errors) = self.0.get(&disk.path.display().to_string()) {
            disk.errors = errors.count;
            disk.is_failing = errors.is_failing() && !disk.state.is_lost();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_disk_needs_clean_passes() {
        let disks = [DiskStatus {
            path: "/a".into(),
            ..DiskStatus::default()
        }];
        let mut counts = ErrorCounts::default();
        let is_failing = |counts: &ErrorCounts| counts.0["/a"].is_failing();
        for expected in [false, true] {
            (0..MANY_ERRORS / 2).for_each(|_| counts.add(&disks[0].path, 0));
            counts.end_pass(&disks, 0, 10);
            assert_eq!(is_failing(&counts), expected);
        }
        for (now, expected) in [(9, true), (10, true), (10, false)] {
            counts.end_pass(&disks, now, 10);
            assert_eq!(is_failing(&counts), expected);
        }
        counts.add(&disks[0].path, 0);
        assert!(is_failing(&counts), "one more error is a relapse");
        (0..2).for_each(|_| counts.end_pass(&disks, KEPT_MS, 10));
        assert_eq!(counts, ErrorCounts::default());
    }
}
