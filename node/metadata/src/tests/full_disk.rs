//! Flushes, copies and snapshots for which the disk has little or no space.

use std::assert_matches;
use std::io::Write as _;

use bytes::Bytes;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use quorumfs_proto::command::{NewKind, OpenBySender, Operation, Target, XattrMode};
use quorumfs_proto::{InodeNumber, XattrName};

use super::support::*;
use crate::*;

/// A tmpfs; unmounted when dropped, also by a panic.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn new() -> SmallDisk {
        let disk = SmallDisk(tempfile::tempdir().unwrap());
        let tmpfs = Some("tmpfs");
        mount(tmpfs, disk.0.path(), tmpfs, MsFlags::empty(), Some("size=24m"))
            .expect("a tmpfs is mounted: the tests need root");
        disk
    }

    /// Returns a node at the newest level whose database is on this disk.
    fn node(&self) -> Node {
        let mut node = Node::new();
        node.store = MetadataStore::open(&self.0.path().join("metadata.redb"), SMALL).unwrap();
        node.apply(LogBody::RaiseFeatureLevel { level: level::NEWEST });
        node.open_with_key(1);
        node
    }

    /// Makes another file take all but `left_bytes`.
    fn leave(&self, left_bytes: u64) {
        let mut filler = std::fs::File::create(self.0.path().join("filler")).unwrap();
        let space = nix::sys::statvfs::statvfs(self.0.path()).unwrap();
        let bytes = space.blocks_available() * space.fragment_size() - left_bytes;
        filler.write_all(&vec![1; bytes as usize]).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

#[test]
fn a_snapshot_without_room_is_refused_and_the_next_is_taken() {
    let disk = SmallDisk::new();
    let mut source = Node::with_sessions(1);
    for n in 0..150 {
        let set = Operation::SetXattr {
            inode: Target::Inode(InodeNumber::ROOT),
            name: XattrName::new(format!("user.{n}").into_bytes()).unwrap(),
            value: Bytes::from(vec![n; 32 << 10]),
            mode: XattrMode::Set,
        };
        source.operate(set).unwrap();
    }
    source.store.freeze();
    source.store.flush().unwrap();
    let snapshot = source.store.snapshot();
    let rows: Vec<Row> = snapshot.rows().collect::<Result<_, _>>().unwrap();

    let store = MetadataStore::open(&disk.0.path().join("metadata.redb"), SMALL).unwrap();
    let receive = || {
        let mut installation = store.begin_install()?;
        for some in rows.chunks(16) {
            installation.add(some)?;
        }
        installation.finish()
    };
    let before = store.position();
    let filler = disk.0.path().join("filler");
    let mut file = std::fs::File::create(&filler).unwrap();
    // There is enough space to start, but not to finish.
    let room = |file: &mut std::fs::File, left: u64| {
        while nix::sys::statvfs::statvfs(disk.0.path())
            .unwrap()
            .blocks_available() as u64
            * 4096
            > left
        {
            file.write_all(&[1; 64 << 10]).unwrap();
        }
    };
    for left in [10 << 20, 5 << 20] {
        room(&mut file, left);
        assert!(
            matches!(receive(), Err(StorageFault::NoSpace { .. })),
            "with {left} bytes"
        );
        assert_eq!(store.position(), before);
    }
    drop(file);
    std::fs::remove_file(&filler).unwrap();
    let received = receive().unwrap();
    // A received snapshot needs no further space.
    let mut file = std::fs::File::create(&filler).unwrap();
    while file.write_all(&[1; 4096]).is_ok() {}
    assert_eq!(&store.install(received).unwrap(), snapshot.position());
    assert_eq!(dump(&store.view()), dump(&source.view()));
}

fn flush(node: &Node) -> Result<Position, StorageFault> {
    node.store.freeze();
    node.store.flush()
}

/// Creates a file with `count` extended attributes of 32 KiB.
fn create_large(node: &mut Node, text: &str, count: usize) -> InodeNumber {
    let file = node.entry(create(InodeNumber::ROOT, text, NewKind::File));
    for number in 0..count {
        let set = Operation::SetXattr {
            inode: Target::Inode(file),
            name: XattrName::new(format!("user.{number}").into_bytes()).unwrap(),
            value: Bytes::from(vec![1; 32 << 10]),
            mode: XattrMode::Set,
        };
        node.operate(set).unwrap();
    }
    file
}

#[test]
fn a_deletion_is_flushed_if_its_pages_fit_and_its_space_returns() {
    let disk = SmallDisk::new();
    let mut node = disk.node();
    create_large(&mut node, "large", 80);
    let names = Vec::from_iter((0..1000).map(|number| number.to_string()));
    for text in &names {
        create_large(&mut node, text, 0);
    }
    flush(&node).unwrap();
    disk.leave(2 << 20);
    assert!(!node.store.has_space_to_shrink().unwrap());

    names.iter().for_each(|text| node.unlink_for_all(text));
    node.reclaim(1024);
    assert!(node.store.overlay_page_bytes() > 16 << 20);
    assert_eq!(flush(&node).unwrap().index, node.index);
    assert!(!node.store.has_space_to_shrink().unwrap());

    node.unlink_for_all("large");
    node.reclaim(1024);
    flush(&node).unwrap();
    assert!(node.store.has_space_to_shrink().unwrap());
    let before = dump(&node.view());
    while !node.store.shrink(2 << 20).unwrap() {}
    assert_eq!(dump(&node.view()), before);
    assert!(!node.store.has_space_to_shrink().unwrap());
}

#[test]
fn rows_that_do_not_fit_are_flushed_together_with_their_deletion() {
    let disk = SmallDisk::new();
    let mut node = disk.node();
    create_large(&mut node, "old", 1);
    let flushed = flush(&node).unwrap();
    // The first would fit, but not leave the margin. The second is too large for the disk.
    for (text, count, left_bytes) in [("first", 16, 4 << 20), ("second", 128, 6 << 20)] {
        create_large(&mut node, text, count);
        disk.leave(left_bytes);
        assert_matches!(flush(&node), Err(StorageFault::NoSpace { .. }));
        assert_eq!(node.store.durable_position(), flushed);
    }
    disk.leave(1 << 20);
    for text in ["first", "second", "old"] {
        node.unlink_for_all(text);
    }
    node.reclaim(RECLAIM_WORK_MAX);
    let applied = dump(&node.view());
    assert_eq!(flush(&node).unwrap().index, node.index);
    let reopened = MetadataStore::inspect(&disk.0.path().join("metadata.redb")).unwrap();
    assert_eq!(dump(&reopened.view()), applied);
}

#[test]
fn a_release_frees_no_more_inodes_than_a_step() {
    let mut node = Node::at_newest_level(1);
    let names = Vec::from_iter((0..100).map(|number| number.to_string()));
    let inodes = Vec::from_iter(names.iter().map(|text| create_large(&mut node, text, 0)));
    for text in &names {
        node.operate(unlink(InodeNumber::ROOT, text, OpenBySender::Yes))
            .unwrap();
    }
    node.answer_all(1, &inodes);
    node.reclaim(1024);
    node.operate(Operation::ReleaseUnlinked { inodes }).unwrap();
    assert_eq!(node.view().inode_count(), u64::from(101 - RECLAIM_WORK_MAX));
    node.reclaim(1024);
    assert_eq!(node.view().inode_count(), 1);
}

#[test]
fn unlinked_files_can_be_freed_before_the_rest_of_their_tree() {
    let mut node = Node::at_newest_level(1);
    let tree = node.entry(create(InodeNumber::ROOT, "tree", NewKind::Directory));
    for number in 0..100 {
        node.entry(create(tree, &number.to_string(), NewKind::File));
    }
    let removal = Operation::Remove {
        parent: Target::Inode(InodeNumber::ROOT),
        name: name("tree"),
    };
    node.operate(removal).unwrap();
    while node.view().inode_count() > 1 {
        node.apply(LogBody::Reclaim { work_max: 10 });
        node.answer_all(1, &[]);
        assert!(!node.view().queues_more_than(11).unwrap());
        while node.view().has_answered().unwrap() {
            node.apply(LogBody::FreeUnlinked { work_max: 10 });
        }
        check_invariants(&node.view());
    }
}

#[test]
fn a_large_file_that_no_snapshot_contains_can_be_freed_out_of_turn() {
    let mut node = Node::at_newest_level(1);
    let old = node.file(InodeNumber::ROOT, "old");
    node.snapshot("then");
    let new = node.file(InodeNumber::ROOT, "new");
    assert!(!node.view().is_large_and_unkept(old).unwrap());
    assert!(node.view().is_large_and_unkept(new).unwrap());
    node.unlink_for_all("old");
    node.operate(unlink(InodeNumber::ROOT, "new", OpenBySender::Yes))
        .unwrap();
    let history_rows = node.view().history_rows().unwrap();
    let step = LogBody::FreeFile {
        inode: new,
        work_max: RECLAIM_WORK_MAX,
    };

    // The session may still have it open.
    assert_eq!(node.view().unkept_deleted_file().unwrap(), None);
    assert!(node.apply(step.clone()).effects.dead.is_empty());

    node.answer_all(1, &[]);
    assert_eq!(node.view().unkept_deleted_file().unwrap(), Some(new));
    assert_eq!(node.apply(step).effects.dead.len(), 1);
    assert_eq!(node.view().unkept_deleted_file().unwrap(), None);
    assert_eq!(node.view().history_rows().unwrap(), history_rows);
    assert_eq!(node.view().inode_count(), 2);
    check_invariants(&node.view());
}

#[test]
fn a_copy_that_has_failed_is_not_repeated_with_the_same_space() {
    let disk = SmallDisk::new();
    let mut node = disk.node();
    create_large(&mut node, "large", 120);
    create_large(&mut node, "kept", 40);
    flush(&node).unwrap();
    node.unlink_for_all("large");
    node.reclaim(1024);
    flush(&node).unwrap();
    disk.leave(4 << 20);
    assert!(node.store.has_space_to_shrink().unwrap());

    disk.leave(64 << 10);
    assert_matches!(node.store.shrink(2 << 20), Err(StorageFault::NoSpace { .. }));
    disk.leave(4 << 20);
    assert!(!node.store.has_space_to_shrink().unwrap());
    disk.leave(6 << 20);
    assert!(node.store.has_space_to_shrink().unwrap());
}
