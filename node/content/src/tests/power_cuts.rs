//! Cuts the power of a simulated machine at random moments while its store appends, discards, rewrites and
//! saves its index. Between the cuts, the saved index is corrupted, truncated or replaced by an earlier one.
//! Each start is compared with what was acknowledged, and with a start that reads every segment.

use std::collections::BTreeSet;
use std::fs;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_machines::{Hardware, Machine, seed_of_test, simulate};
use rand::random_range;
use rand::seq::IteratorRandom as _;

use super::super::saved_index;
use super::*;

const DIRECTORY: &str = "/content";
const INDEX: &str = "/content/index";
/// Torn records stay quarantined and slow down each start, so more cuts need more seeds.
const CUTS: u64 = 200;

/// What the test knows. A chunk whose put or discard was interrupted is in neither set.
#[derive(Default)]
struct Truth {
    stored: BTreeSet<ChunkId>,
    discarded: BTreeSet<ChunkId>,
    last_counter: u64,
    earlier_indexes: Vec<Vec<u8>>,
    described_segments: u64,
}

fn open_small() -> (ContentStore, OpenReport) {
    let options = ContentOptions {
        segment_bytes: 600 << 10,
        ..options()
    };
    ContentStore::open(Path::new(DIRECTORY), options).unwrap()
}

fn work(truth: &Mutex<Truth>) {
    let (store, _) = open_small();
    loop {
        let held = store.ids_after(None, usize::MAX);
        match random_range(0..10) {
            0..4 if held.len() < 60 => {
                let first = truth.lock().last_counter + 1;
                let counters = first..first + random_range(1..6);
                truth.lock().last_counter = counters.end;
                for counter in counters.clone() {
                    let length = random_range(1..if rand::random() { 6_000 } else { 300_000 });
                    store
                        .append(&Chunk::new(id(counter), vec![counter as u8; length].into()).unwrap())
                        .unwrap();
                }
                store.sync().unwrap();
                truth.lock().stored.extend(counters.map(id));
            }
            0..7 => {
                let ids = held.into_iter().sample(&mut rand::rng(), random_range(1..4));
                truth.lock().stored.retain(|id| !ids.contains(id));
                store.discard(&permit(&ids)).unwrap();
                truth.lock().discarded.extend(ids);
            }
            7 => drop(store.rewrite_sparse(300_000, Activity::Quiet).unwrap()),
            _ => {
                saved_index::save(&store.writer).unwrap();
                let saved = fs::read(INDEX).unwrap();
                truth.lock().earlier_indexes.push(saved);
            }
        }
    }
}

fn tamper(truth: &Mutex<Truth>) {
    let earlier = truth
        .lock()
        .earlier_indexes
        .iter()
        .rev()
        .take(20)
        .choose(&mut rand::rng())
        .cloned();
    let Some(mut bytes) = earlier else {
        return;
    };
    let at = random_range(0..bytes.len());
    match random_range(0..10) {
        0 => bytes[at] ^= 1 << random_range(0..8),
        1 => bytes.truncate(at),
        2..5 => {}
        _ => return,
    }
    fs::write(INDEX, bytes).unwrap();
}

/// Opens the store, reads all its chunks, and returns their IDs.
fn chunks_at_start(truth: &Mutex<Truth>) -> BTreeSet<ChunkId> {
    let (store, report) = open_small();
    truth.lock().described_segments += report.described_segments;
    let ids = BTreeSet::from_iter(store.ids_after(None, usize::MAX));
    let mut bytes = 0;
    for id in &ids {
        let chunk = store
            .read_whole(*id)
            .unwrap_or_else(|error| panic!("{id} is held, but: {error}"));
        assert_eq!(chunk.payload()[0], id.counter as u8);
        bytes += chunk.payload().len() as u64;
    }
    assert_eq!(store.counts(), (ids.len() as u64, bytes));
    ids
}

fn check(truth: &Mutex<Truth>) {
    tamper(truth);
    let held = chunks_at_start(truth);
    assert_eq!(
        truth.lock().stored.difference(&held).next(),
        None,
        "a chunk is lost"
    );
    assert_eq!(
        truth.lock().discarded.intersection(&held).next(),
        None,
        "a chunk is revived"
    );
    if fs::rename(INDEX, "/aside").is_ok() {
        assert_eq!(
            chunks_at_start(truth),
            held,
            "the segments differ from the saved index"
        );
        fs::rename("/aside", INDEX).unwrap();
    }
}

#[test]
fn power_cuts_lose_and_revive_no_chunk() {
    let seed = seed_of_test();
    simulate(seed, move || {
        let machine = Machine::new("node", Hardware::default());
        // Every read and write may then take time, and so be the last before a cut.
        machine.set_lag(Duration::from_millis(2));
        let truth = Arc::new(Mutex::new(Truth::default()));
        for cut in 0..CUTS {
            let shared = Arc::clone(&truth);
            machine.start(move || work(&shared));
            std::thread::sleep(Duration::from_micros(random_range(0..150_000)));
            assert!(machine.has_process(), "the store has failed before cut {cut}");
            machine.cut_power();
            let (sender, done) = mpsc::channel();
            let shared = Arc::clone(&truth);
            machine.start(move || {
                check(&shared);
                sender.send(()).unwrap();
            });
            done.recv()
                .unwrap_or_else(|_| panic!("the start after cut {cut} is wrong"));
        }
        let truth = truth.lock();
        assert!(truth.described_segments > CUTS && truth.discarded.len() as u64 > CUTS);
    });
}

#[test]
fn large_store_saves_its_index() {
    simulate(1, || {
        let (store, _) = open_small();
        for counter in 0..300 {
            store.append(&chunk(counter, 100)).unwrap();
            store.append(&chunk(1000 + counter, 100)).unwrap();
            store.seal().unwrap();
        }
        store.rewrite_sparse(0, Activity::Busy).unwrap();
        store.discard(&permit(&[id(5)])).unwrap();
        drop(store);
        let (store, report) = open_small();
        assert_eq!(
            (report.segments, report.described_segments, report.chunks),
            (300, 299, 599)
        );
        store
            .discard(&permit(&store.ids_after(None, usize::MAX)))
            .unwrap();
        assert_eq!(fs::read_dir(DIRECTORY).unwrap().count(), 0);
    });
}
