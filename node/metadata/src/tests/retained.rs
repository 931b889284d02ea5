//! Tests the space figures of snapshots against really deleting them.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use quorumfs_proto::command::*;
use quorumfs_proto::omission::OmitAction;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotId};
use quorumfs_proto::*;

use super::snapshots::{change, rename};
use super::support::*;
use crate::snapshots::pruning::kept_extent;
use crate::snapshots::tables::History;
use crate::store::overlay::KeyRange;
use crate::tables::{Chunks, Extents};
use crate::*;

const ROOT: InodeNumber = InodeNumber::ROOT;

/// Returns the bytes of all chunks, and the number of history entries.
fn stored(node: &Node) -> (u64, u64) {
    let view = node.view();
    let chunks = view.layers.scan::<Chunks>(KeyRange::ALL).unwrap();
    let bytes = chunks.map(|row| u64::from(row.unwrap().1.length)).sum();
    let rows = view.layers.scan::<History>(KeyRange::ALL).unwrap().count();
    (bytes, rows as u64)
}

/// Returns the number of history entries that say that their row was absent.
fn absences(view: &View) -> u64 {
    let entries = view.layers.scan::<History>(KeyRange::ALL).unwrap();
    entries
        .map(Result::unwrap)
        .filter(|(_, value)| value.is_none())
        .count() as u64
}

/// Returns the offsets in each chunk that any row references.
fn referenced(view: &View) -> BTreeMap<ChunkId, BTreeSet<u32>> {
    let live = view
        .layers
        .scan::<Extents>(KeyRange::ALL)
        .unwrap()
        .map(|row| row.unwrap().1);
    let saved = view
        .layers
        .scan::<History>(KeyRange::ALL)
        .unwrap()
        .map(Result::unwrap);
    let saved = saved.filter_map(|(key, value)| kept_extent(key.table, value.as_deref()).unwrap());
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    for extent in live.filter(|extent| !extent.is_reserved()).chain(saved) {
        all.entry(extent.chunk)
            .or_default()
            .extend(extent.chunk_offset..extent.chunk_offset + extent.length);
    }
    all
}

fn prune(node: &mut Node) {
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let found = node.view().garbage(&from).unwrap();
        node.apply(LogBody::PruneHistory { rows: found.rows });
        next = found.goes_on_at;
    }
}

fn take(node: &mut Node, text: &str) -> SnapshotId {
    node.snapshot(text).snapshot().unwrap()
}

/// Excludes, includes or purges a name in the root, which may be refused.
fn omit(node: &mut Node, choice: usize) {
    let top = name(["a", "ab", "b"][choice % 3]);
    let inode = node.view().lookup(ROOT, &top).map_or(ROOT, |found| found.inode);
    let action = match choice % 4 {
        0 | 1 => OmitAction::Exclude(inode),
        2 => OmitAction::Include(inode),
        _ => OmitAction::Purge {
            path: vec![top],
            skips_locked: false,
        },
    };
    let _ = node.operate(Operation::AdministerSnapshots(SnapshotAction::Omit(action)));
    while node.view().has_walks().unwrap() {
        node.apply(LogBody::WalkOmissions { work_max: 50 });
    }
}

fn clone_file(node: &mut Node, from: InodeNumber, text: &str, length: u64) {
    let to = node.entry(create(ROOT, text, NewKind::File));
    let copy = Operation::CopyRange {
        from: Target::Inode(from),
        range: FileRange { offset: 0, length },
        to: Target::Inode(to),
        to_offset: 0,
        privileges: Privileges::Keep,
    };
    node.operate(copy).unwrap();
}

fn directories(node: &Node, id: SnapshotId, count_max: usize) -> Vec<String> {
    let found = node.view().retaining_directories(id, count_max).unwrap();
    let line = |found: RetainingDirectory| {
        let path = String::from_utf8(found.path.unwrap_or_else(|| b"rest".to_vec())).unwrap();
        format!("{path} {} {}", found.bytes, found.shared_bytes)
    };
    found.into_iter().map(line).collect()
}

/// Deletes the snapshots that `is_deleted` selects, and compares the effect with the prediction.
fn check_deletion(node: &mut Node, is_deleted: impl Fn(SnapshotId) -> bool) {
    let view = node.view();
    let before = stored(node);
    let space = view.snapshot_space().unwrap();
    assert_eq!(space.total().rows, before.1);
    for snapshot in view.snapshots() {
        let alone = space.alone(snapshot.id);
        let found = view.retaining_directories(snapshot.id, 2).unwrap();
        assert_eq!(alone, space.freed_by(|id| id == snapshot.id));
        assert_eq!(
            alone.data_bytes(),
            found.iter().map(|found| found.bytes).sum::<u64>()
        );
        if is_deleted(snapshot.id) {
            node.delete_snapshot(&snapshot.name.to_string());
        }
    }
    let mut predicted = space.freed_by(is_deleted);
    predicted += space.unpruned();
    prune(node);
    let after = stored(node);
    let freed = before.0 - after.0;
    let was = referenced(&view);
    let left = referenced(&node.view());
    let dead: u64 = left
        .iter()
        .map(|(id, offsets)| (was[id].len() - offsets.len()) as u64)
        .sum();
    assert!(predicted.bytes <= freed);
    assert_eq!(predicted.data_bytes(), freed + dead, "{predicted:?}");
    // An entry that says "absent" is also pruned with the later value that it hides, while its holders stay.
    let freed_rows = before.1 - after.1;
    let freed_absences = absences(&view) - absences(&node.view());
    let tolerance = 3 + before.1 / 8;
    assert!(
        predicted.rows <= freed_rows + tolerance && freed_rows - freed_absences <= predicted.rows + tolerance,
        "{before:?} {after:?} {predicted:?}, {freed_absences} absences"
    );
    assert_eq!(
        node.view().snapshot_space().unwrap().unpruned(),
        Retained::default()
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn snapshot_deletion_frees_predicted_space(has_clones in any::<bool>(), steps in prop::collection::vec((0..30_u8, 0..999_usize, 0..999_usize), 50..200)) {
        let mut node = Node::at_newest_level(1);
        for (number, step) in steps.into_iter().enumerate() {
            let all: Vec<_> = node.view().snapshots().cloned().collect();
            let roots: Vec<_> = all.iter().map(|snapshot| ROOT.in_snapshot(snapshot.id)).collect();
            match step.0 {
                18..=22 => drop(node.snapshot(&number.to_string())),
                23 if !all.is_empty() => node.delete_snapshot(&all[step.1 % all.len()].name.to_string()),
                24 => node.free_all(),
                25 => check_deletion(&mut node, |id| (step.1 >> (id.0 % 10)) & 1 == 1),
                28 | 29 => omit(&mut node, step.1),
                12 | 26 | 27 if !has_clones => {}
                // Clones give a chunk holders that are not adjacent.
                26 | 27 => change(&mut node, (12, step.1, step.2), &roots),
                _ => change(&mut node, step, &roots),
            }
        }
        check_deletion(&mut node, |id| id.0 % 3 > 0);
        check_deletion(&mut node, |_| true);
    }
}

#[test]
fn older_snapshots_do_not_hold_restored_file() {
    let mut node = Node::at_newest_level(1);
    let file = node.file(ROOT, "file");
    let first = take(&mut node, "first");
    node.unlink_for_all("file");
    let between = take(&mut node, "between");
    clone_file(&mut node, file.in_snapshot(first), "file", 100);
    let last = take(&mut node, "last");
    node.free_all();
    assert_eq!(node.view().snapshot_space().unwrap().total().data_bytes(), 0);
    node.unlink_for_all("file");
    node.free_all();
    let space = node.view().snapshot_space().unwrap();
    assert_eq!(space.freed_by(|id| id != between).bytes, 100);
    assert_eq!(space.freed_by(|id| id != last).bytes, 0);
}

#[test]
fn a_file_is_not_held_by_a_snapshot_that_excludes_it() {
    let mut node = Node::at_newest_level(1);
    let directory = node.entry(create(ROOT, "a", NewKind::Directory));
    let file = node.file(directory, "file");
    omit(&mut node, 0);
    take(&mut node, "excluded");
    omit(&mut node, 6);
    let id = take(&mut node, "included");
    node.write(file, &[0], 100);
    assert_eq!(node.view().snapshot_space().unwrap().alone(id).bytes, 100);
    check_deletion(&mut node, |other| other == id);
}

#[test]
fn the_overwritten_part_of_a_live_chunk_needs_compaction() {
    let mut node = Node::at_newest_level(1);
    let file = node.file(ROOT, "image");
    let id = take(&mut node, "then");
    node.write(file, &[10, 50], 15);
    let alone = node.view().snapshot_space().unwrap().alone(id);
    assert_eq!((alone.bytes, alone.compactable_bytes), (0, 30));
}

#[test]
fn snapshot_holds_unshared_part() {
    let mut node = Node::at_newest_level(1);
    let file = node.file(ROOT, "original");
    clone_file(&mut node, file, "clone", 10);
    let id = take(&mut node, "then");
    node.unlink_for_all("original");
    node.free_all();
    let alone = node.view().snapshot_space().unwrap().alone(id);
    assert_eq!((alone.bytes, alone.compactable_bytes), (0, 90));
}

#[test]
fn directories_have_the_paths_of_their_snapshot() {
    let mut node = Node::at_newest_level(1);
    let outer = node.entry(create(ROOT, "outer", NewKind::Directory));
    let inner = node.entry(create(outer, "inner", NewKind::Directory));
    node.file(outer, "unchanged");
    let files = ["a", "b", "c", "d"].map(|text| node.file(inner, text));
    let top = node.file(ROOT, "top");
    let first = take(&mut node, "first");
    node.operate(rename((outer, "inner"), (ROOT, "moved"))).unwrap();
    node.write(files[0], &[0], 100);
    let second = take(&mut node, "second");
    for file in [files[1], files[2], files[3], top] {
        node.write(file, &[0], 100);
    }
    assert_eq!(directories(&node, first, 9), ["/outer/inner 100 300", "/ 0 100"]);
    assert_eq!(directories(&node, second, 1), ["/moved 0 300", "rest 0 100"]);
    let unknown = node.view().retaining_directories(SnapshotId(9), 1);
    assert_matches!(unknown, Err(Failure::Rejected(FsError::NotFound)));
}

#[test]
fn more_shared_chunks_than_fit_in_memory_are_estimated() {
    let mut node = Node::at_newest_level(1);
    let files =
        Vec::from_iter((0..150).map(|number| node.entry(create(ROOT, &format!("{number}"), NewKind::File))));
    for (number, file) in files.iter().enumerate() {
        node.write(*file, &[0, 10, 20, 30, 40, 50, 60, 70], 10);
        clone_file(&mut node, *file, &format!("{number}.clone"), 80);
    }
    let id = take(&mut node, "then");
    for number in 0..files.len() {
        node.unlink_for_all(&format!("{number}"));
        node.unlink_for_all(&format!("{number}.clone"));
    }
    node.free_all();
    let estimate = node.view().snapshot_space().unwrap().alone(id).bytes;
    assert!(estimate.abs_diff(12_000) < 3000, "{estimate}");
}
