//! Commands with conditions, and locks on paths.

use bytes::Bytes;
use quorumfs_proto::command::*;
use quorumfs_proto::lock::LockMode;
use quorumfs_proto::path_lock::*;
use quorumfs_proto::*;

use super::support::*;
use crate::LogBody;

const ROOT: InodeNumber = InodeNumber::ROOT;

fn path(text: &str) -> Vec<Name> {
    text.split('/')
        .filter(|part| !part.is_empty())
        .map(name)
        .collect()
}

fn at(seconds: i64) -> Timestamp {
    Timestamp {
        seconds,
        nanoseconds: 0,
    }
}

fn token(number: u8) -> LockToken {
    LockToken([number; 16])
}

fn operate_at(node: &mut Node, seconds: i64, operation: Operation) -> Result<(), FsError> {
    let mutation = node.mutation(SessionId(1), Command::single(operation));
    match node.apply_at(at(seconds), LogBody::Call(mutation)).result {
        crate::ApplyResult::Outcome(outcome) => outcome.map(|_| ()),
        other => panic!("not decided: {other:?}"),
    }
}

/// Creates the directories and the file of a path. The last component may exist already.
fn make(node: &mut Node, text: &str) {
    let names = path(text);
    let mut parent = ROOT;
    for (at, name) in names.iter().enumerate() {
        let is_file = at + 1 == names.len() && !text.ends_with('/');
        parent = node.entry(Operation::Create {
            parent: Target::Inode(parent),
            name: name.clone(),
            inode: new_inode(if is_file {
                NewKind::File
            } else {
                NewKind::Directory
            }),
            existing: IfExists::Open,
        });
    }
}

/// Takes a lock at second 1 that expires at second 100. A path that ends in `/` is locked recursively.
fn lock(node: &mut Node, text: &str, number: u8, mode: LockMode) -> Result<(), FsError> {
    let lock = PathLock {
        token: token(number),
        mode,
        covers_below: text.ends_with('/'),
        expires: at(100),
        owner: Bytes::new(),
    };
    let action = PathLockAction::Take(lock);
    operate_at(
        node,
        1,
        Operation::LockPath {
            path: path(text),
            action,
        },
    )
}

fn allows(node: &mut Node, seconds: i64, text: &str, change: PathUse, tokens: &[u8]) -> bool {
    let condition = Condition::Unlocked {
        path: path(text),
        change,
        tokens: tokens.iter().copied().map(token).collect(),
    };
    match operate_at(node, seconds, Operation::Require(condition)) {
        Ok(()) => true,
        Err(refused) => {
            assert_eq!(refused, FsError::WouldBlock);
            false
        }
    }
}

#[test]
fn entry_condition_guards_command() {
    let mut node = Node::at_newest_level(1);
    let file = node.entry(create(ROOT, "f", NewKind::File));
    let seen = |node: &Node| {
        Some(SeenInode {
            inode: file,
            content_version: Some(node.attributes(file).content_version),
        })
    };
    let first = seen(&node);
    let guarded = |text, seen| Command {
        chunks: Vec::new(),
        operations: vec![
            Operation::Require(Condition::Entry {
                parent: Target::Inode(ROOT),
                name: name(text),
                seen,
            }),
            unlink(ROOT, "f", OpenBySender::Yes),
        ],
    };
    node.operate(truncate(file, 10)).unwrap();
    for wrong in [first, None] {
        assert_eq!(node.call(1, guarded("f", wrong)).0.unwrap_err(), FsError::Stale);
    }
    assert_eq!(node.call(1, guarded("g", first)).0.unwrap_err(), FsError::Stale);
    let in_any_version = SeenInode {
        inode: file,
        content_version: None,
    };
    let look = Operation::Require(Condition::Entry {
        parent: Target::Inode(ROOT),
        name: name("f"),
        seen: Some(in_any_version),
    });
    node.operate(look).unwrap();
    let present = seen(&node);
    node.call(1, guarded("f", present)).0.unwrap();
    assert_eq!(node.attributes(ROOT).size, 0);
}

#[test]
fn path_lock_blocks_other_writers() {
    let mut node = Node::at_newest_level(1);
    make(&mut node, "a/b/");
    make(&mut node, "f");
    lock(&mut node, "a/b/", 1, LockMode::Exclusive).unwrap();
    lock(&mut node, "f", 2, LockMode::Exclusive).unwrap();
    use PathUse::{Adds, Changes, Removes};
    for (text, change, allowed) in [
        ("a/b", Changes, false),
        ("a/b/c/d", Changes, false),
        ("a/b/c/d", Adds, false),
        ("a/b2", Removes, true),
        ("a/other", Adds, true),
        ("a", Changes, true),
        ("a", Removes, false),
        ("f", Removes, false),
        ("g", Adds, true),
        ("", Removes, false),
    ] {
        assert_eq!(
            allows(&mut node, 2, text, change, &[]),
            allowed,
            "{text} {change:?}"
        );
        assert!(allows(&mut node, 2, text, Changes, &[1, 2]), "{text} with tokens");
    }
    assert!(allows(&mut node, 101, "f", Changes, &[]), "the lock has ended");
}

#[test]
fn shallow_lock_covers_directory_entries() {
    let mut node = Node::at_newest_level(1);
    make(&mut node, "a/");
    lock(&mut node, "a", 1, LockMode::Exclusive).unwrap();
    assert!(!allows(&mut node, 2, "a/new", PathUse::Adds, &[]));
    assert!(!allows(&mut node, 2, "a/old", PathUse::Removes, &[]));
    assert!(allows(&mut node, 2, "a/old", PathUse::Changes, &[]));
    assert!(allows(&mut node, 2, "a/b/new", PathUse::Adds, &[]));
}

#[test]
fn locks_exclude_each_other_unless_both_are_shared() {
    let mut node = Node::at_newest_level(1);
    for text in ["a/b", "c/d", "e"] {
        make(&mut node, text);
    }
    lock(&mut node, "a/b", 1, LockMode::Shared).unwrap();
    lock(&mut node, "a/b", 2, LockMode::Shared).unwrap();
    for (text, mode) in [
        ("a/b", LockMode::Exclusive),
        ("a/", LockMode::Exclusive),
        ("/", LockMode::Exclusive),
    ] {
        assert_eq!(lock(&mut node, text, 3, mode), Err(FsError::WouldBlock), "{text}");
    }
    lock(&mut node, "a", 3, LockMode::Exclusive).unwrap();
    assert!(
        allows(&mut node, 2, "a/b", PathUse::Changes, &[2]),
        "one of those who share it"
    );
    assert_eq!(lock(&mut node, "c/", 4, LockMode::Exclusive), Ok(()));
    assert_eq!(
        lock(&mut node, "c/d", 5, LockMode::Shared),
        Err(FsError::WouldBlock)
    );
    assert_eq!(lock(&mut node, "e", 5, LockMode::Shared), Err(FsError::NoLocks));
}

#[test]
fn locks_are_extended_released_and_removed_with_their_path() {
    let mut node = Node::at_newest_level(1);
    make(&mut node, "a/f");
    lock(&mut node, "a/f", 1, LockMode::Exclusive).unwrap();
    let change = |action| Operation::LockPath {
        path: path("a/f"),
        action,
    };
    let extend = |number| {
        change(PathLockAction::Extend {
            token: token(number),
            expires: at(200),
        })
    };
    let release = change(PathLockAction::Release { token: token(1) });
    assert_eq!(operate_at(&mut node, 99, extend(2)), Err(FsError::NotFound));
    assert_eq!(operate_at(&mut node, 99, extend(1)), Ok(()));
    assert!(!allows(&mut node, 150, "a/f", PathUse::Changes, &[]));
    assert_eq!(node.view().path_locks(&path("a/f")).unwrap().len(), 1);
    assert_eq!(operate_at(&mut node, 150, release.clone()), Ok(()));
    assert_eq!(operate_at(&mut node, 150, release), Err(FsError::NotFound));
    let mut node = Node::at_newest_level(1);
    make(&mut node, "a/f");
    lock(&mut node, "a/f", 1, LockMode::Exclusive).unwrap();
    assert!(!allows(&mut node, 2, "a/f", PathUse::Replaces, &[]));
    assert!(allows(&mut node, 2, "a/f", PathUse::Replaces, &[1]));
    assert!(
        !allows(&mut node, 2, "a/f", PathUse::Changes, &[]),
        "it is for the path"
    );
    assert_eq!(node.view().path_locks(&path("a")).unwrap().len(), 1);
    assert!(allows(&mut node, 2, "a", PathUse::Removes, &[1]));
    assert!(
        allows(&mut node, 2, "a/f", PathUse::Changes, &[]),
        "it went with its directory"
    );
}

#[test]
fn path_lock_ends_with_its_target() {
    let mut node = Node::at_newest_level(1);
    make(&mut node, "a/f");
    lock(&mut node, "a/f", 1, LockMode::Exclusive).unwrap();
    let directory = node.view().lookup(ROOT, &name("a")).unwrap().inode;
    // This change comes from a mount, and mounts ignore path locks.
    node.operate(unlink(directory, "f", OpenBySender::Yes)).unwrap();
    assert!(node.view().path_locks(&path("a")).unwrap().is_empty());
    assert!(allows(&mut node, 2, "a", PathUse::Removes, &[]));
    make(&mut node, "a/f");
    assert!(
        allows(&mut node, 2, "a/f", PathUse::Changes, &[]),
        "it did not come back"
    );
}

#[test]
fn below_its_level_nothing_has_conditions() {
    let mut node = Node::with_sessions(1);
    let refused = node.operate(Operation::Require(Condition::Entry {
        parent: Target::Inode(ROOT),
        name: name("f"),
        seen: None,
    }));
    assert_eq!(refused, Err(FsError::NotSupported));
}
