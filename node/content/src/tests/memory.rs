//! The map of the index: its contents, and the memory that it takes.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::super::places::{Places, RecordLocation, Row};
use super::super::record::UNIT_BYTES;
use super::*;

/// Returns the rows of chunks that were appended in this order, in segments of 256 MiB.
fn appended(chunks: impl Iterator<Item = (ChunkId, u32)>) -> impl Iterator<Item = Row> {
    let mut last = RecordLocation::default();
    chunks.map(move |(id, length)| {
        let end = last.layout().end();
        last = RecordLocation {
            segment: last.segment + (end >> 28) as u32,
            position_units: if end >> 28 == 0 {
                (end / UNIT_BYTES) as u32
            } else {
                8
            },
            length,
        };
        (id, last)
    })
}

#[test]
fn index_memory_is_as_documented() {
    const COUNT: u64 = 20_000;
    let bytes_per_chunk = |chunk: fn(u64) -> (ChunkId, u32)| {
        let mut places = Places::default();
        for (id, place) in appended((0..COUNT).map(chunk)) {
            places.set(id, Some(place));
        }
        places.resident_bytes().div_ceil(COUNT)
    };
    assert!(
        bytes_per_chunk(|number| (id(number), 1 << 20)) <= 2,
        "a large file"
    );
    assert!(
        bytes_per_chunk(|number| (id(number / 8 * 8 + number * 3 % 8), 1 << 20)) <= 3,
        "chunks that arrive out of order"
    );
    assert!(
        bytes_per_chunk(|number| (id(number % 4 * COUNT + number / 4), 1 << 20)) <= 3,
        "four writers"
    );
    assert!(
        bytes_per_chunk(|number| (id(number * 5 / 3), 1 << 20)) <= 3,
        "three replicas on five nodes"
    );
    assert!(
        bytes_per_chunk(|number| (id(number), 1 + (number * 7919 % 90_000) as u32)) <= 6,
        "small files"
    );
}

fn any_number() -> impl Strategy<Value = u64> {
    prop_oneof![8 => 0u64..3, 1 => Just(u64::MAX), 1 => any::<u64>()]
}

/// The first ID, the number, the stride and the length of chunks to append or, without a length, to remove.
fn any_batch() -> impl Strategy<Value = (ChunkId, u64, u64, Option<u32>)> {
    let first =
        (any_number(), prop_oneof![4 => 0u64..600, 1 => any_number()]).prop_map(|(session, counter)| {
            ChunkId {
                session: SessionId(session),
                counter,
            }
        });
    (
        first,
        1u64..400,
        1u64..3,
        prop::option::weighted(0.6, 1u32..=1 << 20),
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn places_are_a_sorted_map(batches in prop::collection::vec(any_batch(), 1..30)) {
        let mut places = Places::default();
        let mut model = BTreeMap::new();
        for (first, count, stride, length) in batches {
            let counters = (0..count).filter_map(|step| first.counter.checked_add(step * stride));
            let mut chunks = Vec::from_iter(counters.map(|counter| (ChunkId { counter, ..first }, length.unwrap_or(1))));
            chunks.chunks_mut(1 + count as usize % 24).for_each(<[_]>::reverse);
            let rows = BTreeMap::from_iter(appended(chunks.into_iter()));
            places.update(rows.into_iter().map(|row| (row.0, row)), |(id, place), old| {
                let expected = if length.is_some() { model.insert(id, place) } else { model.remove(&id) };
                assert_eq!(old, expected);
                length.map(|_| place)
            });
            prop_assert_eq!(places.count(), model.len() as u64);
            prop_assert_eq!(places.get(first), model.get(&first).copied());
            let later = model.iter().filter(|(id, _)| **id > first);
            prop_assert!(places.rows_after(Some(first)).eq(later.map(|(id, place)| (*id, *place))));
        }
        prop_assert!(model.iter().all(|(id, place)| places.get(*id) == Some(*place)));
        prop_assert!(places.rows_after(None).eq(model));
    }
}
