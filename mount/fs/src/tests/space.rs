//! A write that was accepted is not dropped for lack of space.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::command::{AttributeChanges, Privileges};
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{FsError, InodeNumber};

use super::absences::{save, saved};
use super::closes::two_mounts;
use super::held::Mount;
use super::support::{ROOT, contents, create_with, write, write_position};
use crate::{Handle, Transfer};

pub(super) async fn try_write(
    mount: &Mount,
    handle: Handle,
    offset: u64,
    data: &[u8],
) -> Result<(), FsError> {
    let position = write_position(mount, handle, offset);
    let data = Bytes::copy_from_slice(data);
    mount
        .write(handle, position, data, Privileges::Keep, Transfer::default())
        .await
        .map(drop)
}

/// Sets the quota of the root.
pub(super) async fn limit(cluster: &MemoryCluster, mount: &Mount, bytes: u64) {
    let limits = QuotaLimits {
        bytes: Some(bytes),
        inodes: None,
    };
    mount.set_quota(ROOT, Some(limits)).await.unwrap();
    cluster.count_for_quotas();
}

pub(super) async fn resize(
    mount: &Mount,
    file: InodeNumber,
    handle: Handle,
    size: u64,
) -> Result<(), FsError> {
    let changes = AttributeChanges {
        size: Some(size),
        ..AttributeChanges::default()
    };
    mount.set_attributes(file, Some(handle), changes).await.map(drop)
}

#[tokio::test]
async fn full_quota_refuses_the_write() {
    let (cluster, one, other) = two_mounts();
    limit(&cluster, &one, 8).await;
    create_with(&one, "filler", b"1234").await;
    let (_, handle) = create_with(&one, "file", b"old").await;
    write(&one, handle, 0, b"new").await;
    assert!(one.dirty_bytes() > 0, "an overwrite is buffered");
    assert_eq!(
        try_write(&one, handle, 3, b"er").await,
        Err(FsError::QuotaExceeded)
    );
    assert_eq!(one.fsync(handle).await, Ok(()));
    assert_eq!(contents(&other, "file").await, b"new");
    one.unlink(ROOT, b"filler").await.unwrap();
    write(&one, handle, 3, b"er").await;
    assert_eq!(contents(&other, "file").await, b"newer");
}

#[tokio::test]
async fn new_quota_spares_accepted_write() {
    let (cluster, one, other) = two_mounts();
    let (_, handle) = create_with(&one, "file", b"old").await;
    contents(&other, "file").await;
    write(&one, handle, 3, b"er").await;
    limit(&cluster, &other, 3).await;
    assert_eq!(one.fsync(handle).await, Ok(()));
    assert_eq!(
        try_write(&one, handle, 5, b"!").await,
        Err(FsError::QuotaExceeded)
    );
    assert_eq!(contents(&other, "file").await, b"older");
}

#[tokio::test]
async fn mapped_pages_wait_for_quota() {
    let (cluster, one, other) = two_mounts();
    limit(&cluster, &one, 8).await;
    create_with(&one, "filler", b"1234").await;
    let (file, handle) = create_with(&one, "file", b"old").await;
    resize(&one, file, handle, 5).await.unwrap();
    write(&one, handle, 0, b"new").await;
    one.write_pages(handle, 3, "er".into()).await.unwrap();
    assert_eq!(one.fsync(handle).await, Err(FsError::QuotaExceeded));
    assert_eq!(contents(&other, "file").await, b"new\0\0");
    one.unlink(ROOT, b"filler").await.unwrap();
    assert_eq!(one.fsync(handle).await, Ok(()));
    assert_eq!(contents(&other, "file").await, b"newer");
}

/// Returns full disks, and a mount that has accepted "er" at the end of "file".
async fn with_write_awaiting_space() -> (Arc<MemoryCluster>, [Mount; 2], InodeNumber, Handle) {
    let (cluster, one, other) = two_mounts();
    let (file, handle) = create_with(&one, "file", b"old").await;
    write(&one, handle, 3, b"er").await;
    cluster.is_full.store(true, SeqCst);
    assert_eq!(one.fsync(handle).await, Err(FsError::NoSpace));
    (cluster, [one, other], file, handle)
}

#[tokio::test]
async fn accepted_write_waits_for_disks() {
    let (cluster, [one, other], _, handle) = with_write_awaiting_space().await;
    assert_eq!(one.fsync(handle).await, Err(FsError::NoSpace));
    cluster.is_full.store(false, SeqCst);
    assert_eq!(one.fsync(handle).await, Ok(()));
    assert_eq!(contents(&other, "file").await, b"older");
}

#[tokio::test]
async fn truncation_drops_write_awaiting_space() {
    let (_cluster, [one, other], file, handle) = with_write_awaiting_space().await;
    assert_eq!(resize(&one, file, handle, 2).await, Ok(()));
    assert_eq!(one.fsync(handle).await, Ok(()));
    assert_eq!(contents(&other, "file").await, b"ol");
}

#[tokio::test]
async fn removal_drops_write_awaiting_space() {
    let (_cluster, [one, _], _, handle) = with_write_awaiting_space().await;
    one.unlink(ROOT, b"file").await.unwrap();
    one.release(handle).await.unwrap();
    assert_eq!((one.flush_all().await, one.dirty_bytes()), (Ok(()), 0));
}

#[tokio::test]
async fn write_awaiting_space_spares_newer_data() {
    let (cluster, [one, other], _, handle) = with_write_awaiting_space().await;
    cluster.is_full.store(false, SeqCst);
    save(&other, "file", b"fresh").await;
    assert_eq!(one.fsync(handle).await, Err(FsError::Io));
    assert_eq!(contents(&other, "file").await, b"fresh");
    assert_eq!(saved(&other, "file").await.size, 5);
}

#[tokio::test]
async fn overtaken_write_is_not_read() {
    let (cluster, [one, other], file, _) = with_write_awaiting_space().await;
    assert_eq!(contents(&one, "file").await, b"older");
    let writer = other
        .open(file, super::support::read_write())
        .await
        .unwrap()
        .handle;
    resize(&other, file, writer, 0).await.unwrap();
    let reader = one.open(file, super::support::read_write()).await.unwrap().handle;
    let read = one.read(reader, 0, 5, Transfer::default()).await;
    assert_eq!(read, Err(FsError::Io));
    cluster.is_full.store(false, SeqCst);
    assert_eq!(super::support::read(&one, reader, 0, 5).await.len(), 0);
    assert_eq!(saved(&other, "file.partial").await.size, 5);
}

#[tokio::test]
async fn lock_stays_until_its_data_has_found_space() {
    let (cluster, one, other) = two_mounts();
    let (file, handle) = create_with(&one, "file", b"old").await;
    let second = other
        .open(file, super::support::read_write())
        .await
        .unwrap()
        .handle;
    let wanted = super::locks::exclusive(quorumfs_proto::lock::LockOwner::Process(1));
    one.locks().lock(handle, wanted, false).await.unwrap();
    write(&one, handle, 0, b"new").await;
    cluster.is_full.store(true, SeqCst);
    let _or_no_space = one.locks().unlock(handle, wanted.owner, wanted.range).await;
    let mut waiting = std::pin::pin!(other.locks().lock(second, wanted, true));
    let early = tokio::time::timeout(std::time::Duration::from_millis(1_500), &mut waiting).await;
    assert!(early.is_err(), "the lock has moved without its data");
    cluster.is_full.store(false, SeqCst);
    waiting.await.unwrap();
    assert_eq!(contents(&other, "file").await, b"new");
}
