//! Access times, by the `relatime` rule of mount(8) unless the mount has `strictatime`.
//!
//! A read updates atime if the file has changed since the last update, or after a day. Applications can thus
//! tell whether the latest data was read, while most reads change nothing. Updates are collected here and
//! sent in batches, so reads never wait for them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::limits::COMMAND_ACCESSED_MAX;
use quorumfs_proto::{Attributes, Command, InodeNumber, Operation, Timestamp};

use crate::Cluster;
use crate::handles::SharedInode;
use crate::kernel::open_flags::AccessTime;

/// The age of an atime at which any read updates it, as in Linux.
const COUNTS_AFTER_S: i64 = 24 * 3600;
/// Maximum delay before an update is sent to the cluster.
const KEPT: Duration = Duration::from_secs(60);

/// Maximum number of pending updates. Further reads are not recorded until the batch is sent, a moment later.
const FILES_MAX: usize = 64 << 10;

/// The atime updates that have not been sent yet.
#[derive(Debug, Default)]
pub struct AccessTimes(Mutex<Times>);

#[derive(Debug, Default)]
struct Times {
    files: HashMap<InodeNumber, Timestamp>,
    /// When the oldest was added.
    since: Option<Instant>,
}

impl AccessTimes {
    pub(crate) fn note_read<Put>(&self, open_inode: &SharedInode<Put>, rule: AccessTime, now: Timestamp) {
        let mut state = open_inode.state.lock();
        let Some(committed) = &mut state.committed else {
            return;
        };
        // The cluster does not know of the last read yet.
        self.complete(committed);
        if rule == AccessTime::Strict || counts(committed, now) {
            committed.atime = now;
            self.add(open_inode.inode, now);
        }
    }

    /// Sends the updates that are due, or `all` of them.
    pub(crate) async fn commit(&self, cluster: &dyn Cluster, all: bool) {
        let files = self.take(if all { Duration::ZERO } else { KEPT });
        for files in files.chunks(COMMAND_ACCESSED_MAX) {
            let accessed = Operation::Accessed {
                files: files.to_vec(),
            };
            // Failures are ignored, because nothing depends on atime.
            let _ = cluster.mutate(Command::single(accessed), &[]).await;
        }
    }

    fn add(&self, inode: InodeNumber, at: Timestamp) {
        let mut times = self.0.lock();
        if times.files.len() >= FILES_MAX {
            return;
        }
        times.files.insert(inode, at);
        times.since.get_or_insert_with(Instant::now);
    }

    /// Applies a pending update to `attributes` from the cluster.
    pub fn complete(&self, attributes: &mut Attributes) {
        let times = self.0.lock();
        if let Some(at) = times.files.get(&attributes.inode) {
            attributes.atime = attributes.atime.max(*at);
        }
    }

    /// Forgets the last read of a file, whose atime an application has set since.
    pub fn forget(&self, inode: InodeNumber) {
        self.0.lock().files.remove(&inode);
    }

    /// Takes all pending updates if there are enough for a command, or if the oldest has waited for `age`.
    fn take(&self, age: Duration) -> Vec<(InodeNumber, Timestamp)> {
        let mut times = self.0.lock();
        let is_old = times.since.is_some_and(|since| since.elapsed() >= age);
        if !is_old && times.files.len() < COMMAND_ACCESSED_MAX {
            return Vec::new();
        }
        times.since = None;
        std::mem::take(&mut times.files).into_iter().collect()
    }
}

/// Whether a read at `now` updates atime.
fn counts(attributes: &Attributes, now: Timestamp) -> bool {
    let changed = attributes.mtime.max(attributes.ctime);
    attributes.atime <= changed || is_outdated(attributes.atime, now)
}

/// Whether a read at `now` updates this `atime` even if the file has not changed.
pub(crate) fn is_outdated(atime: Timestamp, now: Timestamp) -> bool {
    now.seconds.saturating_sub(atime.seconds) >= COUNTS_AFTER_S
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::Query;
    use quorumfs_proto::command::{AttributeChanges, SetTime};

    use super::*;
    use crate::FsOptions;
    use crate::tests::support::{ROOT, close, contents, create, mount, mount_with, read, write};
    use quorumfs_memory::MemoryCluster;

    #[tokio::test]
    async fn the_first_read_after_a_change_moves_atime() {
        let cluster = MemoryCluster::new();
        let options = FsOptions {
            access_times: true,
            ..FsOptions::default()
        };
        let fs = mount_with(&cluster, 1, options);
        let other = mount(&cluster, 2);
        let (inode, handle) = create(&fs, "file").await;
        write(&fs, handle, 0, b"new").await;
        fs.fsync(handle).await.unwrap();
        let atime = async || fs.attributes(inode, None).await.unwrap().atime;
        let written = fs.attributes(inode, None).await.unwrap();
        assert!(atime().await <= written.mtime);
        read(&fs, handle, 0, 3).await;
        let first = atime().await;
        assert!(first > written.mtime);
        read(&fs, handle, 0, 3).await;
        close(&fs, handle).await;
        assert_eq!(contents(&fs, "file").await, b"new");
        assert_eq!(atime().await, first, "it was read already");
        fs.flush_all().await.unwrap();
        let known = other.metadata().ask(Query::attributes(inode)).await.unwrap();
        assert_eq!((known.atime, known.ctime), (first, written.ctime));

        // An application may set another time, even an older one.
        let (_, handle) = create(&fs, "set").await;
        write(&fs, handle, 0, b"new").await;
        read(&fs, handle, 0, 3).await;
        close(&fs, handle).await;
        let inode = fs.lookup(ROOT, b"set").await.unwrap().inode;
        let changes = AttributeChanges {
            atime: Some(SetTime::At(Timestamp::from_unix_ns(5))),
            ..AttributeChanges::default()
        };
        fs.set_attributes(inode, None, changes).await.unwrap();
        fs.flush_all().await.unwrap();
        let set = fs.attributes(inode, None).await.unwrap();
        assert_eq!(set.atime, Timestamp::from_unix_ns(5));
    }
}
