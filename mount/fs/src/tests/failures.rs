//! A failed commit is reported to some handle.

use std::sync::Arc;

use quorumfs_proto::command::{AttributeChanges, Privileges, RenameMode};
use quorumfs_proto::{FsError, InodeNumber};

use super::support::{
    ROOT, close, contents, create, create_with, mount, mount_with, pattern, read_write,
    without_commits_by_age, write,
};
use crate::kernel::interrupt::run_interrupted;
use crate::{AtRisk, Durability, Filesystem, FsOptions, Handle, Transfer, WritePosition};
use quorumfs_memory::MemoryCluster;

#[tokio::test]
async fn late_failure_reaches_next_handle() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    let (inode, handle) = create(&fs, "mapped").await;
    fs.flush(handle).await.unwrap();
    // Like the pages of a shared mapping, which arrive after the close.
    *cluster.put_fault.lock() = Some(FsError::NoSpace);
    write(&fs, handle, 0, &pattern(100_000, 1)).await;
    fs.release(handle).await.unwrap();
    while !fs.mount.open.is_empty() {
        tokio::task::yield_now().await;
    }
    let next = fs.open(inode, read_write()).await.unwrap().handle;
    assert_eq!(fs.fsync(next).await, Err(FsError::NoSpace));
    assert_eq!(fs.fsync(next).await, Ok(()));
    close(&fs, next).await;
}

#[tokio::test]
async fn a_background_failure_is_reported_to_a_handle_opened_after_it() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    let (inode, first) = create(&fs, "file").await;
    *cluster.put_fault.lock() = Some(FsError::NoSpace);
    write(&fs, first, 0, &pattern(100_000, 1)).await;
    assert_eq!(fs.flush_all().await, Err(FsError::NoSpace));
    let second = fs.open(inode, read_write()).await.unwrap().handle;
    assert_eq!(fs.fsync(second).await, Err(FsError::NoSpace));
    assert_eq!(fs.fsync(first).await, Err(FsError::NoSpace));
    let third = fs.open(inode, read_write()).await.unwrap().handle;
    assert_eq!(fs.fsync(third).await, Ok(()), "it was reported before");
}

#[tokio::test]
async fn a_closed_file_waits_for_space_and_is_not_lost() {
    let cluster = MemoryCluster::new();
    let options = FsOptions {
        durability: Durability::Fsync,
        ..without_commits_by_age()
    };
    let fs = mount_with(&cluster, 1, options);
    let (_, kept) = create_with(&fs, "kept", b"old").await;
    let (_, other) = create(&fs, "other").await;
    write(&fs, kept, 0, &pattern(100_000, 1)).await;
    *cluster.put_fault.lock() = Some(FsError::NoSpace);
    // The close does not wait for the cluster, so it cannot report the error.
    let gate = cluster.put_gate.write().await;
    close(&fs, kept).await;
    drop(gate);
    assert_eq!(
        fs.fsync(other).await,
        Err(FsError::NoSpace),
        "not all earlier changes are durable"
    );
    *cluster.put_fault.lock() = None;
    fs.write_back().drain_queue().await;
    assert_eq!(fs.fsync(other).await, Ok(()));
    assert_eq!(contents(&mount(&cluster, 2), "kept").await, pattern(100_000, 1));
}

#[tokio::test]
async fn failed_commit_fails_write_and_close() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    let (_, handle) = create(&fs, "file").await;
    *cluster.put_fault.lock() = Some(FsError::NoSpace);
    write(&fs, handle, 0, &pattern(100_000, 1)).await;
    assert_eq!(fs.commit_all().await, Err(FsError::NoSpace));
    let more = || {
        fs.write(
            handle,
            WritePosition::At(0),
            "more".into(),
            Privileges::Keep,
            Transfer::default(),
        )
    };
    assert_eq!(more().await, Err(FsError::NoSpace));
    assert_eq!(more().await, Ok(4), "a program that goes on may find space again");
    assert_eq!(fs.flush(handle).await, Err(FsError::NoSpace));
}

#[tokio::test]
async fn a_file_that_has_lost_bytes_does_not_replace_another() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    create_with(&fs, "target", b"good").await;
    let (_, handle) = create(&fs, "new").await;
    *cluster.put_fault.lock() = Some(FsError::NoSpace);
    write(&fs, handle, 0, &pattern(100_000, 1)).await;
    let renamed = fs.rename(ROOT, b"new", ROOT, b"target", RenameMode::Replace);
    assert_eq!(renamed.await, Err(FsError::NoSpace));
    assert_eq!(contents(&fs, "target").await, b"good");
}

/// Returns a mount with the intact file "target", and the open file "new", whose data was lost in the
/// background.
async fn with_lost_write() -> (Arc<Filesystem>, InodeNumber, Handle) {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    create_with(&fs, "target", b"good").await;
    let (inode, handle) = create(&fs, "new").await;
    *cluster.put_fault.lock() = Some(FsError::NoSpace);
    write(&fs, handle, 0, &pattern(100_000, 1)).await;
    assert_eq!(fs.commit_all().await, Err(FsError::NoSpace));
    *cluster.put_fault.lock() = None;
    (fs, inode, handle)
}

async fn rename(fs: &Filesystem, from: &str, to: &str) -> Result<(), FsError> {
    let renaming = fs.rename(ROOT, from.as_bytes(), ROOT, to.as_bytes(), RenameMode::Replace);
    renaming.await.map(drop)
}

#[tokio::test]
async fn close_does_not_consume_lost_write() {
    let (fs, _, handle) = with_lost_write().await;
    for _ in 0..2 {
        assert_eq!(fs.flush(handle).await, Err(FsError::NoSpace));
    }
    assert_eq!(fs.fsync(handle).await, Err(FsError::NoSpace));
    close(&fs, handle).await;
}

#[tokio::test]
async fn killed_fsync_does_not_consume_lost_write() {
    let (fs, _, handle) = with_lost_write().await;
    let _unseen = run_interrupted(std::pin::pin!(fs.fsync(handle))).await;
    assert_eq!(fs.fsync(handle).await, Err(FsError::NoSpace));
}

#[tokio::test]
async fn damaged_file_replaces_nothing_until_synced() {
    let (fs, inode, handle) = with_lost_write().await;
    assert_eq!(rename(&fs, "new", "target").await, Err(FsError::NoSpace));
    assert_eq!(fs.flush(handle).await, Err(FsError::NoSpace));
    fs.release(handle).await.unwrap();
    rename(&fs, "new", "aside").await.unwrap();
    assert_eq!(rename(&fs, "aside", "target").await, Err(FsError::NoSpace));
    let exchange = fs.rename(ROOT, b"target", ROOT, b"aside", RenameMode::Exchange);
    assert_eq!(exchange.await, Err(FsError::NoSpace));
    assert_eq!(contents(&fs, "target").await, b"good");
    let reader = fs.open(inode, libc::O_RDONLY.into()).await.unwrap().handle;
    assert_eq!(fs.fsync(reader).await, Err(FsError::NoSpace));
    rename(&fs, "aside", "target").await.unwrap();
}

#[tokio::test]
async fn truncation_clears_lost_write() {
    let (fs, inode, handle) = with_lost_write().await;
    let empty = AttributeChanges {
        size: Some(0),
        ..AttributeChanges::default()
    };
    fs.set_attributes(inode, Some(handle), empty).await.unwrap();
    write(&fs, handle, 0, b"again").await;
    close(&fs, handle).await;
    rename(&fs, "new", "target").await.unwrap();
    assert_eq!(contents(&fs, "target").await, b"again");
}

#[tokio::test]
async fn late_commit_keeps_new_bytes() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    let (inode, first) = create(&fs, "file").await;
    let earlier = fs.mount.open.find(inode).unwrap();
    close(&fs, first).await;
    assert!(fs.mount.open.is_empty());
    let second = fs.open(inode, read_write()).await.unwrap().handle;
    write(&fs, second, 0, b"new").await;
    fs.committer
        .commit(&earlier, crate::state::buffer::Scope::Everything)
        .await
        .unwrap();
    fs.flush_all().await.unwrap();
    assert_eq!(fs.dirty_bytes(), 0, "writers would wait for this room for ever");
    assert_eq!(cluster.extents_of(inode).len(), 1);
}

#[tokio::test]
async fn risks_last_until_a_sync() {
    for (durability, risk, synced) in [
        (
            Durability::Close,
            "unreported write errors",
            Err(FsError::NoSpace),
        ),
        (Durability::Fsync, "deferred changes", Ok(())),
    ] {
        let (cluster, at_risk): (_, &AtRisk) = (MemoryCluster::new(), Box::leak(Box::default()));
        let options = FsOptions {
            durability,
            at_risk: Some(at_risk),
            ..without_commits_by_age()
        };
        let fs = mount_with(&cluster, 1, options);
        let (_, handle) = create_with(&fs, "file", b"old").await;
        *cluster.put_fault.lock() = synced.err();
        write(&fs, handle, 0, &pattern(100_000, 1)).await;
        assert!(at_risk.describe().contains(&"uncommitted writes"));
        assert_eq!(fs.flush(handle).await, synced);
        assert!(at_risk.describe().contains(&risk));
        assert_eq!(fs.fsync(handle).await, synced);
        fs.release(handle).await.unwrap();
        assert!(at_risk.describe().is_empty());
    }
}
