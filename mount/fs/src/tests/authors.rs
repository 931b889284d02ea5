//! A change keeps the user ID of its call, whoever commits it.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::Operation;

use super::closes::{content, leased_file, two_mounts};
use super::support::{ROOT, create, mount_with, read_write, without_commits_by_age, write};
use crate::{Author, Filesystem, as_author};

fn by<Work: Future>(uid: u32, work: Work) -> impl Future<Output = Work::Output> {
    as_author(Author::Uid(uid), work)
}

fn mounted() -> (Arc<MemoryCluster>, Arc<Filesystem>) {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    (cluster, fs)
}

/// Returns the user IDs of the committed operations that are `wanted`.
fn uids_of(cluster: &MemoryCluster, wanted: fn(&Operation) -> bool) -> Vec<Option<u32>> {
    let mut uids = Vec::new();
    for (command, claims) in cluster.commands.lock().iter().zip(cluster.claims.lock().iter()) {
        for (position, operation) in command.operations.iter().enumerate() {
            if wanted(operation) {
                let run = claims
                    .uids
                    .iter()
                    .rfind(|(from, _)| usize::from(*from) <= position);
                uids.push(run.and_then(|(_, uid)| *uid));
            }
        }
    }
    uids
}

fn is_write(operation: &Operation) -> bool {
    matches!(operation, Operation::Write { .. })
}

fn is_link(operation: &Operation) -> bool {
    matches!(operation, Operation::Link { .. })
}

#[tokio::test]
async fn buffered_data_is_not_attributed_to_whoever_commits_it() {
    let (cluster, fs) = mounted();
    let (inode, handle) = create(&fs, "file").await;
    by(1, write(&fs, handle, 0, b"one")).await;
    by(2, fs.fsync(handle)).await.unwrap();
    by(3, write(&fs, handle, 0, b"two")).await;
    by(4, fs.link(inode, ROOT, b"other")).await.unwrap();
    assert_eq!(uids_of(&cluster, is_write), [Some(1), Some(3)]);
    assert_eq!(uids_of(&cluster, is_link), [Some(4)]);
}

#[tokio::test]
async fn data_of_two_users_in_one_chunk_is_attributed_to_neither() {
    let (cluster, fs) = mounted();
    let (_, handle) = create(&fs, "file").await;
    by(1, write(&fs, handle, 0, b"one")).await;
    by(2, write(&fs, handle, 3, b"two")).await;
    by(2, fs.fsync(handle)).await.unwrap();
    assert_eq!(uids_of(&cluster, is_write), [None]);
}

#[tokio::test]
async fn mapped_pages_belong_to_the_only_opener() {
    let (cluster, fs) = mounted();
    let (inode, handle) = by(1, create(&fs, "file")).await;
    by(1, write(&fs, handle, 0, b"one")).await;
    fs.fsync(handle).await.unwrap();
    // The kernel writes pages back as root.
    by(0, fs.write_pages(handle, 0, Bytes::from("two")))
        .await
        .unwrap();
    fs.fsync(handle).await.unwrap();
    by(2, fs.open(inode, read_write())).await.unwrap();
    by(0, fs.write_pages(handle, 0, Bytes::from("six")))
        .await
        .unwrap();
    fs.fsync(handle).await.unwrap();
    assert_eq!(uids_of(&cluster, is_write), [Some(1), Some(1), None]);
}

#[tokio::test]
async fn deferred_closes_of_two_users_are_both_seen() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    let before = uids_of(&cluster, is_write).len();
    for (uid, data) in [(1, b"11111"), (2, b"22222")] {
        let handle = one.open(file, read_write()).await.unwrap().handle;
        by(uid, write(&one, handle, 0, data)).await;
        by(0, one.flush(handle)).await.unwrap();
        one.release(handle).await.unwrap();
    }
    assert_eq!(uids_of(&cluster, is_write).len(), before);
    assert_eq!(content(&other, file).await, "22222");
    assert_eq!(uids_of(&cluster, is_write)[before..], [Some(1), Some(2)]);
}
