//! Full-size chunks, whose writes bypass the page cache.

use std::os::unix::fs::FileExt as _;

use futures::future::try_join_all;

use super::super::Quarantined;
use super::*;

const WHOLE: usize = 1 << 20;

/// Not in the directory for temporary files, which may be in memory.
fn directory_on_disk() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap()
}

#[tokio::test]
async fn full_size_chunks_survive_kill() {
    let folder = directory_on_disk();
    let (store, _) = open(folder.path());
    // Three full-size chunks fill a segment. Each is put twice, and its neighbours are read while the next
    // are written.
    let chunks = Vec::from_iter((0..20).map(|counter| chunk(counter, [WHOLE, 5000][counter as usize % 2])));
    for some in chunks.chunks(8) {
        try_join_all(some.iter().chain(some).map(|chunk| store.put(chunk.clone())))
            .await
            .unwrap();
        assert!(some.iter().all(|chunk| store.holds(chunk.id())));
        some.iter().for_each(|chunk| assert_served(&store, chunk));
    }
    let segment_of = |counter| store.index.get(id(counter)).unwrap().0.segment;
    assert!((1..20).step_by(2).all(|small| segment_of(small) == segment_of(1)));
    assert!((0..20).step_by(2).all(|whole| segment_of(whole) != segment_of(1)));
    assert_eq!(segment_files(folder.path()).len(), 5);
    store.discard(&permit(&[id(18)])).unwrap();
    drop(store);
    let (store, report) = open(folder.path());
    assert_eq!(
        (report.chunks, report.corrupt_headers, report.torn_records),
        (19, 0, 0)
    );
    chunks[..18].iter().for_each(|chunk| assert_served(&store, chunk));
}

#[tokio::test]
async fn replacement_wins_in_any_segment() {
    for small_first in [false, true] {
        let folder = directory_on_disk();
        let (store, _) = open(folder.path());
        let small = chunk(1, 100);
        let whole = chunk(2, WHOLE);
        let mut chunks = [&whole, &small];
        chunks.rotate_left(usize::from(small_first));
        for chunk in chunks {
            store.put(chunk.clone()).await.unwrap();
        }
        let segment = &segment_files(folder.path())[usize::from(small_first)];
        let at = find(segment, &whole.payload()[..32]);
        writable(segment).write_all_at(b"damage", at).unwrap();
        assert_eq!(store.quarantine(id(2), None).unwrap(), Quarantined::Quarantine);
        store.put(whole.clone()).await.unwrap();
        drop(store);
        assert_served(&open(folder.path()).0, &whole);
    }
}
