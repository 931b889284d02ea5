//! Tests of the changes that an entry reports, which determine the leases to recall.

use quorumfs_proto::command::{AttributeChanges, NewKind, OpenBySender, RenameMode, Target};
use quorumfs_proto::lease::ContentChange;
use quorumfs_proto::{Command, InodeNumber, Operation, SessionId};

use super::support::{Node, create, name, set, truncate, unlink};
use crate::LogBody;

/// Applies a command of session 1 and returns the inodes that it changed, with the names.
fn changed(node: &mut Node, operation: Operation) -> Vec<(u64, usize)> {
    let body = LogBody::Call(node.mutation(SessionId(1), Command::single(operation)));
    let effects = node.apply(body.clone()).effects;
    assert_eq!(effects.changed_by, Some(SessionId(1)));
    assert_eq!(node.apply(body).effects.changed, [], "a repeated result");
    let changes = effects.changed;
    changes
        .iter()
        .map(|change| (change.inode.0, change.names.len()))
        .collect()
}

#[test]
fn change_lists_its_inodes_and_names() {
    let mut node = Node::with_sessions(1);
    let root = InodeNumber::ROOT;
    let directory = node.entry(create(root, "directory", NewKind::Directory));
    let file = node.entry(create(root, "file", NewKind::File));
    let found = changed(&mut node, create(directory, "new", NewKind::File));
    assert_eq!(found.len(), 2);
    assert!(found.contains(&(directory.0, 1)));
    let renamed = Operation::Rename {
        from_parent: Target::Inode(root),
        from_name: name("file"),
        to_parent: Target::Inode(directory),
        to_name: name("new"),
        mode: RenameMode::Replace,
        held: OpenBySender::No,
    };
    let found = changed(&mut node, renamed);
    for touched in [(root.0, 1), (directory.0, 1), (file.0, 0)] {
        assert!(found.contains(&touched), "{touched:?} in {found:?}");
    }
    assert_eq!(found.len(), 4, "the replaced file, too: {found:?}");
    assert_eq!(
        changed(&mut node, unlink(directory, "new", OpenBySender::No)).len(),
        2
    );
}

#[test]
fn only_truncation_and_writes_change_content() {
    let mut node = Node::with_sessions(1);
    let file = node.entry(create(InodeNumber::ROOT, "file", NewKind::File));
    let chmod = AttributeChanges {
        mode: Some(0o600),
        ..AttributeChanges::default()
    };
    for (operation, content) in [
        (truncate(file, 10), ContentChange::Changed),
        (set(file, chmod), ContentChange::Same),
    ] {
        let body = LogBody::Call(node.mutation(SessionId(1), Command::single(operation)));
        let changes = node.apply(body).effects.changed;
        let of_file = changes.into_iter().find(|change| change.inode == file);
        assert_eq!(of_file.map(|change| change.content), Some(content));
    }
}
