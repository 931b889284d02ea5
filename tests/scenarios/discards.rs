//! The file of a failed upload does not keep its quota from the next upload, however long it takes to close.

use std::time::{Duration, Instant};

use quorumfs_fs::{Handle, NewFile, Transfer, WritePosition};
use quorumfs_proto::command::Privileges;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{FsError, InodeNumber};
use quorumfs_sim::files::{Mount, Outcome};
use quorumfs_tests::Cluster;
use tokio::time::sleep;

use super::lan::{Lan, MIB};
use super::stage::stage;

const SECOND: Duration = Duration::from_secs(1);

async fn create(mount: &Mount) -> Handle {
    let new = NewFile {
        mode: 0o600,
        umask: 0,
        uid: 0,
        gid: 0,
    };
    let created = mount.fs.create_unnamed_in(InodeNumber::ROOT, new).await;
    created.expect("create")
}

async fn commit_mib(mount: &Mount, handle: Handle, offset: usize) -> Outcome {
    let position = WritePosition::At(offset as u64);
    let data = vec![7; MIB].into();
    let fs = &mount.fs;
    fs.write(handle, position, data, Privileges::Keep, Transfer::default())
        .await?;
    fs.fsync(handle).await
}

/// Runs `work` with a file that has no name and uses two thirds of the quota. A MiB takes 0.4 s to send.
fn near_quota<T: Send + 'static>(
    name: &str,
    work: impl AsyncFnOnce(&Mount, Handle) -> T + Send + 'static,
) -> T {
    let sandbox = stage(name);
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let lan = Lan::new(&cluster, 1);
    lan.shape(20, 0);
    let job = lan.start(0, async |mount| {
        let limits = QuotaLimits {
            bytes: Some(3 * MIB as u64 / 2),
            inodes: None,
        };
        let limited = mount.fs.set_quota(InodeNumber::ROOT, Some(limits)).await;
        limited.expect("set the quota");
        sleep(5 * SECOND).await;
        let handle = create(mount).await;
        commit_mib(mount, handle, 0).await.expect("write");
        work(mount, handle).await
    });
    job.wait()
}

#[test]
fn a_discarded_file_frees_its_quota() {
    let results = near_quota("discard-frees", async |mount, failed| {
        let closed = mount.fs.discard(failed);
        let next = async { commit_mib(mount, create(mount).await, 0).await };
        // The close ends only after the next file has run into the quota.
        let late = async {
            sleep(SECOND).await;
            closed.await
        };
        futures::join!(next, late)
    });
    assert_eq!(results, (Ok(()), Ok(())));
}

#[test]
fn a_discarded_file_does_not_wait_for_itself() {
    let (results, took) = near_quota("discard-itself", async |mount, failed| {
        let began = Instant::now();
        let closed = async {
            sleep(SECOND / 10).await;
            mount.fs.discard(failed).await
        };
        let results = futures::join!(commit_mib(mount, failed, MIB), closed);
        (results, began.elapsed())
    });
    assert_eq!(results, (Err(FsError::QuotaExceeded), Ok(())));
    assert!(took < 2 * SECOND, "{took:?}");
}
