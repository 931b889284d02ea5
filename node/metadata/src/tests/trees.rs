//! Tests of removing entire trees, and of detached directories and files.

use quorumfs_proto::command::*;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::*;

use super::support::*;
use crate::store::overlay::visited;
use crate::*;

const ROOT: InodeNumber = InodeNumber::ROOT;

fn remove(parent: InodeNumber, text: &str) -> Operation {
    Operation::Remove {
        parent: Target::Inode(parent),
        name: name(text),
    }
}

fn apart(parent: InodeNumber) -> Operation {
    Operation::CreateDetached {
        parent: Target::Inode(parent),
        inode: new_inode(NewKind::Directory),
    }
}

fn link(inode: InodeNumber, parent: InodeNumber, text: &str) -> Operation {
    Operation::Link {
        inode: Target::Inode(inode),
        parent: Target::Inode(parent),
        name: name(text),
        existing: IfExists::Refuse,
    }
}

/// Lets all sessions reply, and frees what can be freed, until nothing changes. `held` is what session 1 has
/// open.
fn settle(node: &mut Node, held: &[InodeNumber]) -> Vec<ChunkId> {
    let mut dead = Vec::new();
    loop {
        let freed = node.reclaim(7);
        dead.extend(freed);
        let sessions: Vec<SessionId> = node.view().living_sessions().collect();
        let asked: usize = sessions
            .into_iter()
            .map(|session| node.answer_all(session.0, if session.0 == 1 { held } else { &[] }))
            .sum();
        check_invariants(&node.view());
        if asked == 0 && !node.view().has_reclaimable().unwrap() {
            return dead;
        }
    }
}

/// Makes `text` with two directories, of which one has ten files with a chunk each; returns the inner
/// directory.
fn tree(node: &mut Node, text: &str, counter: u64) -> InodeNumber {
    let top = node.entry(create(ROOT, text, NewKind::Directory));
    let inner = node.entry(create(top, "inner", NewKind::Directory));
    node.entry(create(top, "empty", NewKind::Directory));
    for number in 0..10 {
        let file = node.entry(create(inner, &format!("f{number}"), NewKind::File));
        let write = write_chunks(Target::Inode(file), 1, counter + number, &[0], 10);
        node.call(1, write).0.unwrap();
    }
    inner
}

#[test]
fn one_command_removes_and_frees_a_tree() {
    let mut node = Node::at_newest_level(3);
    let before = node.view().inode_count();
    let inner = tree(&mut node, "tree", 1);
    let kept = node.view().lookup(inner, &name("f3")).unwrap().inode;
    node.operate(link(kept, ROOT, "elsewhere")).unwrap();
    node.operate(remove(ROOT, "tree")).unwrap();
    check_invariants(&node.view());
    assert!(
        Failure::split(node.view().lookup(ROOT, &name("tree")))
            .unwrap()
            .is_err()
    );
    assert_eq!(settle(&mut node, &[]).len(), 9);
    assert_eq!(node.view().inode_count(), before + 1);
    assert_eq!(node.attributes(kept).links, 1, "the file has a name elsewhere");
}

#[test]
fn tree_removal_keeps_open_files() {
    let mut node = Node::at_newest_level(2);
    let inner = tree(&mut node, "tree", 1);
    let open = node.view().lookup(inner, &name("f5")).unwrap().inode;
    node.operate(remove(ROOT, "tree")).unwrap();
    assert_eq!(settle(&mut node, &[open, inner]).len(), 9);
    assert_eq!((node.attributes(open).size, node.attributes(inner).size), (10, 0));
    let late = Failure::split(Err::<(), _>(FsError::NotFound.into())).unwrap();
    assert_eq!(
        node.operate(create(inner, "late", NewKind::File)).map(|_| ()),
        late
    );
    let release = Operation::ReleaseUnlinked {
        inodes: vec![open, inner],
    };
    node.operate(release).unwrap();
    settle(&mut node, &[]);
    assert_eq!(node.view().inode_count(), 1);
}

#[test]
fn tree_removal_cost_is_bounded() {
    let rows_for = |files: usize| {
        let mut node = Node::at_newest_level(1);
        let top = node.entry(create(ROOT, "tree", NewKind::Directory));
        for number in 0..files {
            node.entry(create(top, &number.to_string(), NewKind::File));
        }
        let before = visited::rows();
        node.operate(remove(ROOT, "tree")).unwrap();
        visited::rows() - before
    };
    assert_eq!(rows_for(1000), rows_for(1));
}

#[test]
fn a_tree_that_is_removed_no_longer_counts_for_its_quota() {
    let mut node = Node::at_newest_level(1);
    let limited = node.entry(create(ROOT, "limited", NewKind::Directory));
    let limits = Some(QuotaLimits {
        bytes: None,
        inodes: Some(4),
    });
    let directory = limited;
    node.operate(Operation::SetQuota { directory, limits }).unwrap();
    let top = node.entry(create(limited, "tree", NewKind::Directory));
    for text in ["a", "b"] {
        node.entry(create(top, text, NewKind::File));
    }
    node.entry(create(limited, "c", NewKind::File));
    let refused = node.operate(create(limited, "d", NewKind::File));
    assert_eq!(refused, Err(FsError::QuotaExceeded));
    node.operate(remove(limited, "tree")).unwrap();
    settle(&mut node, &[]);
    let used = node.view().quotas(limited).unwrap()[0].used;
    assert_eq!(used.inodes, 1);
}

#[test]
fn detached_directory_appears_complete() {
    let mut node = Node::at_newest_level(2);
    let place = node.entry(create(ROOT, "place", NewKind::Directory));
    let new = node.entry(apart(place));
    let inner = node.entry(create(new, "inner", NewKind::Directory));
    node.entry(create(inner, "file", NewKind::File));
    check_invariants(&node.view());
    assert_eq!(node.attributes(place).size, 0);
    let others = node.call(2, Command::single(link(new, place, "stolen"))).0;
    assert_eq!(others.map(|_| ()), Err(FsError::NotPermitted));
    node.operate(link(new, place, "new")).unwrap();
    check_invariants(&node.view());
    let path = ["place", "new", "inner", "file"].map(name);
    node.view().resolve(ROOT, &path).unwrap();
    assert_eq!(node.attributes(place).links, 3);
    let again = node.operate(link(new, place, "second"));
    assert_eq!(again, Err(FsError::NotPermitted), "a directory has one name");
    settle(&mut node, &[]);
    node.view().resolve(ROOT, &path).unwrap();
}

#[test]
fn detached_directory_ends_with_its_session() {
    let mut node = Node::at_newest_level(2);
    let new = node.entry(apart(ROOT));
    node.entry(create(new, "file", NewKind::File));
    let session = SessionId(1);
    node.apply(LogBody::EndSession { session });
    settle(&mut node, &[]);
    assert_eq!(node.view().inode_count(), 1);
}

#[test]
fn detached_file_inherits_group_and_quota() {
    let mut node = Node::with_sessions(1);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::RECORDS - 1,
    });
    let directory = node.entry(create(ROOT, "limited", NewKind::Directory));
    let setgid = AttributeChanges {
        mode: Some(0o2775),
        gid: Some(77),
        ..AttributeChanges::default()
    };
    node.operate(set(directory, setgid)).unwrap();
    let limits = Some(QuotaLimits {
        bytes: Some(15),
        inodes: None,
    });
    node.operate(Operation::SetQuota { directory, limits }).unwrap();
    let detached = Operation::CreateDetached {
        parent: Target::Inode(directory),
        inode: new_inode(NewKind::File),
    };
    assert_eq!(node.operate(detached.clone()), Err(FsError::InvalidArgument));

    node.apply(LogBody::RaiseFeatureLevel {
        level: level::RECORDS,
    });
    let [first, second] = [1, 2].map(|counter| {
        let file = node.entry(detached.clone());
        assert_eq!((node.attributes(file).gid, node.attributes(file).links), (77, 0));
        node.call(1, write_chunks(Target::Inode(file), 1, counter, &[0], 10))
            .0
            .unwrap();
        file
    });
    node.operate(link(first, directory, "first")).unwrap();
    assert_eq!(
        node.operate(link(second, directory, "second")),
        Err(FsError::QuotaExceeded)
    );
    node.apply(LogBody::EndSession {
        session: SessionId(1),
    });
    assert_eq!(settle(&mut node, &[]), [chunk(1, 2, 10).id]);
    let used = node.view().quotas(directory).unwrap()[0].used;
    assert_eq!((used.bytes, used.inodes), (10, 1));
}
