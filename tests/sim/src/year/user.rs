//! Makes calls on a mount, mirrors them in the [`Oracle`], and checks the cluster against it after each call.
//!
//! Only one file changes between two listings of the snapshots. A new snapshot therefore equals the model,
//! except that each block of that file may be old or new.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use quorumfs_machines::elapsed;
use quorumfs_proto::snapshot::{SnapshotId, SnapshotKind};
use quorumfs_proto::{FsError, Timestamp};
use rand::seq::IteratorRandom as _;

use super::oracle::{BLOCK_BYTES, Blocks, Known, Oracle};
use crate::content;
use crate::files::{Mount, Outcome};
use crate::trace::tell;

pub const DISK_BYTES: u64 = 256 << 20;
/// The data that must fit. The rest of a disk is for the log, the metadata, the reserves, and dead bytes that
/// await compaction.
pub const FITTING_BYTES: u64 = 192 << 20;
pub const DIRECTORIES: [&str; 4] = ["/documents", "/images", "/scratch", "/flood"];
/// Maximum time that a change may wait for space.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// Returns the true time. The date of this machine is never wrong.
pub fn now_s() -> i64 {
    Timestamp::from(SystemTime::now()).seconds
}

/// What a run has exercised.
#[derive(Debug, Default)]
pub struct Counts {
    pub written_bytes: u64,
    pub changes: u64,
    pub refused_changes: u64,
    pub least_need_at_refusal: Option<u64>,
    pub longest_wait: Duration,
    pub snapshots: u64,
    pub deleted_early: u64,
    pub compared_files: u64,
}

/// A file before and after a call.
struct Change<'a> {
    path: &'a str,
    old: Option<Blocks>,
    new: Option<Blocks>,
}

pub struct User {
    pub mount: Mount,
    pub oracle: Oracle,
    pub counts: Counts,
}

impl User {
    /// Writes and syncs new data in some ranges of blocks, creating the file if necessary. Returns whether
    /// there was space.
    pub async fn write(&mut self, path: &str, ranges: impl IntoIterator<Item = Range<usize>>) -> bool {
        let old = self.oracle.live.get(path).cloned();
        let mut new = old.clone().unwrap_or_default();
        let ranges = Vec::from_iter(ranges);
        for range in &ranges {
            new.resize(new.len().max(range.end), 0);
            new[range.clone()].fill_with(content::unique);
        }
        let bytes = (ranges.iter().map(Range::len).sum::<usize>() * BLOCK_BYTES) as u64;
        let flags = libc::O_WRONLY | if old.is_none() { libc::O_EXCL } else { 0 };
        let writing = self.mount.with_file(path, flags, async |file| {
            for range in ranges {
                let blocks = Vec::from_iter(
                    new[range.clone()]
                        .iter()
                        .map(|value| content::of(*value, BLOCK_BYTES)),
                );
                file.write_at(range.start * BLOCK_BYTES, blocks.concat().into())
                    .await?;
            }
            file.fsync().await
        });
        let began = elapsed();
        let outcome = tokio::time::timeout(WAIT_MAX, writing)
            .await
            .expect("P6: a write returns");
        self.counts.longest_wait = self.counts.longest_wait.max(elapsed() - began);
        self.counts.changes += 1;
        let change = Change {
            path,
            old,
            new: Some(new),
        };
        self.follow_snapshots(Some(&change)).await;
        let result = match outcome {
            Ok(()) => {
                self.counts.written_bytes += bytes;
                change.new
            }
            Err(error) => {
                self.require_excuse(path, error, bytes);
                self.read_changed("", &change)
                    .await
                    .expect("a file can be read on a full disk")
            }
        };
        self.oracle
            .live
            .extend(result.map(|blocks| (path.to_owned(), blocks)));
        outcome.is_ok()
    }

    /// Allows an error only if `bytes` more do not fit beside the live data and the protected snapshots.
    pub fn require_excuse(&mut self, what: &str, error: FsError, bytes: u64) {
        let needed = self.oracle.needed_bytes(now_s()) + bytes;
        assert!(
            error == FsError::NoSpace && needed > FITTING_BYTES,
            "P8: {what} got {error:?}, although the live data and the protected snapshots take only {} MiB",
            needed >> 20
        );
        self.counts.refused_changes += 1;
        let least = self.counts.least_need_at_refusal.get_or_insert(needed);
        *least = needed.min(*least);
    }

    pub async fn remove(&mut self, path: &str) {
        self.mount
            .remove(path)
            .await
            .expect("P8: a deletion always works");
        let old = self.oracle.live.remove(path);
        self.follow_snapshots(Some(&Change { path, old, new: None }))
            .await;
    }

    pub fn files_in(&self, directory: &str) -> Vec<String> {
        let all = self.oracle.live.keys();
        all.filter(|path| path.starts_with(directory)).cloned().collect()
    }

    /// Learns of new snapshots, and checks that those that have vanished were not protected.
    pub async fn look(&mut self) {
        self.follow_snapshots(None).await;
    }

    /// Call this right after a suspension that began at `from_s`. The leader may have proposed one deletion
    /// just before it, and cannot take that back, so this one deletion is judged by the time of its proposal.
    pub async fn note_deletion_in_flight(&mut self, from_s: i64) {
        let listed = self.mount.snapshots().await;
        let oracle = &mut self.oracle;
        let overtaken = oracle.snapshots.keys().copied().find(|id| {
            listed.iter().all(|snapshot| snapshot.id != *id)
                && !oracle.is_protected(*id, from_s)
                && oracle.is_protected(*id, now_s())
        });
        if let Some(gone) = overtaken.and_then(|id| oracle.snapshots.remove(&id)) {
            tell(format_args!(
                "snapshot {} was being deleted when the suspension began",
                gone.name
            ));
        }
    }

    async fn follow_snapshots(&mut self, change: Option<&Change<'_>>) {
        let listed = self.mount.snapshots().await;
        let now_s = now_s();
        for snapshot in &listed {
            if self.oracle.snapshots.contains_key(&snapshot.id) {
                continue;
            }
            let mut files = self.oracle.live.clone();
            if let Some(change) = change {
                // If the snapshot is already gone, its content no longer matters.
                let found = self
                    .read_changed(&format!("/.snapshots/{}", snapshot.name), change)
                    .await;
                files.remove(change.path);
                files.extend(
                    found
                        .ok()
                        .flatten()
                        .map(|blocks| (change.path.to_owned(), blocks)),
                );
            }
            tell(format_args!("snapshot {} is new", snapshot.name));
            self.counts.snapshots += 1;
            let known = Known {
                id: snapshot.id,
                name: snapshot.name.clone(),
                is_manual: snapshot.kind == SnapshotKind::Manual,
                taken_s: now_s,
                locked_until_s: 0,
                files,
            };
            self.oracle.snapshots.insert(snapshot.id, known);
        }
        let is_listed = |id: SnapshotId| listed.binary_search_by_key(&id, |snapshot| snapshot.id).is_ok();
        for gone in self
            .oracle
            .snapshots
            .values()
            .filter(|known| !is_listed(known.id))
        {
            let is_early = self
                .oracle
                .unexpired(now_s)
                .iter()
                .any(|known| known.id == gone.id);
            tell(format_args!("snapshot {} is gone; early: {is_early}", gone.name));
            self.counts.deleted_early += u64::from(is_early);
            assert!(
                !self.oracle.is_protected(gone.id, now_s),
                "the protected snapshot {} was lost at the age of {} s; left: {:?}",
                gone.name,
                now_s - gone.taken_s,
                Vec::from_iter(listed.iter().map(|snapshot| snapshot.name.to_string()))
            );
        }
        self.oracle.snapshots.retain(|id, _| is_listed(*id));
    }

    /// Reads a file below `root` that a change may have reached in part.
    async fn read_changed(&self, root: &str, change: &Change<'_>) -> Outcome<Option<Blocks>> {
        let path = format!("{root}{}", change.path);
        let found = match self.read(&path).await {
            Err(FsError::NotFound) if change.old.is_none() || change.new.is_none() => return Ok(None),
            found => found?,
        };
        let [old, new] = [&change.old, &change.new].map(|blocks| blocks.as_deref().unwrap_or_default());
        let is_valid =
            |(at, value): (usize, &u32)| value == old.get(at).unwrap_or(&0) || Some(value) == new.get(at);
        assert!(
            found.len() >= old.len() && found.iter().enumerate().all(is_valid),
            "P3: {path} is neither old nor new"
        );
        Ok(Some(found))
    }

    async fn read(&self, path: &str) -> Outcome<Blocks> {
        let bytes = self
            .mount
            .with_file(path, libc::O_RDONLY, async |file| file.bytes().await)
            .await?;
        let value = |block: &[u8]| match block.iter().all(|byte| *byte == 0) {
            true => 0,
            false => content::values_in(path, block)[0],
        };
        Ok(bytes.chunks(BLOCK_BYTES).map(value).collect())
    }

    /// Compares all names and up to `files_max` files of a snapshot, or of the live filesystem, with the
    /// model.
    pub async fn compare(&mut self, id: Option<SnapshotId>, files_max: usize) {
        let (root, files) = match id.map(|id| &self.oracle.snapshots[&id]) {
            Some(known) => (format!("/.snapshots/{}", known.name), &known.files),
            None => (String::new(), &self.oracle.live),
        };
        let comparison = async {
            let mut paths = Vec::new();
            for directory in DIRECTORIES {
                let names = self.mount.list(&format!("{root}{directory}")).await?;
                paths.extend(names.iter().map(|name| format!("{directory}/{name}")));
            }
            paths.sort();
            assert!(
                paths.iter().eq(files.keys()),
                "P3: {root}/ has {paths:?} instead of {:?}",
                files.keys()
            );
            let sample = files.iter().sample(&mut rand::rng(), files_max.min(files.len()));
            for (path, blocks) in &sample {
                assert_eq!(
                    self.read(&format!("{root}{path}")).await?,
                    **blocks,
                    "P3: {root}{path}"
                );
            }
            Outcome::Ok(sample.len() as u64)
        };
        let outcome = comparison.await;
        self.look().await;
        match outcome {
            Ok(count) => self.counts.compared_files += count,
            Err(error) => assert!(
                id.is_some_and(|id| !self.oracle.snapshots.contains_key(&id)),
                "P3: reading {root}/ got {error:?}"
            ),
        }
    }
}
