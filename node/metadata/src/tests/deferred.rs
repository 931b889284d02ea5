//! Tests of deferred operations.

use quorumfs_proto::command::{Command, NewKind, OpenBySender, Operation, RenameMode, Target};
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotKind};
use quorumfs_proto::{FileKind, FsError, InodeNumber, OperationResult, Outcome, Timestamp};

use super::support::{Node, create, name, unlink, write_chunks};
use crate::{Failure, LogBody};

const ROOT: InodeNumber = InodeNumber::ROOT;

fn deferred(
    at: Timestamp,
    inode: InodeNumber,
    other: Option<InodeNumber>,
    operation: Operation,
) -> Vec<Operation> {
    vec![Operation::Deferred { at, inode, other }, operation]
}

fn send(node: &mut Node, session: u64, operations: Vec<Operation>) -> Result<Outcome, FsError> {
    let chunks = Vec::new();
    node.call(session, Command { chunks, operations }).0
}

/// Returns an inode without a name that session 1 has made.
fn unnamed(node: &mut Node) -> InodeNumber {
    let Operation::Create { inode, .. } = create(ROOT, "unused", NewKind::File) else {
        unreachable!()
    };
    node.entry(Operation::CreateUnlinked { inode })
}

#[test]
fn a_creation_has_its_number_and_its_time() {
    let mut node = Node::at_newest_level(2);
    let directory = unnamed(&mut node);
    let link = unnamed(&mut node);
    let then = node.view().last_stamp();
    let later = then.plus_nanoseconds(1);
    node.operate(create(ROOT, "other", NewKind::File)).unwrap();
    let target = quorumfs_proto::SymlinkTarget::new(b"target".to_vec()).unwrap();
    let mut operations = deferred(then, directory, None, create(ROOT, "d", NewKind::Directory));
    operations.extend(deferred(
        later,
        link,
        None,
        create(directory, "link", NewKind::Symlink(target)),
    ));
    send(&mut node, 1, operations.clone()).unwrap();
    let made = node.attributes(directory);
    let inside = node.attributes(link);
    assert_eq!((made.kind, made.links, made.size), (FileKind::Directory, 2, 1));
    assert_eq!((made.birth_time, made.mtime), (then, later));
    assert_eq!(
        (inside.kind, inside.ctime, inside.size),
        (FileKind::Symlink, later, 6)
    );
    assert!(node.attributes(ROOT).ctime > then, "it grows with every change");
    // These inode numbers are already used, and a session cannot use the numbers of another session.
    assert_eq!(send(&mut node, 1, operations), Err(FsError::Exists));
    let used = deferred(then, link, None, create(ROOT, "e", NewKind::File));
    assert_eq!(send(&mut node, 1, used), Err(FsError::Stale));
    let foreign = unnamed(&mut node);
    let stolen = deferred(then, foreign, None, create(ROOT, "e", NewKind::File));
    assert_eq!(send(&mut node, 2, stolen), Err(FsError::NotFound));
}

#[test]
fn snapshot_omits_reserved_numbers() {
    let mut node = Node::at_newest_level(1);
    let reserved = node.operate(Operation::ReserveInodes { count: 2 }).unwrap();
    let [OperationResult::Reserved { first }] = reserved.results[..] else {
        panic!("{reserved:?}");
    };
    let make = SnapshotAction::Create(name("before"), SnapshotKind::Manual);
    let made = node.operate(Operation::Snapshot(make)).unwrap();
    let [OperationResult::Snapshot(snapshot)] = &made.results[..] else {
        panic!("{made:?}");
    };
    let then = node.view().last_stamp();
    let creation = deferred(then, first, None, create(ROOT, "late", NewKind::File));
    send(&mut node, 1, creation).unwrap();
    let view = node.view();
    assert_eq!(view.lookup(ROOT, &name("late")).unwrap().inode, first);
    let verdict = |found| Failure::split(found).unwrap();
    let past = view.lookup(ROOT.in_snapshot(snapshot.id), &name("late"));
    assert_eq!(verdict(past), Err(FsError::NotFound));
    let past = view.attributes(first.in_snapshot(snapshot.id));
    assert_eq!(verdict(past), Err(FsError::Stale));
}

#[test]
fn deferred_removal_spares_a_replacement() {
    let mut node = Node::at_newest_level(2);
    let [old, moved, new] = ["old", "moved", "new"].map(|text| {
        let made = node.operate(create(ROOT, text, NewKind::File)).unwrap();
        made.touched.last().unwrap().inode
    });
    let then = node.view().last_stamp();
    let rename = |to: &str| Operation::Rename {
        from_parent: Target::Inode(ROOT),
        from_name: name("moved"),
        to_parent: Target::Inode(ROOT),
        to_name: name(to),
        mode: RenameMode::Replace,
        held: OpenBySender::Yes,
    };
    let removal = unlink(ROOT, "new", OpenBySender::Yes);
    for stale in [
        deferred(then, old, None, removal.clone()),
        deferred(then, moved, None, rename("new")),
        deferred(then, moved, Some(old), rename("new")),
        deferred(then, old, Some(new), rename("new")),
    ] {
        assert_eq!(
            send(&mut node, 1, stale.clone()),
            Err(FsError::Stale),
            "{stale:?}"
        );
    }
    send(&mut node, 1, deferred(then, moved, Some(new), rename("new"))).unwrap();
    assert_eq!(node.attributes(new).links, 0);
    send(&mut node, 1, deferred(then, moved, None, removal)).unwrap();
}

#[test]
fn a_write_changes_ctime_to_the_time_of_the_program() {
    let mut node = Node::at_newest_level(1);
    let file = node.entry(create(ROOT, "file", NewKind::File));
    let before = node.attributes(file).ctime;
    node.operate(create(ROOT, "other", NewKind::File)).unwrap();
    let written = node.view().last_stamp();
    node.operate(create(ROOT, "third", NewKind::File)).unwrap();
    let mut command = write_chunks(Target::Inode(file), 1, 1, &[0], 10);
    if let Operation::Write { mtime, .. } = &mut command.operations[0] {
        *mtime = Some(written);
    }
    let body = LogBody::Call(node.mutation(quorumfs_proto::SessionId(1), command));
    let changes = node.apply(body).effects.changed;
    let after = node.attributes(file);
    assert_eq!((after.mtime, after.ctime), (written, written));
    assert!(written > before);
    // Lease holders are notified, although the inode's ctime is set to an earlier time.
    assert!(changes.iter().any(|change| change.inode == file));
}
