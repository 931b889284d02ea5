//! Call timeouts and repeated puts while uploads are slow or fail.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::{BoxFuture, pending};
use quorumfs_client::LeaseHolder;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::{FsError, InodeNumber};
use tokio::time::{sleep, timeout};

use super::support::{
    MIB, close, contents, create, create_with, mount, mount_with, pattern, without_commits_by_age, write,
};
use crate::{Durability, Filesystem, FsOptions};

const LIMIT: Duration = Duration::from_millis(500);

/// A kernel that never completes a recall.
struct Stopped;

impl LeaseHolder for Stopped {
    fn recall(&self, _: u64, _: &[ChangedInode]) -> BoxFuture<'static, Vec<InodeNumber>> {
        Box::pin(pending())
    }

    fn forget_all(&self) -> BoxFuture<'static, bool> {
        Box::pin(pending())
    }
}

fn mount_with_timeout(cluster: &Arc<MemoryCluster>, session: u64) -> Arc<Filesystem> {
    let options = FsOptions {
        durability: Durability::Fsync,
        call_timeout: Some(LIMIT),
        ..without_commits_by_age()
    };
    mount_with(cluster, session, options)
}

/// Polls `call` for `limits` times the timeout, while puts make progress.
async fn with_progress<T>(cluster: &MemoryCluster, limits: u32, call: impl Future<Output = T>) -> Option<T> {
    let mut call = std::pin::pin!(call);
    for _ in 0..10 * limits {
        cluster.put_progress.advance();
        if let std::task::Poll::Ready(done) = futures::poll!(&mut call) {
            return Some(done);
        }
        sleep(LIMIT / 10).await;
    }
    cluster.put_progress.advance();
    None
}

#[tokio::test]
async fn an_unrelated_upload_does_not_extend_the_timeout() {
    let cluster = MemoryCluster::new();
    let fs = mount_with_timeout(&cluster, 1);
    let other = mount_with_timeout(&cluster, 2);
    let (_, upload) = create_with(&fs, "upload", b"old").await;
    let (_, blocked) = create_with(&fs, "blocked", &pattern(100_000, 1)).await;
    contents(&other, "blocked").await;
    other.leases().share_leases_with(Box::new(Stopped));
    let _slow = cluster.put_gate.write().await;
    write(&fs, upload, 0, &pattern(MIB as usize, 1)).await;
    write(&fs, blocked, 0, b"new").await;
    assert_eq!(
        with_progress(&cluster, 6, fs.fsync(blocked)).await,
        Some(Err(FsError::TimedOut))
    );
}

#[tokio::test]
async fn a_sync_outlasts_the_timeout_while_its_puts_make_progress() {
    for is_behind_a_close in [false, true] {
        let cluster = MemoryCluster::new();
        let fs = mount_with_timeout(&cluster, 1);
        let (_, later) = create_with(&fs, "later", b"old").await;
        let (_, mut synced) = create_with(&fs, "file", b"old").await;
        let slow = cluster.put_gate.write().await;
        write(&fs, synced, 0, &pattern(200_000, 1)).await;
        if is_behind_a_close {
            close(&fs, synced).await;
            synced = later;
        }
        let mut sync = Box::pin(fs.fsync(synced));
        assert_eq!(with_progress(&cluster, 3, &mut sync).await, None);
        drop(slow);
        assert_eq!(sync.await, Ok(()));
        assert_eq!(contents(&mount(&cluster, 2), "file").await, pattern(200_000, 1));
    }
}

#[tokio::test]
async fn failed_puts_are_repeated_concurrently_and_in_order() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    let (inode, handle) = create(&fs, "file").await;
    let data = pattern(20 * MIB as usize, 1);
    let open_inode = fs.mount.open.find(inode).unwrap();
    let no_commits = open_inode.commit_lock.lock().await;
    *cluster.put_fault.lock() = Some(FsError::ChunkDead);
    write(&fs, handle, 0, &data).await;
    let puts = Vec::from_iter(open_inode.state.lock().pending().puts().values().cloned());
    futures::future::join_all(puts).await;
    assert_eq!(cluster.puts_begun.swap(0, Relaxed), 20);

    let slow = cluster.put_gate.write().await;
    *cluster.put_fault.lock() = None;
    drop(no_commits);
    let begun = async {
        while cluster.puts_begun.load(Relaxed) < 16 {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(30), begun).await.unwrap();
    assert_eq!(cluster.puts_begun.load(Relaxed), 16, "the others wait");
    drop(slow);
    close(&fs, handle).await;
    assert!(
        cluster
            .extents_of(inode)
            .is_sorted_by_key(|extent| extent.chunk.counter)
    );
    assert!(contents(&fs, "file").await == data);
}
