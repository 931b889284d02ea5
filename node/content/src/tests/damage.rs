//! Torn tails and corrupt bytes: corruption is detected, the rest is served.

use std::assert_matches;
use std::os::unix::fs::FileExt;

use super::super::record::{Layout, SEGMENT_HEADER_BYTES};
use super::super::{ContentError, Quarantined};
use super::*;
use quorumfs_proto::crc::crc32c;

/// How the rest of a record was lost.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Zeros,
    Garbage,
    CutFile,
}

#[test]
fn a_tail_torn_at_any_byte_costs_only_the_torn_record() {
    let original = tempfile::tempdir().unwrap();
    let chunks = [chunk(1, 700), chunk(2, 40), chunk(3, 61)];
    {
        let (store, _) = open(original.path());
        chunks.iter().for_each(|chunk| store.append(chunk).unwrap());
    }
    let mut end = SEGMENT_HEADER_BYTES;
    let mut last = Layout {
        position: 0,
        length: 0,
    };
    for chunk in &chunks {
        last = Layout {
            position: end,
            length: chunk.payload().len() as u32,
        };
        end = last.end();
    }
    let payload_end = last.payload_at() + u64::from(last.length);
    let segment = &segment_files(original.path())[0];
    let bytes = std::fs::read(segment).unwrap();
    for loss in [Loss::Zeros, Loss::Garbage, Loss::CutFile] {
        // Test every byte for zeroing, but only every seventh for the other two kinds of loss. They change
        // how the scan continues, but not where.
        let step = if matches!(loss, Loss::Zeros) { 1 } else { 7 };
        for cut in (last.position..=last.end()).step_by(step) {
            let mut torn = bytes[..end as usize].to_vec();
            match loss {
                Loss::Zeros => torn[cut as usize..].fill(0),
                Loss::Garbage => torn[cut as usize..].fill(0xA5),
                Loss::CutFile => torn.truncate(cut as usize),
            }
            if !matches!(loss, Loss::CutFile) {
                torn.resize(bytes.len().min(32 << 10), 0);
            }
            let folder = tempfile::tempdir().unwrap();
            std::fs::write(folder.path().join(segment.file_name().unwrap()), &torn).unwrap();
            let (store, report) = open(folder.path());
            let whole = cut >= payload_end;
            let context = format!("{loss:?} from {cut}: {report:?}");
            assert_eq!(report.chunks, if whole { 3 } else { 2 }, "{context}");
            assert!(store.holds(id(1)) && store.holds(id(2)), "{context}");
            assert_eq!(store.holds(id(3)), whole, "{context}");
            chunks[..report.chunks as usize]
                .iter()
                .for_each(|chunk| assert_served(&store, chunk));
            // The chunk can be put again and is found after that.
            store.append(&chunks[2]).unwrap();
            drop(store);
            let (store, report) = open(folder.path());
            assert_eq!(report.chunks, 3, "{context}");
            assert_served(&store, &chunks[2]);
        }
    }
}

#[test]
fn a_torn_record_does_not_cost_those_behind_it() {
    let folder = tempfile::tempdir().unwrap();
    let chunks: Vec<Chunk> = (0..5).map(|counter| chunk(counter, 90_000)).collect();
    {
        let (store, _) = open(folder.path());
        chunks.iter().for_each(|chunk| store.append(chunk).unwrap());
    }
    let segment = &segment_files(folder.path())[0];
    let payload_at = find(segment, &chunks[1].payload()[..64]);
    let head_at = find(segment, &chunks[3].sha256().0);
    let file = writable(segment);
    file.write_all_at(&[0; 100], payload_at + 50_000).unwrap();
    file.write_all_at(&[0; 4], head_at).unwrap();
    drop(file);
    for _ in 0..2 {
        let (store, report) = open(folder.path());
        assert_eq!((report.chunks, report.torn_records), (3, 1));
        for at in [0, 2, 4] {
            assert_served(&store, &chunks[at]);
        }
    }
}

/// Stores one chunk, stops by `stop`, and flips the byte at the start of `needle`. Returns a function that
/// flips it back.
fn corrupt_only_record(
    folder: &Path,
    chunk: &Chunk,
    needle: &[u8],
    stop: fn(&ContentStore) -> Result<(), ContentError>,
) -> impl Fn() + use<> {
    let (store, _) = open(folder);
    store.append(chunk).unwrap();
    stop(&store).unwrap();
    let segment = &segment_files(folder)[0];
    let at = find(segment, needle);
    let file = writable(segment);
    let byte = needle[0];
    file.write_all_at(&[!byte], at).unwrap();
    move || file.write_all_at(&[byte], at).unwrap()
}

#[test]
fn torn_record_is_quarantined_until_intact() {
    let folder = tempfile::tempdir().unwrap();
    let chunk = chunk(1, 5000);
    let undo = corrupt_only_record(folder.path(), &chunk, &chunk.payload()[..64], ContentStore::sync);
    // A record that never reached the disk must not count as held after any number of starts.
    for _ in 0..2 {
        let (store, report) = open(folder.path());
        assert_eq!((report.removed_segments, report.chunks), (0, 0));
        assert!(store.is_quarantined(id(1)));
        assert_eq!(store.take_torn(), [id(1)]);
        store.seal().unwrap();
    }
    let (store, _) = open(folder.path());
    undo();
    assert!(store.reinstate(id(1), None).unwrap() && store.holds(id(1)));
    drop(store);
    for scanned in [1, 0] {
        let (store, report) = open(folder.path());
        assert_eq!(report.scanned_segments, scanned);
        assert_served(&store, &chunk);
    }
}

#[test]
fn torn_record_is_freed_once_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let chunk = chunk(1, 5000);
    let _undo = corrupt_only_record(folder.path(), &chunk, &chunk.payload()[..64], ContentStore::sync);
    let (store, _) = open(folder.path());
    store.append(&chunk).unwrap();
    store.discard(&gate::replaced(vec![id(1)])).unwrap();
    assert_eq!(segment_files(folder.path()).len(), 1);
    assert_served(&store, &chunk);
}

#[test]
fn segment_with_only_a_corrupt_header_is_kept() {
    let folder = tempfile::tempdir().unwrap();
    let chunk = chunk(1, 5000);
    let undo = corrupt_only_record(folder.path(), &chunk, &chunk.sha256().0, ContentStore::sync);
    let (store, _) = open(folder.path());
    assert_eq!(store.quarantined_files().len(), 1);
    undo();
    assert_eq!(store.salvage_again(&[id(1)].into()).unwrap(), 1);
    assert_served(&store, &chunk);
}

#[test]
fn sealed_store_has_no_torn_records() {
    let folder = tempfile::tempdir().unwrap();
    let chunk = chunk(1, 5000);
    let _undo = corrupt_only_record(folder.path(), &chunk, &chunk.payload()[..64], ContentStore::seal);
    let (store, report) = open(folder.path());
    assert_eq!((report.scanned_segments, report.torn_records), (0, 0));
    assert_matches!(store.verify(id(1)), Err(ContentError::Corrupt { .. }));
}

#[tokio::test]
async fn below_the_watermark_payloads_are_not_read_at_opening() {
    let folder = tempfile::tempdir().unwrap();
    let chunks: Vec<Chunk> = (0..4).map(|counter| chunk(counter, 10_000)).collect();
    {
        let (store, _) = open(folder.path());
        for chunk in &chunks {
            store.put(chunk.clone()).await.unwrap();
        }
    }
    let segment = &segment_files(folder.path())[0];
    let at = find(segment, &chunks[0].payload()[..64]);
    writable(segment).write_all_at(&[0; 8], at).unwrap();
    let (store, report) = open(folder.path());
    // Only the last put is above the watermark that a record carries.
    assert_eq!((report.chunks, report.rewritten_records), (4, 1));
    // A record that was flushed and corrupted later is not torn. A reader detects the corruption.
    assert_matches!(store.read(id(0), 0, 1), Err(ContentError::Corrupt { .. }));
}

#[tokio::test]
async fn a_damaged_block_is_never_served_and_the_others_are() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    let chunks: Vec<Chunk> = (0..3).map(|counter| chunk(counter, 1 << 20)).collect();
    for chunk in &chunks {
        store.put(chunk.clone()).await.unwrap();
    }
    let segment = &segment_files(folder.path())[0];
    let at = find(segment, &chunks[1].payload()[5 * 4096..5 * 4096 + 64]);
    assert_eq!(at % 4096, 0, "blocks of large chunks lie on pages");
    writable(segment).write_all_at(b"!", at + 17).unwrap();

    for block in 0..256 {
        let read = store.read(id(1), block * 4096, 4096);
        match block {
            5 => assert!(matches!(read, Err(ContentError::Corrupt { .. })), "{read:?}"),
            _ => assert_eq!(
                *read.unwrap().payload(),
                chunks[1]
                    .payload()
                    .slice(block as usize * 4096..(block as usize + 1) * 4096)
            ),
        }
    }
    assert_matches!(store.read_whole(id(1)), Err(ContentError::Corrupt { .. }));
    assert_matches!(store.verify(id(1)), Err(ContentError::Corrupt { .. }));
    assert_served(&store, &chunks[0]);
    assert_served(&store, &chunks[2]);

    assert_eq!(store.quarantine(id(0), None).unwrap(), Quarantined::Healthy);
    assert_eq!(store.quarantine(id(1), None).unwrap(), Quarantined::Quarantine);
    assert_eq!(store.quarantine(id(1), None).unwrap(), Quarantined::NotHeld);
    assert!(!store.holds(id(1)));
    assert_matches!(store.read(id(1), 0, 1), Err(ContentError::NotFound { .. }));
    store.put(chunks[1].clone()).await.unwrap();
    assert_served(&store, &chunks[1]);
    drop(store);
    let (store, _) = open(folder.path());
    chunks.iter().for_each(|chunk| assert_served(&store, chunk));
}

#[tokio::test]
async fn quarantined_replica_returns_once_readable() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    let chunk = chunk(1, 5000);
    store.put(chunk.clone()).await.unwrap();
    let segment = &segment_files(folder.path())[0];
    let at = find(segment, &chunk.payload()[..64]);
    writable(segment)
        .write_all_at(&[!chunk.payload()[0]], at)
        .unwrap();
    assert_eq!(store.quarantine(id(1), None).unwrap(), Quarantined::Quarantine);
    assert!(!store.reinstate(id(1), None).unwrap());

    writable(segment).write_all_at(&chunk.payload()[..1], at).unwrap();
    assert!(
        !store
            .reinstate(id(1), Some(quorumfs_proto::Sha256::of(b"other")))
            .unwrap()
    );
    assert!(store.reinstate(id(1), Some(chunk.sha256())).unwrap());
    store.discard(&gate::replaced(vec![id(1)])).unwrap();
    assert_served(&store, &chunk);
    assert_eq!(store.counts(), (1, 5000));
}

#[tokio::test]
async fn quarantined_file_is_searched_again() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    for counter in [1, 2] {
        store.put(chunk(counter, 5000)).await.unwrap();
    }
    drop(store);
    super::super::quarantine::set_aside(&segment_files(folder.path())[0]).unwrap();
    let (store, _) = open(folder.path());
    assert_eq!(store.salvage_again(&[id(2)].into()).unwrap(), 1);
    assert_served(&store, &chunk(2, 5000));
    assert!(!store.contains(id(1)));
}

#[tokio::test]
async fn any_damaged_byte_of_a_record_is_noticed() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    let chunk = chunk(1, 5000);
    store.put(chunk.clone()).await.unwrap();
    let segment = &segment_files(folder.path())[0];
    let file = writable(segment);
    let layout = Layout {
        position: SEGMENT_HEADER_BYTES,
        length: 5000,
    };
    for at in layout.position..layout.payload_at() + 5000 {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
        assert!(
            matches!(store.read_whole(chunk.id()), Err(ContentError::Corrupt { .. })),
            "byte {at}"
        );
        file.write_all_at(&byte, at).unwrap();
    }
    assert_served(&store, &chunk);
}

#[test]
fn wrong_bytes_with_right_crcs_are_found_by_their_digest() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = open(folder.path());
    let right = chunk(1, 5000);
    let mut sha256 = right.sha256();
    sha256.0[0] ^= 1;
    let chunk = Chunk::with_sha256(right.id(), sha256, right.payload().clone()).unwrap();
    store.append(&chunk).unwrap();
    assert_served(&store, &chunk);
    assert_matches!(
        store.verify(chunk.id()),
        Err(ContentError::Corrupt {
            what: "it does not match its SHA-256",
            ..
        })
    );
}

#[test]
fn corrupt_footer_revives_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let chunks: Vec<Chunk> = (0..40).map(|counter| chunk(counter, 30_000)).collect();
    {
        let (store, _) = open(folder.path());
        chunks.iter().for_each(|chunk| store.append(chunk).unwrap());
    }
    {
        let (store, _) = open(folder.path());
        let dead: Vec<ChunkId> = (10..20).map(id).collect();
        store.discard(&permit(&dead)).unwrap();
    }
    let segment = &segment_files(folder.path())[0];
    // In the trailer, twice, and among the entries.
    for before_end in [41, 64, 500] {
        let damaged = std::fs::metadata(segment).unwrap().len() - before_end;
        writable(segment).write_all_at(&[0x77; 3], damaged).unwrap();
        let (store, report) = open(folder.path());
        assert_eq!((report.scanned_segments, report.chunks), (1, 30), "{damaged}");
        for chunk in &chunks {
            let dead = (10..20).contains(&chunk.id().counter);
            assert_eq!(store.holds(chunk.id()), !dead);
            if !dead {
                assert_served(&store, chunk);
            }
        }
        drop(store);
        let (_store, report) = open(folder.path());
        assert_eq!((report.scanned_segments, report.chunks), (0, 30), "sealed again");
    }
    writable(segment).write_all_at(&[0; 64], 0).unwrap();
    let (store, report) = open(folder.path());
    assert_eq!((report.corrupt_headers, report.chunks), (1, 30));
    assert_served(&store, &chunks[0]);
}

#[test]
fn nested_segment_is_not_scanned() {
    let folder = tempfile::tempdir().unwrap();
    let inner = chunk(1, 3000);
    {
        let (store, _) = open(folder.path());
        store.append(&inner).unwrap();
        let segment = std::fs::read(&segment_files(folder.path())[0]).unwrap();
        let copy = Bytes::copy_from_slice(&segment[..4096]);
        store.append(&Chunk::new(id(2), copy).unwrap()).unwrap();
        store.append(&chunk(3, 3000)).unwrap();
        store.discard(&permit(&[id(1)])).unwrap();
    }
    // The chunk that contains the copy loses its header, so that the scan walks through its payload.
    let segment = &segment_files(folder.path())[0];
    let position = Layout {
        position: SEGMENT_HEADER_BYTES,
        length: 3000,
    }
    .end();
    writable(segment).write_all_at(&[0; 16], position).unwrap();
    let (store, report) = open(folder.path());
    assert_eq!(report.chunks, 1);
    assert!(store.holds(id(3)) && !store.holds(id(1)));
}

#[test]
fn a_segment_of_a_later_version_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    {
        let (store, _) = open(folder.path());
        store.append(&chunk(1, 100)).unwrap();
    }
    let segment = &segment_files(folder.path())[0];
    let mut header = std::fs::read(segment).unwrap()[..64].to_vec();
    header[8] = 9;
    let crc = crc32c(&header[..24]);
    header[24..28].copy_from_slice(&crc.to_le_bytes());
    writable(segment).write_all_at(&header, 0).unwrap();
    let refused = ContentStore::open(folder.path(), options());
    assert!(
        matches!(refused, Err(ContentError::UnknownVersion { found: 9, .. })),
        "{refused:?}"
    );
    // A crash has left a newer segment without a header.
    writable_new(
        &folder.path().join(super::super::segment::file_name(5, 77)),
        1 << 20,
    );
    assert!(ContentStore::require_known_format(folder.path()).is_err());
}

#[test]
fn a_segment_that_was_made_and_never_used_is_removed() {
    let folder = tempfile::tempdir().unwrap();
    let name = super::super::segment::file_name(5, 77);
    writable_new(&folder.path().join(name), 1 << 20);
    let (store, report) = open(folder.path());
    assert_eq!((report.removed_segments, report.chunks), (1, 0));
    store.append(&chunk(1, 100)).unwrap();
    // The segment's number is not reused.
    let files = segment_files(folder.path());
    assert!(
        files[0].to_str().unwrap().contains("segment-00000006-"),
        "{files:?}"
    );
}

fn writable_new(path: &Path, length: u64) {
    File::create(path).unwrap().set_len(length).unwrap();
}

#[test]
fn unflushed_segment_is_not_sealed() {
    let folder = tempfile::tempdir().unwrap();
    let chunks: Vec<Chunk> = (0..9).map(|counter| chunk(counter, 900_000)).collect();
    {
        let (store, _) = open(folder.path());
        store
            .writer
            .fault
            .fail_flushes
            .store(true, std::sync::atomic::Ordering::Relaxed);
        // The I/O thread seals full segments and fails; the pages stay where a killed process leaves them.
        for chunk in &chunks {
            let _ = store.append(chunk);
        }
        assert_matches!(store.sync(), Err(ContentError::Fatal { .. }));
    }
    let (store, report) = open(folder.path());
    assert_eq!(report.scanned_segments, report.segments);
    assert_eq!(report.rewritten_records, report.chunks);
    assert!(report.chunks >= 4, "{report:?}");
    for chunk in &chunks[..report.chunks as usize] {
        assert_served(&store, chunk);
    }
}

#[test]
fn half_punched_holes_revive_nothing_empty() {
    const PAGE_BYTES: usize = 4096;
    let chunks = Vec::from_iter((0..6).map(|counter| chunk(counter, 70_000)));
    // The last discarded record has a dead neighbour, and the first has none.
    let dead = [1, 3, 4].map(id);
    for is_sealed in [false, true] {
        let original = tempfile::tempdir().unwrap();
        let (store, _) = open(original.path());
        for chunk in &chunks {
            store.append(chunk).unwrap();
            store.sync().unwrap();
        }
        if is_sealed {
            store.seal().unwrap();
        }
        let segment = &segment_files(original.path())[0];
        let end = find(segment, &chunks[5].payload()[..64]) as usize + 70_000;
        let before = std::fs::read(segment).unwrap();
        store.discard(&permit(&dead)).unwrap();
        let after = std::fs::read(segment).unwrap();
        let mut torn_records = 0;
        for (cut, punches_front) in (0..end)
            .step_by(7 * PAGE_BYTES)
            .flat_map(|cut| [(cut, false), (cut, true)])
        {
            // The copy lacks the footer, and the holes on one side of the cut.
            let folder = tempfile::tempdir().unwrap();
            let copy = File::create(folder.path().join(segment.file_name().unwrap())).unwrap();
            for at in (0..end).step_by(PAGE_BYTES) {
                let page = at..(at + PAGE_BYTES).min(end.next_multiple_of(64));
                if after[page.clone()].iter().any(|byte| *byte != 0) {
                    copy.write_all_at(&after[page], at as u64).unwrap();
                } else if (at < cut) != punches_front {
                    copy.write_all_at(&before[page], at as u64).unwrap();
                }
            }
            copy.set_len(after.len() as u64).unwrap();
            // The second opening may read the footer that the first has written.
            for _ in 0..2 {
                let (store, report) = open(folder.path());
                torn_records += report.torn_records;
                for chunk in &chunks {
                    let is_held = store.holds(chunk.id());
                    let context = format!("{is_sealed}, {cut}, {punches_front}, {}: {report:?}", chunk.id());
                    assert!(is_held || dead.contains(&chunk.id()), "{context}");
                    let is_served = store.read_whole(chunk.id()).is_ok_and(|read| read == *chunk);
                    assert_eq!(is_served, is_held, "{context}");
                }
                if cut == 0 && !punches_front {
                    assert_eq!((report.chunks, report.torn_records), (3, 0));
                }
            }
        }
        assert!(torn_records > 0, "no header has outlived its payload");
    }
}
