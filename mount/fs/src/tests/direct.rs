//! Direct I/O on an image: concurrent writes share commands, and reads fetch little.

use std::sync::atomic::Ordering::Relaxed;

use futures::future::join_all;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::{FsError, InodeNumber};

use super::closes::two_mounts;
use super::held::Mount;
use super::space::{limit, try_write};
use super::support::{contents, create_with, mount, mount_with, pattern, read, write};
use crate::{FsOptions, Handle, OpenFlags};

const PAGE: usize = 4096;

async fn open_direct(mount: &Mount, inode: InodeNumber) -> Handle {
    let flags = OpenFlags::from(libc::O_RDWR | libc::O_DIRECT);
    mount.open(inode, flags).await.unwrap().handle
}

/// Writes `pages` as if they had all arrived during one commit. Each page is filled with its number.
async fn write_together(
    mount: &Mount,
    inode: InodeNumber,
    pages: &[usize],
    length: usize,
) -> Vec<Result<(), FsError>> {
    let handles = join_all(pages.iter().map(|_| open_direct(mount, inode))).await;
    let open_inode = mount.mount.open.find(inode).unwrap();
    let in_flight = open_inode.commit_lock.lock().await;
    let write = async |(page, handle): (&usize, Handle)| {
        try_write(mount, handle, (page * length) as u64, &vec![*page as u8; length]).await
    };
    let mut writes = Box::pin(join_all(pages.iter().zip(handles).map(write)));
    assert!(futures::poll!(&mut writes).is_pending());
    drop(in_flight);
    writes.await
}

#[tokio::test]
async fn waiting_writes_share_one_command() {
    let (cluster, one, other) = two_mounts();
    let (inode, _) = create_with(&one, "image", &pattern(64 * PAGE, 1)).await;
    cluster.commands.lock().clear();
    cluster.puts.store(0, Relaxed);
    let pages = Vec::from_iter((0..30).map(|number| 2 * number));
    assert_eq!(write_together(&one, inode, &pages, PAGE).await, [Ok(()); 30]);
    let has_data = cluster
        .commands
        .lock()
        .iter()
        .filter(|command| !command.chunks.is_empty())
        .count();
    assert_eq!((has_data, cluster.puts.load(Relaxed)), (1, 0));
    let mut expected = pattern(64 * PAGE, 1);
    pages
        .iter()
        .for_each(|page| expected[page * PAGE..][..PAGE].fill(*page as u8));
    assert!(contents(&other, "image").await == expected);
}

#[tokio::test]
async fn each_write_learns_its_fate() {
    let (cluster, one, other) = two_mounts();
    limit(&cluster, &one, 5 * PAGE as u64).await;
    let (inode, handle) = create_with(&one, "image", &[0; 4 * PAGE]).await;
    let full = Err(FsError::QuotaExceeded);
    assert_eq!(
        write_together(&one, inode, &[4, 9, 1, 8, 2], PAGE).await,
        [Ok(()), full, Ok(()), full, Ok(())]
    );
    assert_eq!(one.fsync(handle).await, Ok(()), "a refused write is no loss");
    assert!(
        contents(&other, "image").await == [[0; PAGE], [1; PAGE], [2; PAGE], [0; PAGE], [4; PAGE]].concat()
    );
}

#[tokio::test]
async fn undecided_group_fails_every_write() {
    let (cluster, one, _) = two_mounts();
    let (inode, _) = create_with(&one, "image", b"old").await;
    *cluster.put_fault.lock() = Some(FsError::TimedOut);
    assert_eq!(
        write_together(&one, inode, &[1, 3, 5], 100_000).await,
        [Err(FsError::TimedOut); 3]
    );
}

#[tokio::test]
async fn sync_of_128_kib_needs_no_put() {
    let (cluster, one, other) = two_mounts();
    let (_, handle) = create_with(&one, "log", &pattern(100_000, 1)).await;
    assert_eq!(cluster.puts.swap(0, Relaxed), 1, "a new file stays in one chunk");
    for (length, puts) in [(128 << 10, 0), ((128 << 10) + 1, 1)] {
        write(&one, handle, 0, &pattern(length, 2 + puts)).await;
        one.fsync(handle).await.unwrap();
        assert_eq!(cluster.puts.load(Relaxed), puts);
        assert!(contents(&other, "log").await == pattern(length, 2 + puts));
    }
}

#[tokio::test]
async fn random_read_fetches_only_its_page() {
    let cluster = MemoryCluster::new();
    let content = pattern(4 << 20, 1);
    let (inode, _) = create_with(&mount(&cluster, 1), "image", &content).await;
    let reader = mount(&cluster, 2);
    let handle = open_direct(&reader, inode).await;
    for page in [700, 20, 333, 1000] {
        assert_eq!(
            read(&reader, handle, (page * PAGE) as u64, PAGE as u32).await,
            content[page * PAGE..][..PAGE]
        );
    }
    assert_eq!(
        (cluster.gets.load(Relaxed), cluster.get_bytes.load(Relaxed)),
        (4, 4 * PAGE as u64)
    );
}

#[tokio::test]
async fn used_image_keeps_its_extents() {
    const EXTENTS: u64 = 20_000;
    let (cluster, one, _) = two_mounts();
    let (inode, handle) = create_with(&one, "image", &[0]).await;
    for number in 0..EXTENTS {
        write(&one, handle, number * PAGE as u64, &[number as u8]).await;
    }
    one.fsync(handle).await.unwrap();
    for (session, extents_max, queries_max) in [(3, 2 * EXTENTS, 30), (4, EXTENTS / 2, 1000)] {
        let options = FsOptions {
            extent_cache_bytes: 128 * extents_max,
            ..FsOptions::default()
        };
        let reader = mount_with(&cluster, session, options);
        let handle = reader
            .open(inode, OpenFlags::from(libc::O_RDWR))
            .await
            .unwrap()
            .handle;
        cluster.queries.store(0, Relaxed);
        for number in (0..1000).map(|step| step * 7919 % EXTENTS) {
            assert_eq!(
                read(&reader, handle, number * PAGE as u64, 1).await,
                [number as u8][..]
            );
            assert!(
                reader
                    .mount
                    .open
                    .find(inode)
                    .unwrap()
                    .state
                    .lock()
                    .extents
                    .count() as u64
                    <= extents_max
            );
        }
        assert!(
            cluster.queries.load(Relaxed) <= queries_max,
            "{:?}",
            cluster.queries
        );
    }
}
