//! Both parts of an append are one command, whatever else must be committed between them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::{InodeNumber, Operation};

use super::support::{
    MIB, contents, create, create_with, mount, mount_with, without_commits_by_age, write, written_operations,
};
use crate::{Durability, Filesystem, FsOptions, Handle, OpenFlags, Transfer, WritePosition};
use quorumfs_memory::MemoryCluster;

/// The commits of [`in_two_parts`] wait at least this long for the second part; a test that was delayed for
/// longer is inconclusive.
const SECOND_PART_DELAY_MAX: Duration = Duration::from_millis(200);
/// Length of the second part.
const SECOND_PART_BYTES: u64 = 100;

async fn append_to(fs: &Arc<Filesystem>, inode: InodeNumber) -> Handle {
    let flags = OpenFlags::from(libc::O_WRONLY | libc::O_APPEND);
    fs.open(inode, flags).await.unwrap().handle
}

/// Returns the length of each append command.
fn appended(cluster: &MemoryCluster) -> Vec<u32> {
    let operations = written_operations(cluster);
    let appends = operations.iter().filter_map(|operation| match operation {
        Operation::Append { extents, .. } => Some(extents.iter().map(|extent| extent.length).sum()),
        _ => None,
    });
    appends.collect()
}

/// Sends the first part of an append of 1 MiB to `log`, runs `between`, appends from another mount, and sends
/// the second part. The record must be contiguous. `more_bytes` is what the mount knows of the second part.
async fn in_two_parts(
    options: FsOptions,
    more_bytes: Option<u64>,
    between: impl AsyncFn(&Arc<Filesystem>, InodeNumber),
) {
    for _ in 0..100 {
        let cluster = MemoryCluster::new();
        let fs = mount_with(&cluster, 1, options.clone());
        let other = mount(&cluster, 2);
        let (log, _) = create_with(&fs, "log", b"start").await;
        let own = append_to(&fs, log).await;
        let theirs = append_to(&other, log).await;
        let record = vec![b'a'; MIB as usize];
        let (first, second) = record.split_at(record.len() - SECOND_PART_BYTES as usize);
        // Together with the first part, this reaches the limit on dirty bytes.
        let (_, data) = create_with(&fs, "data", b"old").await;
        write(&fs, data, 0, &first[..100_000]).await;
        let began = Instant::now();
        let position = WritePosition::End {
            offset: 0,
            more_bytes,
        };
        let part = Bytes::copy_from_slice(first);
        let written = fs
            .write(own, position, part, Privileges::Keep, Transfer::default())
            .await;
        assert_eq!(written, Ok(first.len() as u32));
        between(&fs, log).await;
        tokio::time::sleep(Duration::from_millis(2)).await;
        write(&other, theirs, 0, b"other").await;
        let is_in_time = began.elapsed() < SECOND_PART_DELAY_MAX;
        write(&fs, own, 0, second).await;
        if is_in_time {
            assert_eq!(appended(&cluster), [5, MIB as u32]);
            assert_eq!(
                contents(&other, "log").await,
                [b"startother", &record[..]].concat(),
                "the record was split"
            );
            return;
        }
    }
    panic!("the machine is too slow: the test is inconclusive");
}

#[tokio::test]
async fn a_commit_that_makes_room_does_not_split_an_append() {
    let options = FsOptions {
        dirty_bytes_max: MIB + 99_000,
        ..without_commits_by_age()
    };
    // A commit in the background waits that long even if the mount does not know of the second part.
    in_two_parts(options, None, async |fs, _| {
        let (_, another) = create(fs, "another").await;
        // This write waits for buffer space, which starts a commit of all dirty files.
        write(fs, another, 0, b"more").await;
    })
    .await;
}

#[tokio::test]
async fn a_close_of_another_program_does_not_split_an_append() {
    let options = FsOptions {
        durability: Durability::Fsync,
        ..without_commits_by_age()
    };
    // As for a write(2), whose length the mount sees.
    in_two_parts(options, Some(SECOND_PART_BYTES), async |fs, log| {
        let closing = append_to(fs, log).await;
        let fs = Arc::clone(fs);
        tokio::spawn(async move { fs.flush(closing).await.unwrap() });
    })
    .await;
}

#[tokio::test]
async fn second_part_waits_for_queued_closes() {
    let options = FsOptions {
        durability: Durability::Fsync,
        ..without_commits_by_age()
    };
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, options);
    let other = mount(&cluster, 2);
    let (log, _) = create_with(&fs, "log", b"start").await;
    let own = append_to(&fs, log).await;
    let theirs = append_to(&other, log).await;
    let record = vec![b'a'; MIB as usize];
    let (first, second) = record.split_at(record.len() - 100);
    let (_, data) = create_with(&fs, "data", b"old").await;
    write(&fs, data, 0, &record[..100_000]).await;
    write(&fs, own, 0, first).await;
    let slow = cluster.put_gate.write().await;
    fs.flush(data).await.unwrap();
    let appending = tokio::spawn({
        let fs = Arc::clone(&fs);
        let second = second.to_vec();
        async move { write(&fs, own, 0, &second).await }
    });
    // Much longer than the wait for a second part, which has already arrived.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!appending.is_finished());
    write(&other, theirs, 0, b"other").await;
    drop(slow);
    appending.await.unwrap();
    assert_eq!(appended(&cluster), [5, MIB as u32]);
    assert_eq!(
        contents(&other, "log").await,
        [b"startother", &record[..]].concat(),
        "the record was split"
    );
}

#[tokio::test]
async fn whole_appends_do_not_delay_each_other() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    let (log, _) = create(&fs, "log").await;
    let own = append_to(&fs, log).await;
    let record = vec![b'a'; MIB as usize - 100];
    for _ in 0..3 {
        write(&fs, own, 0, &record).await;
    }
    fs.fsync(own).await.unwrap();
    assert_eq!(appended(&cluster), [record.len() as u32; 3]);
}
