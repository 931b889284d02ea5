//! Reads of data that is scattered over many chunks, or that moves to other chunks.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use quorumfs_memory::MemoryCluster;
use quorumfs_proto::command::{FileRange, Privileges};

use super::support::{
    MIB, contents, create, create_with, mount, mount_with, pattern, read, read_write, without_commits_by_age,
    write,
};
use crate::{Allocation, Filesystem, FsOptions, Handle};

const BLOCK: usize = 4096;
const CHUNKS: usize = 12;

/// Writes a file whose blocks are dealt out to its chunks in turn.
async fn interleaved(fs: &Arc<Filesystem>) -> (Handle, Vec<u8>) {
    let (_, handle) = create(fs, "image").await;
    let content = pattern(CHUNKS << 20, 1);
    for chunk in 0..CHUNKS {
        for at in (chunk * BLOCK..content.len()).step_by(CHUNKS * BLOCK) {
            write(fs, handle, at as u64, &content[at..at + BLOCK]).await;
        }
        fs.fsync(handle).await.unwrap();
    }
    (handle, content)
}

#[tokio::test]
async fn whole_chunks_are_fetched_only_if_they_fit_the_cache() {
    let cluster = MemoryCluster::new();
    let (_, content) = interleaved(&mount_with(&cluster, 1, without_commits_by_age())).await;
    assert!(contents(&mount(&cluster, 2), "image").await == content);
    // Each of the three pages of extents reveals more of each chunk.
    assert!(
        cluster.gets.load(Relaxed) <= 3 * CHUNKS as u64,
        "{:?}",
        cluster.gets
    );

    assert_eq!(cluster.get_bytes.swap(0, Relaxed), content.len() as u64);
    cluster.gets.store(0, Relaxed);
    let options = FsOptions {
        // Enough for the readahead, but the chunks would take more than their share.
        cache_bytes: 15 * MIB,
        ..FsOptions::default()
    };
    assert!(contents(&mount_with(&cluster, 3, options), "image").await == content);
    assert_eq!(cluster.get_bytes.load(Relaxed), content.len() as u64);
    assert_eq!(
        cluster.gets.load(Relaxed),
        (CHUNKS * CHUNKS) as u64,
        "one part per chunk and chunk span"
    );
}

#[tokio::test]
async fn a_gathered_chunk_span_hides_no_later_write_or_hole() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(
        &cluster,
        1,
        FsOptions {
            cache_bytes: 8 * MIB,
            ..FsOptions::default()
        },
    );
    let (handle, mut content) = interleaved(&fs).await;
    content.truncate(1 << 20);
    assert!(read(&fs, handle, 0, 1 << 20).await == content);
    let hole = Allocation {
        clears: true,
        extends: false,
    };
    let range = FileRange {
        offset: 8192,
        length: 4096,
    };
    fs.allocate(handle, range, hole, Privileges::Keep).await.unwrap();
    content[8192..12_288].fill(0);
    assert!(read(&fs, handle, 0, 1 << 20).await == content);
    write(&fs, handle, 50_001, b"new").await;
    content[50_001..50_004].copy_from_slice(b"new");
    assert!(read(&fs, handle, 0, 1 << 20).await == content);
    fs.fsync(handle).await.unwrap();
    assert!(read(&fs, handle, 0, 1 << 20).await == content);
}

#[tokio::test]
async fn a_slow_read_follows_data_that_moves_again_and_again() {
    let cluster = MemoryCluster::new();
    let mover = mount(&cluster, 1);
    let reader = mount(&cluster, 2);
    let content = pattern(BLOCK, 1);
    let (inode, moved) = create_with(&mover, "file", &content).await;
    let handle = reader.open(inode, read_write()).await.unwrap().handle;
    let mut gate = cluster.get_gate.write().await;
    let moving = async {
        for moves in 0..10 {
            while cluster.gets.load(Relaxed) <= moves {
                tokio::task::yield_now().await;
            }
            write(&mover, moved, 0, &content).await;
            mover.fsync(moved).await.unwrap();
            drop(gate);
            gate = cluster.get_gate.write().await;
        }
        drop(gate);
    };
    let (bytes, ()) = tokio::join!(read(&reader, handle, 0, BLOCK as u32), moving);
    assert_eq!(bytes, content);
}
