//! With `durability=fsync`, other mounts see a file once it is closed, and a close that is committed after an
//! eviction does no harm.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorumfs_client::LeaseHolder as _;
use quorumfs_memory::Connection;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::command::{AttributeChanges, RenameMode};
use quorumfs_proto::limits::QUEUE_BYTES_MAX;
use quorumfs_proto::{FsError, InodeNumber, Name};

use super::held::{Mount, close, create, directory_of, mount_with, write};
use super::support::{ROOT, pattern, read, read_write};
use crate::{Durability, Filesystem, FsOptions};

pub(super) fn two_mounts() -> (Arc<MemoryCluster>, Mount, Mount) {
    let cluster = MemoryCluster::new();
    let [one, other] = [1, 2].map(|session| mount_with(&cluster, session, Durability::Fsync));
    (cluster, one, other)
}

/// Writes at the start of a file, and returns whether the close deferred the commit.
pub(super) async fn overwrite(mount: &Mount, file: InodeNumber, content: &[u8]) -> bool {
    let handle = mount.open(file, read_write()).await.unwrap().handle;
    write(mount, handle, content).await;
    close(mount, handle).await.unwrap();
    mount.dirty_bytes() > 0
}

pub(super) async fn content(mount: &Mount, file: InodeNumber) -> Bytes {
    let handle = mount.open(file, libc::O_RDONLY.into()).await.unwrap().handle;
    let content = read(mount, handle, 0, 100).await;
    close(mount, handle).await.unwrap();
    content
}

/// Makes a file that `mount` has a write lease on.
pub(super) async fn leased_file(mount: &Mount) -> InodeNumber {
    let (file, handle) = create(mount, ROOT, "file").await;
    close(mount, handle).await.unwrap();
    assert!(!overwrite(mount, file, b"first").await);
    file
}

#[tokio::test]
async fn p5_mounts_see_each_others_closed_files() {
    let (_cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    assert!(overwrite(&one, file, b"second").await, "it has the lease");
    assert_eq!(content(&other, file).await, "second");
    assert!(
        !overwrite(&one, file, b"third!").await,
        "the other knows the file"
    );
    assert!(overwrite(&one, file, b"the fourth").await);
    assert!(!overwrite(&other, file, b"THE").await);
    assert_eq!(content(&one, file).await, "THE fourth");
}

#[tokio::test]
async fn p5_close_waits_for_exposed_file() {
    for way in ["none", "lookup", "link", "rename", "eviction"] {
        let (cluster, one, other) = two_mounts();
        let directory = directory_of(&one, "d").await;
        other.lookup(ROOT, b"shared").await.unwrap_err();
        let (file, handle) = create(&one, directory, "new").await;
        one.fsync_directory(directory).await.unwrap();
        match way {
            "lookup" => drop(other.lookup(directory, b"new").await.unwrap()),
            "link" => drop(one.link(file, ROOT, b"shared").await.unwrap()),
            "rename" => {
                let moved = one.rename(directory, b"new", ROOT, b"shared", RenameMode::Replace);
                moved.await.unwrap();
            }
            "eviction" => cluster.evict(1).await,
            _ => {}
        }
        one.attributes(file, None).await.unwrap();
        write(&one, handle, b"content").await;
        close(&one, handle).await.unwrap();
        assert_eq!(one.dirty_bytes() > 0, way == "none", "{way}");
    }
}

#[tokio::test]
async fn the_close_of_a_file_that_was_emptied_waits() {
    let (_cluster, one, _) = two_mounts();
    let file = leased_file(&one).await;
    let empty = AttributeChanges {
        size: Some(0),
        ..AttributeChanges::default()
    };
    one.set_attributes(file, None, empty).await.unwrap();
    assert!(!overwrite(&one, file, b"anew").await);
}

#[tokio::test]
async fn closes_follow_each_other_and_the_commits_between_them() {
    let (_cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    for round in 0..5 {
        assert!(overwrite(&one, file, b"between").await);
        assert!(overwrite(&one, file, &[b'0' + round]).await);
        one.fsync_directory(ROOT).await.unwrap();
    }
    assert_eq!(content(&other, file).await, "4etween");
}

#[tokio::test]
async fn p1_late_close_keeps_newer_write() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    assert!(overwrite(&one, file, b"older").await);
    cluster.evict(1).await;
    overwrite(&other, file, b"newer").await;
    other.fsync_directory(ROOT).await.unwrap();
    assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
    assert_eq!(content(&one, file).await, "newer");
    assert_eq!(content(&other, file).await, "newer");
}

#[tokio::test]
async fn late_chmod_yields_to_conflict() {
    let change = |mode, uid| AttributeChanges {
        mode,
        uid,
        ..AttributeChanges::default()
    };
    for (newer, told, mode) in [
        (change(None, None), Ok(()), 0o666),
        (change(Some(0o600), None), Err(FsError::Io), 0o600),
        (change(None, Some(99)), Err(FsError::Io), 0o640),
    ] {
        let (cluster, one, other) = two_mounts();
        let file = leased_file(&one).await;
        for mode in [0o644, 0o666] {
            one.set_attributes(file, None, change(Some(mode), None))
                .await
                .unwrap();
        }
        assert!(one.leases().lock().queue.changes(file));
        cluster.evict(1).await;
        other.set_attributes(file, None, newer).await.unwrap();
        let handle = one.open(file, libc::O_RDONLY.into()).await.unwrap().handle;
        assert_eq!(one.fsync(handle).await, told);
        for mount in [one, other] {
            assert_eq!(mount.attributes(file, None).await.unwrap().mode, mode);
        }
    }
}

#[tokio::test]
async fn late_close_applies_without_conflict() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    assert!(overwrite(&one, file, b"later").await);
    cluster.evict(1).await;
    assert_eq!(content(&other, file).await, "first");
    one.fsync_directory(ROOT).await.unwrap();
    assert_eq!(content(&other, file).await, "later");
}

#[tokio::test]
async fn a_new_file_whose_name_was_taken_meanwhile_says_eio() {
    for durability in [Durability::Close, Durability::Fsync] {
        let cluster = MemoryCluster::new();
        let [one, other] = [1, 2].map(|session| mount_with(&cluster, session, durability));
        let directory = directory_of(&one, "d").await;
        let (_, handle) = create(&one, directory, "name").await;
        write(&one, handle, b"lost").await;
        cluster.evict(1).await;
        let (kept, second) = create(&other, directory, "name").await;
        close(&other, second).await.unwrap();
        assert_eq!(
            one.fsync_directory(directory).await,
            Err(FsError::Io),
            "{durability:?}"
        );
        assert_eq!(close(&one, handle).await, Err(FsError::Io), "{durability:?}");
        assert_eq!(one.lookup(directory, b"name").await.unwrap().inode, kept);
    }
}

#[tokio::test]
async fn a_new_file_outlasts_the_session_that_held_it_back() {
    let (cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "d").await;
    let (file, handle) = create(&one, directory, "new").await;
    write(&one, handle, b"kept").await;
    close(&one, handle).await.unwrap();
    assert!(one.dirty_bytes() > 0, "it is held back");
    cluster.evict(1).await;
    cluster.end_session(1);
    cluster.reclaim();
    Connection::of(one.cluster()).renew(3);
    one.fsync_directory(directory).await.unwrap();
    assert_eq!(other.lookup(directory, b"new").await.unwrap().inode, file);
    assert_eq!(content(&other, file).await, "kept");
}

#[tokio::test]
async fn close_waits_after_recall() {
    let (_cluster, one, _) = two_mounts();
    let file = leased_file(&one).await;
    assert!(!overwrite(&one, file, &pattern(QUEUE_BYTES_MAX as usize + 1, 1)).await);
}

#[tokio::test]
async fn p9_path_recalls_only_its_directories() {
    let (_cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "d").await;
    let path = |names: [&'static str; 2]| names.map(|name| Name::new(name).unwrap());
    other.lookup(ROOT, b"elsewhere").await.unwrap_err();
    let (file, handle) = create(&one, directory, "new").await;
    close(&one, handle).await.unwrap();
    assert_eq!(
        other.resolve(&path(["elsewhere", "new"])).await,
        Err(FsError::NotFound)
    );
    assert!(!one.leases().lock().queue.is_empty());
    assert_eq!(other.resolve(&path(["d", "new"])).await.unwrap().inode, file);
}

#[tokio::test]
async fn nothing_is_held_back_before_an_unmount() {
    let (_cluster, one, _) = two_mounts();
    let file = leased_file(&one).await;
    assert!(overwrite(&one, file, b"before").await);
    one.write_back().prepare_to_leave(true).await.unwrap();
    assert_eq!(one.dirty_bytes(), 0);
    assert!(!overwrite(&one, file, b"after").await);
    one.unlink(ROOT, b"file").await.unwrap();
    assert!(one.leases().lock().queue.is_empty());
}

#[tokio::test]
async fn bytes_whose_commit_timed_out_are_not_overtaken_and_not_forgotten() {
    for durability in [Durability::Close, Durability::Fsync] {
        let cluster = MemoryCluster::new();
        let options = FsOptions {
            durability,
            call_timeout: Some(Duration::from_secs(1)),
            ..FsOptions::default()
        };
        let one = Filesystem::with_leases(cluster.connect(1), options, &Arc::default());
        let directory = directory_of(&one, "d").await;
        let slow = cluster.put_gate.write().await;
        let (file, handle) = create(&one, directory, "new").await;
        // Too large for the write-back queue.
        write(&one, handle, &pattern(QUEUE_BYTES_MAX as usize + 1, 1)).await;
        let renamed = one.rename(directory, b"new", directory, b"final", RenameMode::Replace);
        assert_eq!(renamed.await, Err(FsError::TimedOut), "{durability:?}");
        drop(slow);
        // The dirty bytes are committed in the background, without any further call.
        while one.dirty_bytes() > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let found = one.lookup(directory, b"new").await.unwrap();
        assert_eq!((found.inode, found.size), (file, QUEUE_BYTES_MAX + 1));
    }
}

#[tokio::test]
async fn commit_request_outlasts_call_timeout() {
    const CALL_TIMEOUT: Duration = Duration::from_millis(100);
    let cluster = MemoryCluster::new();
    let options = FsOptions {
        durability: Durability::Fsync,
        call_timeout: Some(CALL_TIMEOUT),
        ..FsOptions::default()
    };
    let one = Filesystem::with_leases(cluster.connect(1), options, &Arc::default());
    let directory = directory_of(&one, "d").await;
    let slow = cluster.put_gate.write().await;
    let (_, handle) = create(&one, directory, "new").await;
    write(&one, handle, &pattern(100_000, 1)).await;
    close(&one, handle).await.unwrap();
    let mut answer = crate::filesystem::Recalls(Arc::downgrade(&one)).commit_all();
    assert!(tokio::time::timeout(5 * CALL_TIMEOUT, &mut answer).await.is_err());
    drop(slow);
    answer.await;
    assert_eq!(one.dirty_bytes(), 0);
}

#[tokio::test]
async fn dead_chunk_spares_batch_retries() {
    let (cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "d").await;
    let mut files = Vec::new();
    for number in 0..8 {
        let (file, handle) = create(&one, directory, &number.to_string()).await;
        write(&one, handle, b"data").await;
        close(&one, handle).await.unwrap();
        files.push(file);
    }
    cluster.kill_chunks.store(true, Ordering::SeqCst);
    one.fsync_directory(directory).await.unwrap();
    assert!(
        !cluster.kill_chunks.load(Ordering::SeqCst),
        "the batch was rejected"
    );
    for file in files {
        assert_eq!(content(&other, file).await, "data");
    }
}
