//! The copy that gives back the space of deleted rows, beside flushes, crashes and Raft snapshots.

use proptest::prelude::*;
use quorumfs_proto::command::NewKind;
use quorumfs_proto::journal::RETENTION_S;
use quorumfs_proto::{InodeNumber, SymlinkTarget};

use super::support::*;
use crate::{JournalTrimmer, LogBody, MetadataStore, TrimPlan};

fn flush(node: &Node) {
    node.store.freeze();
    node.store.flush().unwrap();
}

fn add(node: &mut Node, number: usize, target_bytes: usize) -> bool {
    let kind = NewKind::Symlink(SymlinkTarget::new(vec![b'x'; target_bytes]).unwrap());
    let created = node.operate(create(InodeNumber::ROOT, &number.to_string(), kind));
    created.is_ok()
}

/// Removes the events of the journal, as a month would.
fn expire_journal(node: &mut Node) {
    let mut trimmer = JournalTrimmer::default();
    let later_s = node.view().last_stamp().seconds + 2 * RETENTION_S;
    loop {
        match trimmer.plan(&node.view(), later_s, u64::MAX).unwrap() {
            TrimPlan::Done => return,
            TrimPlan::Continue => {}
            TrimPlan::Propose(step) => _ = node.apply(LogBody::TrimJournal(step)),
        }
    }
}

/// Opens the database as a node would find it after `kill -9`.
fn after_crash(node: &Node) -> (MetadataStore, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    for entry in node.folder.path().read_dir().unwrap().map(Result::unwrap) {
        std::fs::copy(entry.path(), folder.path().join(entry.file_name())).unwrap();
    }
    let store = MetadataStore::open(&folder.path().join("metadata.redb"), SMALL).unwrap();
    assert_eq!(folder.path().read_dir().unwrap().count(), 1);
    (store, folder)
}

#[test]
fn deleted_rows_give_their_space_back() {
    let mut node = Node::at_newest_level(1);
    assert!((0..5000).all(|number| add(&mut node, number, 3000)));
    flush(&node);
    assert_eq!(node.store.shrunk_bytes().unwrap(), None);
    for number in (0..5000).filter(|number| number % 100 != 0) {
        node.unlink_for_all(&number.to_string());
    }
    node.reclaim(10_000);
    expire_journal(&mut node);
    flush(&node);
    let large_bytes = node.store.file_bytes().unwrap();
    assert!(node.store.shrunk_bytes().unwrap().unwrap() < large_bytes / 10);

    let (restarted, _folder) = after_crash(&node);
    let checked = restarted.check(None, u64::MAX).unwrap();
    restarted.note_row_bytes(checked.bytes).unwrap();
    assert!(restarted.shrunk_bytes().unwrap().is_some());

    let earlier = node.view();
    while !node.store.shrink(50_000).unwrap() {}
    assert!(node.store.file_bytes().unwrap() < large_bytes / 5);
    assert_eq!(node.store.shrunk_bytes().unwrap(), None);
    assert_eq!(dump(&node.view()), dump(&earlier));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn a_copy_changes_no_row(steps in prop::collection::vec((0..16, 0..12_usize), 40..120)) {
        let mut node = Node::at_newest_level(1);
        flush(&node);
        let mut flushed = dump(&node.view());
        for (kind, number) in steps {
            let before = dump(&node.view());
            match kind {
                0..5 if add(&mut node, number, 10) => {}
                0..5 => node.unlink_for_all(&number.to_string()),
                5..8 => {
                    flush(&node);
                    flushed = before;
                }
                8..14 => {
                    node.store.shrink(number as u64 * 40).unwrap();
                    prop_assert_eq!(dump(&node.view()), before);
                }
                14 => prop_assert_eq!(&dump(&after_crash(&node).0.view()), &flushed),
                _ => {
                    let mut other = Node::at_newest_level(1);
                    add(&mut other, number, 20);
                    flush(&other);
                    let rows: Result<Vec<_>, _> = other.store.snapshot().rows().collect();
                    let mut installation = node.store.begin_install().unwrap();
                    installation.add(&rows.unwrap()).unwrap();
                    node.store.install(installation.finish().unwrap()).unwrap();
                    flushed = dump(&other.view());
                    std::mem::swap(&mut node.store, &mut other.store);
                    std::mem::swap(&mut node.folder, &mut other.folder);
                    node = other;
                }
            }
        }
        while !node.store.shrink(200).unwrap() {}
        prop_assert_eq!(dump(&after_crash(&node).0.view()), flushed);
    }
}
