//! The records of S3 objects, implicit directories, and the completion of multipart uploads.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorumfs_proto::command::*;
use quorumfs_proto::object::*;
use quorumfs_proto::*;

use super::quotas::{directory, limits, link, set_quota};
use super::support::*;
use crate::store::overlay::KeyRange;
use crate::tables::{HiddenRow, Xattrs};
use crate::{ClusterKey, LogBody};

const ROOT: InodeNumber = InodeNumber::ROOT;
const EVERYTHING: ObjectDetail = ObjectDetail {
    parts: true,
    extents: true,
};

fn described() -> ObjectChange {
    let record = ObjectRecord {
        md5: Some([1; 16]),
        part_count: 1,
        checksum: Some(Checksum {
            algorithm: ChecksumAlgorithm::Sha1,
            digest: Bytes::from("c"),
            is_composite: true,
        }),
        headers: vec![("h".to_string(), Bytes::from("v"))],
        upload: Some("u".to_string()),
    };
    let parts = vec![Part {
        number: 7,
        size: 9,
        checksum: Bytes::from("p"),
    }];
    ObjectChange::Record {
        record: Box::new(record),
        parts,
    }
}

fn set_object(inode: InodeNumber, change: ObjectChange) -> Operation {
    Operation::SetObject {
        inode: Target::Inode(inode),
        change,
    }
}

fn look_up(node: &Node, from: InodeNumber, path: &[&str]) -> ObjectLookup {
    let path = Vec::from_iter(path.iter().copied().map(name));
    node.view().look_up_object(from, &path, EVERYTHING).unwrap()
}

fn found(node: &Node, inode: InodeNumber) -> Object {
    look_up(node, inode, &[]).found.unwrap()
}

/// Writes 100 bytes to the file that `creation` creates.
fn filled(node: &mut Node, creation: Operation) -> InodeNumber {
    let file = node.entry(creation);
    node.call(1, write_chunks(Target::Inode(file), 1, file.0, &[0], 100))
        .0
        .unwrap();
    file
}

#[test]
fn data_change_gives_new_etag() {
    let mut node = Node::at_newest_level(1);
    let file = filled(&mut node, create(ROOT, "file", NewKind::File));
    let inode = Target::Inode(file);
    let range = FileRange { offset: 0, length: 5 };
    let privileges = Privileges::Keep;
    let mut append = write_chunks(inode, 1, 101, &[0], 1);
    let extents = append.operations[0].extents().to_vec();
    append.operations = vec![Operation::Append {
        inode,
        extents,
        privileges,
    }];
    let others = [
        truncate(file, 50),
        truncate(file, 60),
        Operation::CopyRange {
            from: inode,
            range,
            to: inode,
            to_offset: 10,
            privileges,
        },
        Operation::Allocate {
            inode,
            range,
            clears: true,
            extends: false,
            privileges,
        },
    ];
    let mut etags = BTreeSet::from([found(&node, file).etag()]);
    for change in [write_chunks(inode, 1, 100, &[0], 1), append]
        .into_iter()
        .chain(others.map(Command::single))
    {
        node.entry(set_object(file, described()));
        node.entry(set(
            file,
            AttributeChanges {
                mode: Some(0o600),
                ..AttributeChanges::default()
            },
        ));
        assert_eq!(found(&node, file).etag(), "01".repeat(16) + "-1");
        node.call(1, change).0.unwrap();
        let after = found(&node, file);
        assert!(after.record.is_none() && look_up(&node, file, &[]).parts.is_empty());
        assert!(after.etag().ends_with("-1") && etags.insert(after.etag()));
    }
}

#[test]
fn object_rows_are_hidden_and_freed() {
    let mut node = Node::at_newest_level(1);
    let file = filled(&mut node, create(ROOT, "file", NewKind::File));
    let inode = Target::Inode(file);
    let set_xattr = |name: &XattrName| Operation::SetXattr {
        inode,
        name: name.clone(),
        value: Bytes::new(),
        mode: XattrMode::Set,
    };
    node.entry(set_object(file, described()));
    assert_eq!(node.attributes(file).xattr_count, 0);
    let visible = ["user.a", "user.b"].map(|text| XattrName::new(text).unwrap());
    for name in &visible {
        node.entry(set_xattr(name));
    }
    let past = file.in_snapshot(node.snapshot("then").snapshot().unwrap());
    let record = [
        &[1, 1, 2, 1][..],
        &[1; 16],
        b"\x01\x01\x03\x01c\x01\x01\x01h\x01v\x01\x01u",
    ]
    .concat();
    for (row, bytes) in [
        (HiddenRow::Object, record),
        (HiddenRow::Parts, vec![1, 1, 7, 9, 1, b'p']),
    ] {
        let key = row.key(file);
        assert_eq!(node.view().get::<Xattrs>(&key).unwrap().unwrap(), bytes);
        let name = key.1;
        for version in [file, past] {
            assert_eq!(node.view().xattr_names(version).unwrap(), visible);
            assert!(node.view().xattr(version, &name).is_err());
        }
        assert_eq!(node.operate(set_xattr(&name)), Err(FsError::NotSupported));
        assert_eq!(
            node.operate(Operation::RemoveXattr { inode, name }),
            Err(FsError::NoAttribute)
        );
    }
    node.unlink_for_all("file");
    while node.view().has_reclaimable().unwrap() {
        node.apply(LogBody::Reclaim { work_max: 2 });
        check_invariants(&node.view());
    }
    assert_eq!(
        node.view().layers.scan::<Xattrs>(KeyRange::ALL).unwrap().count(),
        0
    );

    let copy = node.entry(create(ROOT, "copy", NewKind::File));
    node.entry(set_object(copy, ObjectChange::Restore { from: past }));
    assert_eq!(found(&node, copy).etag(), found(&node, past).etag());
    assert_eq!(look_up(&node, copy, &[]).parts.len(), 1);
    node.entry(set_object(copy, ObjectChange::record(ObjectRecord::default())));
    assert!(look_up(&node, copy, &[]).parts.is_empty());
}

#[test]
fn lookup_shows_whole_path() {
    let mut node = Node::at_newest_level(1);
    let bucket = directory(&mut node, ROOT, "bucket");
    let file = filled(&mut node, create(bucket, "file", NewKind::File));
    let summary = |path: &[&str]| {
        let lookup = look_up(&node, ROOT, path);
        let end = (lookup.found.is_some(), lookup.blocked_by.is_some());
        let reply = Reply::Object(Box::new(lookup));
        (Vec::from_iter(reply.found().map(|shown| shown.inode)), end)
    };
    assert_eq!(
        summary(&["bucket", "file"]),
        (vec![ROOT, bucket, file], (true, false))
    );
    assert_eq!(
        summary(&["bucket", "file", "x"]),
        (vec![ROOT, bucket, file], (false, true))
    );
    assert_eq!(
        summary(&["bucket", "no", "x"]),
        (vec![ROOT, bucket], (false, false))
    );
}

#[test]
fn only_implicit_directories_are_pruned() {
    let mut node = Node::at_newest_level(1);
    directory(&mut node, ROOT, "old");
    let [old, new, marker, limited] = ["old", "new", "marker", "limited"].map(|text| {
        let operations = vec![
            Operation::Create {
                parent: Target::Inode(ROOT),
                name: name(text),
                inode: new_inode(NewKind::Directory),
                existing: IfExists::Open,
            },
            Operation::SetObject {
                inode: Target::Created(0),
                change: ObjectChange::ImplicitIfNew,
            },
        ];
        node.call(1, Command::of(operations)).0.unwrap();
        node.view().lookup(ROOT, &name(text)).unwrap().inode
    });
    node.entry(set_object(marker, described()));
    node.operate(set_quota(limited, limits(Some(1), None))).unwrap();
    for directory in [old, new, marker, limited] {
        node.entry(create(directory, "file", NewKind::File));
        let result = node.operate(Operation::Require(Condition::Implicit { directory }));
        assert_eq!(result.err(), (directory != new).then_some(FsError::Stale));
        assert_eq!(found(&node, directory).record.is_some(), directory == marker);
        let result = node.operate(Operation::Require(Condition::Plain { directory }));
        assert_eq!(
            result.err(),
            [limited, marker].contains(&directory).then_some(FsError::Stale)
        );
    }
}

#[test]
fn a_directory_with_its_own_permissions_is_never_pruned() {
    let mut node = Node::at_newest_level(1);
    for (round, mark) in [ObjectChange::Implicit, described()].into_iter().enumerate() {
        for case in ["same", "mode", "owner", "group", "xattr"] {
            let text = format!("{case}{round}");
            let marking = Operation::SetObject {
                inode: Target::Created(0),
                change: mark.clone(),
            };
            node.call(
                1,
                Command::of(vec![create(ROOT, &text, NewKind::Directory), marking]),
            )
            .0
            .unwrap();
            let made = node.view().lookup(ROOT, &name(&text)).unwrap();
            let changes = AttributeChanges {
                mode: Some(made.mode ^ u16::from(case == "mode")),
                uid: Some(made.uid + u32::from(case == "owner")),
                gid: Some(made.gid + u32::from(case == "group")),
                ..AttributeChanges::default()
            };
            node.entry(set(made.inode, changes));
            if case == "xattr" {
                node.entry(Operation::SetXattr {
                    inode: Target::Inode(made.inode),
                    name: XattrName::new("user.a").unwrap(),
                    value: Bytes::new(),
                    mode: XattrMode::Set,
                });
            }
            let object = found(&node, made.inode);
            assert_eq!(
                (object.is_implicit, object.record.is_some()),
                (text == "same0", round == 1),
                "{text}"
            );
            // Neither does it help to store a folder marker and delete it.
            node.entry(set_object(made.inode, described()));
            node.entry(set_object(made.inode, ObjectChange::Implicit));
            let object = found(&node, made.inode);
            assert_eq!(
                (object.is_implicit, object.record),
                (case == "same", None),
                "{text}"
            );
        }
    }
}

/// Creates a directory as an upload does.
fn implicit(node: &mut Node, parent: InodeNumber, text: &str) -> InodeNumber {
    let marking = Operation::SetObject {
        inode: Target::Created(0),
        change: ObjectChange::ImplicitIfNew,
    };
    let command = Command::of(vec![create(parent, text, NewKind::Directory), marking]);
    node.call(1, command).0.unwrap();
    node.view().lookup(parent, &name(text)).unwrap().inode
}

#[test]
fn recursive_changes_keep_directories_implicit() {
    let mut node = Node::at_newest_level(1);
    let bucket = directory(&mut node, ROOT, "bucket");
    let inner = implicit(&mut node, bucket, "inner");
    for (uid, mode) in [(Some(77), None), (None, Some(0o700))] {
        let changes = AttributeChanges {
            uid,
            mode,
            ..AttributeChanges::default()
        };
        node.entry(set(inner, changes.clone()));
        assert!(!found(&node, inner).is_implicit);
        node.entry(set(bucket, changes));
        assert!(found(&node, inner).is_implicit);
    }
    node.entry(set_object(inner, described()));
    assert!(!found(&node, inner).is_implicit);
    node.entry(set_object(inner, ObjectChange::Implicit));
    assert!(found(&node, inner).is_implicit);
}

#[test]
fn public_names_are_unique() {
    let mut node = Node::at_newest_level(1);
    let set_public = |node: &mut Node, path: &[&str], is_public| {
        let path = Vec::from_iter(path.iter().copied().map(name));
        node.operate(Operation::SetPublic { path, is_public }).err()
    };
    let outer = implicit(&mut node, ROOT, "a");
    let inner = implicit(&mut node, outer, "a");
    assert_eq!(set_public(&mut node, &["a", "a"], true), None);
    assert_eq!(set_public(&mut node, &["a", "a"], true), None);
    assert!(!found(&node, inner).is_implicit);
    assert_eq!(set_public(&mut node, &["a"], true), Some(FsError::Exists));
    assert_eq!(set_public(&mut node, &["a"], false), Some(FsError::NoAttribute));
    assert_eq!(set_public(&mut node, &[], true), Some(FsError::InvalidArgument));
    let stored = |node: &Node| {
        crate::store::summary::Summary::load(&node.view().layers)
            .unwrap()
            .objects
            .public_buckets()
            .clone()
    };
    assert_eq!(Vec::from_iter(stored(&node).keys().copied()), [inner]);
    node.operate(Operation::RemoveDirectory {
        parent: Target::Inode(outer),
        name: name("a"),
    })
    .unwrap();
    node.free_all();
    assert_eq!(Vec::from_iter(stored(&node).keys().copied()), [inner]);
    assert_eq!(set_public(&mut node, &["a"], true), None);
    assert_eq!(Vec::from_iter(stored(&node).keys().copied()), [outer]);
}

#[test]
fn public_access_follows_restores() {
    let mut node = Node::at_newest_level(1);
    let set_public = |is_public| Operation::SetPublic {
        path: vec![name("a")],
        is_public,
    };
    let rebind = |node: &mut Node, original, copy| {
        node.operate(Operation::RebindPublicBuckets(vec![(original, copy)]))
            .unwrap();
        Vec::from_iter(node.view().public_buckets().map(|(directory, _)| directory))
    };
    let replace = |node: &mut Node| {
        let parent = Target::Inode(ROOT);
        let name = name("a");
        node.operate(Operation::Remove { parent, name }).unwrap();
        node.free_all();
        directory(node, ROOT, "a")
    };
    let original = directory(&mut node, ROOT, "a");
    let other = directory(&mut node, ROOT, "b");
    node.operate(set_public(true)).unwrap();
    let mut public = original;
    // Both restores use the same snapshot.
    for _ in 0..2 {
        let copy = replace(&mut node);
        assert_eq!(rebind(&mut node, original, other), [public]);
        assert_eq!(rebind(&mut node, other, copy), [public]);
        assert_eq!(rebind(&mut node, original, copy), [copy]);
        public = copy;
    }
    let copy = replace(&mut node);
    node.operate(set_public(false)).unwrap();
    assert!(rebind(&mut node, original, copy).is_empty());
}

#[test]
fn an_upload_completes_once_and_its_parts_count_once() {
    let mut node = Node::at_newest_level(1);
    let bucket = directory(&mut node, ROOT, "bucket");
    node.operate(set_quota(bucket, limits(Some(200), None))).unwrap();
    let small = directory(&mut node, bucket, "small");
    node.operate(set_quota(small, limits(Some(99), None))).unwrap();
    let uploads = ["a", "b"].map(|id| {
        let upload = directory(&mut node, bucket, id);
        filled(&mut node, create(upload, "part", NewKind::File));
        (id, upload)
    });
    // The second upload completes while the parts of the first still count.
    for (id, upload) in uploads {
        let file = filled(
            &mut node,
            Operation::CreateUnlinked {
                inode: new_inode(NewKind::File),
            },
        );
        let mut complete = |part_bytes, removes: bool, into| {
            let mut operations = vec![Operation::Require(Condition::Completing { upload, part_bytes })];
            operations.extend(removes.then(|| Operation::Remove {
                parent: Target::Inode(bucket),
                name: name(id),
            }));
            operations.push(link(file, (into, &id.repeat(2))));
            node.call(1, Command::of(operations)).0.err()
        };
        assert_eq!(complete(99, true, bucket), Some(FsError::QuotaExceeded));
        assert_eq!(complete(100, false, bucket), Some(FsError::QuotaExceeded));
        assert_eq!(complete(100, true, small), Some(FsError::QuotaExceeded));
        assert_eq!(complete(100, true, bucket), None);
        assert_eq!(complete(100, true, bucket), Some(FsError::Stale));
    }
    node.free_all();
    assert_eq!(node.view().quotas(bucket).unwrap()[0].used.bytes, 200);
}

#[test]
fn records_and_key_need_their_level() {
    let mut node = Node::with_sessions(1);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::OBJECTS - 1,
    });
    assert_eq!(
        node.operate(set_object(ROOT, described())),
        Err(FsError::NotSupported)
    );
    for byte in 1..=3 {
        node.apply(LogBody::SetClusterKey(ClusterKey([byte; 32])));
        node.apply(LogBody::RaiseFeatureLevel {
            level: level::OBJECTS,
        });
    }
    assert_eq!(node.view().cluster_key(), Some(ClusterKey([2; 32])));
}
