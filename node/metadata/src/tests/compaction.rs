//! Tests that compaction ends, frees dead bytes, changes no byte of any file or snapshot, and keeps shared
//! bytes shared.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorumfs_proto::command::*;
use quorumfs_proto::omission::OmitAction;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotKind};
use quorumfs_proto::*;

use super::history::read;
use super::model::Byte;
use super::support::*;
use crate::*;

const PLENTY: u64 = 1 << 30;

/// A state machine with two files, and the contents of the chunks that compaction has made.
struct Bench {
    node: Node,
    files: [InodeNumber; 2],
    /// Where each moved byte was first written.
    origins: BTreeMap<(ChunkId, u32), (ChunkId, u32)>,
}

fn plan_of(mut survey: Survey) -> Plan {
    std::iter::repeat_with(|| survey.step().unwrap())
        .flatten()
        .next()
        .unwrap()
}

impl Bench {
    fn new() -> Bench {
        let mut node = Node::at_newest_level(1);
        let files = ["a", "b"].map(|text| node.entry(create(InodeNumber::ROOT, text, NewKind::File)));
        Bench {
            node,
            files,
            origins: BTreeMap::new(),
        }
    }

    fn run(&mut self, operation: Operation) {
        self.node.result_of(Command::single(operation));
    }

    fn write(&mut self, file: usize, offsets: &[u64], length: u32) {
        let file = Target::Inode(self.files[file]);
        let counter = self.node.index * 100;
        self.node
            .result_of(write_chunks(file, 1, counter, offsets, length));
    }

    fn copy(&mut self, from: InodeNumber, range: FileRange, to: usize, to_offset: u64) {
        let (from, to) = (Target::Inode(from), Target::Inode(self.files[to]));
        self.run(Operation::CopyRange {
            from,
            range,
            to,
            to_offset,
            privileges: Privileges::Keep,
        });
    }

    fn snapshot(&mut self) {
        let name = name(&self.node.index.to_string());
        self.run(Operation::Snapshot(SnapshotAction::Create(
            name,
            SnapshotKind::Manual,
        )));
    }

    fn prune(&mut self) {
        self.node.reclaim(3);
        while self.node.view().has_walks().unwrap() {
            self.node.apply(LogBody::WalkOmissions { work_max: 100 });
        }
        let mut next = Some(bytes::Bytes::new());
        while let Some(from) = next {
            let found = self.node.view().garbage(&from).unwrap();
            self.node.apply(LogBody::PruneHistory { rows: found.rows });
            next = found.goes_on_at;
        }
    }

    fn origin(&self, byte: (ChunkId, u32)) -> (ChunkId, u32) {
        self.origins.get(&byte).copied().unwrap_or(byte)
    }

    /// Returns all versions of both files. Panics if they read one byte from two places.
    fn picture(&self) -> BTreeMap<InodeNumber, (Attributes, Vec<Byte>)> {
        let view = self.node.view();
        let mut stored = BTreeMap::new();
        let mut all = BTreeMap::new();
        let past = view
            .snapshots()
            .flat_map(|snapshot| self.files.map(|file| file.in_snapshot(snapshot.id)));
        for file in past.chain(self.files) {
            let Ok(attributes) = view.attributes(file) else {
                continue;
            };
            let mut bytes = read(&view, file, attributes.size);
            for byte in bytes.iter_mut().flatten() {
                assert_eq!(
                    *stored.entry(self.origin(*byte)).or_insert(*byte),
                    *byte,
                    "a duplicate"
                );
                *byte = self.origin(*byte);
            }
            all.insert(file, (attributes, bytes));
        }
        all
    }

    fn plan(&self, file: Option<InodeNumber>) -> Vec<Move> {
        plan_of(self.node.view().survey(file, SurveyCursor::default(), PLENTY)).moves
    }

    fn prepare(&self, planned: Move) -> Option<Relocation> {
        match planned.prepare(&self.node.view()).unwrap() {
            Prepared::Ready(relocation) => Some(relocation),
            _ => None,
        }
    }

    fn relocate(&mut self, relocation: Relocation) -> Applied {
        let chunk = chunk(1, self.node.index * 100, relocation.length() as u32);
        for piece in &relocation.pieces {
            for at in 0..piece.length {
                let origin = self.origin((piece.chunk, piece.chunk_offset + at));
                self.origins
                    .insert((chunk.id, piece.file_offset as u32 + at), origin);
            }
        }
        let before = self.picture();
        let applied = self.node.apply(LogBody::Relocate { relocation, chunk });
        check_invariants(&self.node.view());
        assert_eq!(self.picture(), before);
        applied
    }

    fn settle(&mut self, spare_bytes: u64) {
        let mut cursor = SurveyCursor::default();
        let mut has_moved = false;
        for _ in 0..200 {
            let plan = plan_of(self.node.view().survey(None, cursor, spare_bytes));
            for planned in plan.moves {
                assert_eq!(
                    self.relocate(self.prepare(planned).unwrap()).result,
                    ApplyResult::Done
                );
                has_moved = true;
            }
            cursor = plan.goes_on_at.unwrap_or_default();
            if plan.goes_on_at.is_none() && !std::mem::take(&mut has_moved) {
                return;
            }
        }
        panic!("compaction does not end");
    }

    fn stored_bytes(&self) -> usize {
        let chunks = self.node.view().chunks_after(None, usize::MAX).unwrap();
        chunks.iter().map(|(_, chunk)| chunk.length as usize).sum()
    }

    fn extents(&self) -> Vec<Extent> {
        self.node
            .view()
            .extents(self.files[0], 0, u64::MAX, 100)
            .unwrap()
            .extents
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20))]
    #[test]
    fn outdated_plans_change_and_duplicate_nothing(steps in prop::collection::vec((0..23_u8, 0..60_u64, 0..999_usize), 30..120)) {
        let mut bench = Bench::new();
        let mut plan = Vec::new();
        let mut ready = None;
        for (what, offset, number) in steps {
            let file = number % 2;
            let range = FileRange { offset, length: 1 + number as u64 % 23 };
            let inode = bench.files[file];
            let before = bench.picture();
            match what {
                0 | 1 => bench.snapshot(),
                2 => if let Some(snapshot) = bench.node.view().snapshots().nth(number % 4) {
                    bench.run(Operation::Snapshot(SnapshotAction::Delete(snapshot.name.clone())));
                },
                3 => bench.prune(),
                4 => bench.run(truncate(inode, offset)),
                5 => bench.copy(*before.keys().nth(number / 2 % before.len()).unwrap(), range, file, number as u64 % 41),
                6 => {
                    let inode = Target::Inode(inode);
                    let clears = number % 3 > 0;
                    bench.run(Operation::Allocate { inode, range, clears, extends: true, privileges: Privileges::Keep });
                }
                7 | 8 => (plan, ready) = (bench.plan((number % 3 == 0).then_some(inode)), None),
                9..=14 => {
                    if let Some(relocation) = ready {
                        bench.relocate(relocation);
                    }
                    ready = plan.pop().and_then(|planned| bench.prepare(planned));
                }
                15 if number % 3 == 0 => {
                    let purge = OmitAction::Purge { path: vec![name("a")], skips_locked: false };
                    bench.run(Operation::Snapshot(SnapshotAction::Omit(purge)));
                }
                _ => bench.write(file, &[offset, offset + 25], range.length as u32),
            }
            for (file, now) in bench.picture().iter().filter(|(file, _)| file.is_past()) {
                assert!(before.get(file).is_none_or(|then| then == now), "{file} has changed");
            }
        }
        bench.prune();
        bench.settle(PLENTY);
        for snapshot in bench.node.view().snapshots() {
            bench.run(Operation::Snapshot(SnapshotAction::Delete(snapshot.name.clone())));
        }
        bench.prune();
        bench.settle(0);
        let live = BTreeSet::from_iter(bench.picture().into_values().flat_map(|(_, bytes)| bytes).flatten());
        assert!(bench.stored_bytes() * 7 <= live.len() * 8);
    }
}

#[test]
fn a_file_under_snapshots_becomes_one_extent_without_using_more_space() {
    let mut bench = Bench::new();
    bench.write(0, &[0], 200);
    for offset in [10, 30, 15] {
        bench.snapshot();
        bench.write(0, &[offset, offset + 100], 10);
    }
    bench.settle(0);
    assert!(bench.extents().len() > 8, "defragmenting needs spare space");
    bench.settle(PLENTY);
    assert_eq!((bench.extents().len(), bench.stored_bytes()), (1, 260));
}

#[test]
fn a_clone_outdates_a_plan_and_then_moves_with_its_source() {
    let mut bench = Bench::new();
    let file = bench.files[0];
    bench.write(0, &[0], 200);
    bench.run(truncate(file, 50));
    let relocation = bench.prepare(bench.plan(Some(file)).remove(0)).unwrap();
    bench.copy(
        file,
        FileRange {
            offset: 0,
            length: 50,
        },
        1,
        7,
    );
    let applied = bench.relocate(relocation);
    assert_eq!(
        (applied.result, applied.effects.dead.len()),
        (ApplyResult::Outcome(Err(FsError::Stale)), 1)
    );
    assert!(
        bench.plan(Some(file)).is_empty(),
        "the file does not have all references"
    );
    bench.settle(0);
    assert_eq!(bench.stored_bytes(), 50);
}

#[test]
fn a_write_during_a_move_does_not_waste_it() {
    let mut bench = Bench::new();
    bench.write(0, &[0, 10, 20, 30], 10);
    let relocation = bench.prepare(bench.plan(None).remove(0)).unwrap();
    bench.write(0, &[14], 2);
    assert_eq!(bench.relocate(relocation).effects.dead.len(), 4);
    assert_eq!(bench.extents().len(), 3);
}

#[test]
fn busy_file_waits_until_half_is_dead() {
    let mut bench = Bench::new();
    bench.write(0, &[0], 1 << 20);
    for (size, is_spared) in [(700_000, true), (500_000, false)] {
        bench.run(truncate(bench.files[0], size));
        let changed = bench.node.view().attributes(bench.files[0]).unwrap().ctime;
        let plan = |since| {
            plan_of(
                bench
                    .node
                    .view()
                    .survey(None, SurveyCursor::default(), PLENTY)
                    .sparing(Some(since)),
            )
        };
        let busy = plan(Timestamp::from_unix_ns(changed.unix_ns() - 1));
        let quiet = plan(changed);
        assert_eq!(
            (busy.moves.is_empty(), busy.has_postponed),
            (is_spared, is_spared)
        );
        assert_eq!((quiet.moves.len(), quiet.has_postponed), (1, false));
    }
}

#[test]
fn a_few_small_writes_do_not_make_a_large_chunk_move() {
    let mut bench = Bench::new();
    bench.write(0, &[0], 1 << 20);
    bench.write(0, &[100, 5000, 90_000], 10);
    assert_eq!(Vec::from_iter(bench.plan(None).iter().map(Move::bytes)), [30]);
}

#[test]
fn a_full_disk_frees_similar_chunks_in_the_order_of_writing() {
    let mut bench = Bench::new();
    for (file, size) in [(0, 800_000), (1, 600_000)] {
        bench.write(file, &[0], 1 << 20);
        bench.run(truncate(bench.files[file], size));
    }
    let plan = plan_of(bench.node.view().survey(None, SurveyCursor::default(), 0));
    assert_eq!(
        Vec::from_iter(plan.moves.iter().map(Move::bytes)),
        [800_000, 600_000]
    );
}

#[test]
fn chosen_chunks_lose_even_one_dead_byte() {
    let mut bench = Bench::new();
    bench.write(0, &[0, 1000], 1000);
    bench.run(truncate(bench.files[0], 1999));
    assert!(bench.plan(None).is_empty());
    let chunks = BTreeSet::from_iter(bench.extents().iter().map(|extent| extent.chunk));
    let plan = plan_of(bench.node.view().survey_chunks(&chunks));
    assert_eq!(Vec::from_iter(plan.moves.iter().map(Move::bytes)), [999]);
}

#[test]
fn chunks_from_before_an_upgrade_are_compacted_after_it() {
    let mut bench = Bench::new();
    bench.node = Node::with_sessions(1);
    bench.node.apply(LogBody::RaiseFeatureLevel {
        level: level::SPACE - 1,
    });
    let file = bench.node.entry(create(InodeNumber::ROOT, "a", NewKind::File));
    bench.write(0, &[0], 200);
    bench.run(truncate(file, 50));
    let relocation = bench.prepare(bench.plan(None).remove(0)).unwrap();
    assert_eq!(
        bench.relocate(relocation).result,
        ApplyResult::Outcome(Err(FsError::NotSupported))
    );
    bench
        .node
        .apply(LogBody::RaiseFeatureLevel { level: level::SPACE });
    bench.settle(0);
    assert_eq!(bench.stored_bytes(), 50);
}
