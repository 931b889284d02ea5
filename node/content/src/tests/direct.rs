//! Full-size chunks, which bypass the page cache in both directions.

use std::os::unix::fs::FileExt as _;

use quorumfs_proto::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX};

use super::*;

const FULL: u32 = CHUNK_BYTES_MAX;

/// Returns the number of calls with which this thread has read anything.
fn reads_so_far() -> u64 {
    let io = File::open("/proc/thread-self/io").unwrap();
    let mut text = [0; 256];
    let length = io.read_at(&mut text, 0).unwrap();
    let text = str::from_utf8(&text[..length]).unwrap();
    let calls = text.lines().find_map(|line| line.strip_prefix("syscr: "));
    calls.unwrap().parse().unwrap()
}

#[tokio::test]
async fn the_digest_of_a_new_chunk_is_compared_without_a_read() {
    let directory = tempfile::tempdir().unwrap();
    let options = ContentOptions {
        segment_bytes: 16 << 20,
        ..options()
    };
    let reopen = || ContentStore::open(directory.path(), options.clone()).unwrap().0;
    let [stored, other] = [1, 2].map(|counter| chunk(counter, FULL as usize));
    let compare = |store: &ContentStore| {
        let before = reads_so_far();
        assert!(!store.differs(stored.id(), stored.sha256(), FULL));
        assert!(store.differs(stored.id(), other.sha256(), FULL));
        assert!(store.differs(stored.id(), stored.sha256(), FULL - 1));
        reads_so_far() - before - 1
    };
    let store = reopen();
    for chunk in [&stored, &other] {
        store.put(chunk.clone()).await.unwrap();
    }
    assert_eq!(compare(&store), 0);
    drop(store);
    assert_ne!(compare(&reopen()), 0);
}

#[tokio::test]
async fn long_reads_return_their_blocks_and_notice_damage_only_there() {
    let directory = tempfile::tempdir().unwrap();
    let (store, _) = open(directory.path());
    let stored = chunk(1, FULL as usize);
    store.put(stored.clone()).await.unwrap();
    assert_served(&store, &stored);
    let rest = || store.read(stored.id(), BLOCK_BYTES + 1, FULL).unwrap();
    assert!(rest().payload()[..] == stored.payload()[BLOCK_BYTES as usize..]);

    let segment = segment_files(directory.path()).pop().unwrap();
    let at = find(&segment, &stored.payload()[..64]);
    writable(&segment).write_all_at(b"damage", at).unwrap();
    assert!(store.read(stored.id(), 0, FULL).unwrap_err().is_corruption());
    assert!(store.verify(stored.id()).unwrap_err().is_corruption());
    assert!(rest().payload()[..] == stored.payload()[BLOCK_BYTES as usize..]);
}
