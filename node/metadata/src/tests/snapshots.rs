//! Tests that snapshots preserve the state at their creation, store only changes, and leave nothing behind
//! when deleted.

use std::assert_matches;
use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use quorumfs_proto::command::*;
use quorumfs_proto::query::{EntryDetail, PastQuery};
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::snapshot::{SNAPSHOTS_MAX, SnapshotAction, SnapshotId, SnapshotKind};
use quorumfs_proto::*;

use super::support::*;
use crate::*;

const ROOT: InodeNumber = InodeNumber::ROOT;

fn take(text: &str, kind: SnapshotKind) -> Operation {
    let action = SnapshotAction::Create(name(text), kind);
    if kind == SnapshotKind::Manual {
        Operation::Snapshot(action)
    } else {
        Operation::AdministerSnapshots(action)
    }
}

pub(super) fn rename(from: (InodeNumber, &str), to: (InodeNumber, &str)) -> Operation {
    Operation::Rename {
        from_parent: Target::Inode(from.0),
        from_name: name(from.1),
        to_parent: Target::Inode(to.0),
        to_name: name(to.1),
        mode: RenameMode::Replace,
        held: OpenBySender::No,
    }
}

impl Node {
    /// Makes a snapshot, and returns its root.
    pub(super) fn snapshot(&mut self, text: &str) -> InodeNumber {
        self.operate(take(text, SnapshotKind::Manual)).unwrap();
        self.view()
            .lookup(ROOT.in_snapshot(SnapshotId::LIST), &name(text))
            .unwrap()
            .inode
    }

    pub(super) fn delete_snapshot(&mut self, text: &str) {
        self.operate(Operation::AdministerSnapshots(SnapshotAction::Delete(name(text))))
            .unwrap();
    }

    pub(super) fn free_all(&mut self) {
        while self.answer_all(1, &[]) > 0 || self.view().has_reclaimable().unwrap() {
            self.reclaim(3);
        }
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let found = self.view().garbage(&from).unwrap();
            self.apply(LogBody::PruneHistory { rows: found.rows });
            next = found.goes_on_at;
        }
    }

    pub(super) fn write(&mut self, file: InodeNumber, offsets: &[u64], length: u32) {
        self.result_of(write_chunks(
            Target::Inode(file),
            1,
            self.index * 10,
            offsets,
            length,
        ));
    }

    pub(super) fn file(&mut self, parent: InodeNumber, text: &str) -> InodeNumber {
        let file = self.entry(create(parent, text, NewKind::File));
        self.write(file, &[0], 100);
        file
    }

    /// Returns the number of history entries, and the bytes that only they reference.
    fn kept(&self) -> (u64, u64) {
        let total = self.view().snapshot_space().unwrap().total();
        (total.rows, total.bytes)
    }
}

/// Returns all that can be read below `top`, by path, in the smallest pages.
pub(super) fn picture(view: &View, top: InodeNumber) -> BTreeMap<String, (Attributes, String)> {
    let mut all = BTreeMap::new();
    let mut left = vec![(String::new(), top)];
    while let Some((path, inode)) = left.pop() {
        let mut attributes = view.attributes(inode).unwrap();
        let mut rest = format!("{:?}", view.read_link(inode).ok());
        for name in view.xattr_names(inode).unwrap() {
            rest += &format!("{name:?}={:?}", view.xattr(inode, &name).unwrap());
        }
        let mut at = 0;
        while attributes.kind == FileKind::File && at < attributes.size {
            let page = view.extents(inode, at, at + 16, 2).unwrap();
            for extent in page.extents {
                assert!(view.chunk(extent.chunk).unwrap().is_some());
                if !rest.ends_with(&format!("{extent:?}")) {
                    rest += &format!("{extent:?}");
                }
            }
            at = page.known_to;
        }
        while attributes.kind == FileKind::Directory
            && let Some(entry) = view
                .read_directory(inode, at, 1, EntryDetail::Attributes)
                .unwrap()
                .entries
                .pop()
        {
            assert_eq!(view.lookup(inode, &entry.name).ok(), entry.attributes);
            left.push((format!("{path}/{}", entry.name), entry.inode));
            at = entry.cookie;
        }
        attributes.inode = inode.in_present();
        attributes.parent = attributes.parent.in_present();
        all.insert(path, (attributes, rest));
    }
    all
}

/// Makes one change that the three numbers choose; many are refused. `past` are the roots of snapshots.
pub(super) fn change(node: &mut Node, (what, one, other): (u8, usize, usize), past: &[InodeNumber]) {
    let pick = |root: InodeNumber, kind: FileKind, number: usize| {
        let all = picture(&node.view(), root)
            .into_values()
            .filter(|(found, _)| found.kind == kind);
        let all: Vec<_> = all.map(|(found, _)| found.inode).collect();
        let picked = all.get(number % all.len().max(1)).copied().unwrap_or(ROOT);
        root.snapshot().map_or(picked, |id| picked.in_snapshot(id))
    };
    // These names share a prefix, and so do their keys.
    let [text, second] = [other, one / 7].map(|number| ["a", "ab", "b"][number % 3]);
    let directory = pick(ROOT, FileKind::Directory, one);
    let file = pick(ROOT, FileKind::File, one);
    let parent = Target::Inode(directory);
    let inode = Target::Inode(file);
    let offset = other as u64 % 50;
    let range = FileRange { offset, length: 30 };
    let privileges = Privileges::Keep;
    let xattr = XattrName::new(format!("user.{text}")).unwrap();
    let operation = match what {
        0..=2 => create(directory, text, NewKind::File),
        3 => create(directory, text, NewKind::Directory),
        4 => create(
            directory,
            text,
            NewKind::Symlink(SymlinkTarget::new(second).unwrap()),
        ),
        5 => Operation::Remove {
            parent,
            name: name(text),
        },
        6 => rename(
            (directory, text),
            (pick(ROOT, FileKind::Directory, other / 3), second),
        ),
        7 => Operation::Link {
            inode,
            parent,
            name: name(text),
            existing: IfExists::Open,
        },
        8 => truncate(file, offset / 2),
        9 => Operation::SetXattr {
            inode,
            name: xattr,
            value: second.into(),
            mode: XattrMode::Set,
        },
        10 => Operation::RemoveXattr { inode, name: xattr },
        11 => Operation::Allocate {
            inode,
            range,
            clears: other % 2 == 0,
            extends: true,
            privileges,
        },
        12 => {
            let from = pick(
                past.get(other % 3).copied().unwrap_or(ROOT),
                FileKind::File,
                other,
            );
            Operation::CopyRange {
                from: Target::Inode(from),
                range,
                to: inode,
                to_offset: 3,
                privileges,
            }
        }
        // The second operation fails, so the first is rolled back.
        13 => {
            return drop(node.result_of(Command {
                chunks: Vec::new(),
                operations: vec![truncate(file, 0), truncate(ROOT, 0)],
            }));
        }
        _ => return node.write(file, &[offset, offset + 9, offset + 20], 1 + one as u32 % 12),
    };
    node.result_of(Command::single(operation));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn snapshots_are_immutable_and_leak_nothing(steps in prop::collection::vec((0..25_u8, 0..999_usize, 0..999_usize), 50..250)) {
        let mut node = Node::at_newest_level(1);
        let mut taken = Vec::new();
        let mut found = Garbage::default();
        for (number, step) in steps.into_iter().enumerate() {
            match step.0 {
                17 | 18 => {
                    let was = picture(&node.view(), ROOT);
                    taken.push((number.to_string(), node.snapshot(&number.to_string()), was));
                }
                19 if !taken.is_empty() => {
                    let (text, root, was) = taken.remove(step.1 % taken.len());
                    assert_eq!(picture(&node.view(), root), was);
                    node.delete_snapshot(&text);
                    assert_matches!(node.view().attributes(root), Err(Failure::Rejected(FsError::Stale)));
                }
                20 => node.free_all(),
                // The work that the leader has planned is applied only after further changes.
                21 => {
                    node.apply(LogBody::PruneHistory { rows: found.rows });
                    found = node.view().garbage(&found.goes_on_at.unwrap_or_default()).unwrap();
                }
                22 if node.store.freeze().is_some() && step.1 % 2 == 0 => drop(node.store.flush().unwrap()),
                23 => drop(node.apply(LogBody::Reclaim { work_max: 2 })),
                _ => change(&mut node, step, &Vec::from_iter(taken.iter().map(|(_, root, _)| *root))),
            }
        }
        for text in ["a", "ab", "b"] {
            let _ = node.operate(Operation::Remove { parent: Target::Inode(ROOT), name: name(text) });
        }
        for (text, root, was) in taken.into_iter().rev() {
            node.free_all();
            check_invariants(&node.view());
            assert_eq!(picture(&node.view(), root), was);
            node.delete_snapshot(&text);
        }
        node.free_all();
        assert_eq!((node.kept(), node.view().inode_count()), ((0, 0), 1));
        assert_eq!(node.view().chunks_after(None, 1).unwrap(), []);
    }
}

#[test]
fn only_visible_rows_are_saved_once() {
    let mut node = Node::at_newest_level(1);
    let file = node.file(ROOT, "old");
    node.snapshot("one");
    let files = vec![(file, node.view().last_stamp())];
    node.operate(Operation::Accessed { files }).unwrap();
    node.operate(Operation::SetQuota {
        directory: ROOT,
        limits: Some(QuotaLimits::default()),
    })
    .unwrap();
    node.apply(LogBody::CountForQuotas { entries_max: 10 });
    assert_ne!(
        node.attributes(file).parent,
        InodeNumber(0),
        "it counts towards a quota"
    );
    assert_eq!(node.kept(), (0, 0));
    for _ in 0..5 {
        node.write(file, &[0], 100);
        node.file(ROOT, "temporary");
        node.unlink_for_all("temporary");
        node.reclaim(10);
        assert_eq!(node.kept(), (3, 100), "the two inodes, and the extent");
    }
    // A name that existed only in a deleted snapshot leaves no tombstone for the older snapshot.
    node.file(ROOT, "short-lived");
    node.snapshot("two");
    node.unlink_for_all("short-lived");
    node.delete_snapshot("two");
    node.free_all();
    assert_eq!(node.kept(), (3, 100));
}

#[test]
fn snapshot_omits_unlinked_file() {
    let mut node = Node::at_newest_level(1);
    node.file(ROOT, "large");
    node.snapshot("with");
    node.unlink_for_all("large");
    node.snapshot("without");
    node.free_all();
    assert_eq!(node.kept().1, 100);
    node.delete_snapshot("with");
    node.free_all();
    assert_eq!(node.view().chunks_after(None, 1).unwrap(), []);
}

#[test]
fn only_linked_inodes_trigger_automatic_snapshots() {
    let mut node = Node::at_newest_level(1);
    let is_due = |node: &Node| node.view().has_changed_since_snapshot().unwrap();
    assert!(!is_due(&node));
    let file = node.file(ROOT, "file");
    node.snapshot("by hand");
    assert!(is_due(&node));
    node.operate(take("automatic", SnapshotKind::Automatic)).unwrap();
    node.operate(Operation::CreateUnlinked {
        inode: new_inode(NewKind::File),
    })
    .unwrap();
    node.operate(Operation::Accessed {
        files: vec![(file, node.view().last_stamp())],
    })
    .unwrap();
    assert!(!is_due(&node));
    node.write(file, &[0], 1);
    assert!(is_due(&node));
}

#[test]
fn invalid_snapshot_requests_are_rejected() {
    let mut node = Node::with_sessions(1);
    let real = node.entry(create(ROOT, ".snapshots", NewKind::Directory));
    assert_eq!(
        node.operate(take("early", SnapshotKind::Manual)),
        Err(FsError::NotSupported)
    );
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::SNAPSHOTS,
    });
    node.file(real, "file");
    let past = node.snapshot("0");
    for (operation, verdict) in [
        (create(real, ".snapshots", NewKind::File), FsError::Exists),
        (rename((real, "file"), (real, ".snapshots")), FsError::Exists),
        (create(past, "new", NewKind::File), FsError::ReadOnly),
        (take("0", SnapshotKind::Manual), FsError::Exists),
        (take("12:00", SnapshotKind::Manual), FsError::InvalidArgument),
    ] {
        assert_eq!(node.operate(operation), Err(verdict));
    }
    for number in 1..SNAPSHOTS_MAX {
        node.operate(take(&number.to_string(), SnapshotKind::Manual))
            .unwrap();
    }
    assert_eq!(
        node.operate(take("more", SnapshotKind::Manual)),
        Err(FsError::TooManyLinks)
    );
}

#[test]
fn versions_follow_a_renamed_directory_and_stay_inside_the_permitted_one() {
    let mut node = Node::at_newest_level(1);
    let [former, other] = ["home", "other"].map(|text| node.entry(create(ROOT, text, NewKind::Directory)));
    let [secret, own] = [former, other].map(|directory| node.file(directory, "letter"));
    node.snapshot("then");
    node.operate(rename((ROOT, "home"), (ROOT, "former"))).unwrap();
    node.operate(rename((ROOT, "other"), (ROOT, "home"))).unwrap();
    for (directory, depth_min, expected) in [("home", 0, secret), ("home", 1, own), ("former", 0, secret)] {
        let path = vec![name(directory), name("letter")];
        let Ok(Reply::Versions(found)) = node
            .view()
            .answer(&Query::Past(PastQuery::Versions { path, depth_min }))
        else {
            panic!("no versions");
        };
        assert_eq!(found[0].found.as_ref().unwrap().inode.in_present(), expected);
    }
}

#[test]
fn search_names_all_snapshots_with_a_chunk() {
    let mut node = Node::at_newest_level(1);
    let names = |node: &Node| {
        let found = node.view().files_of_chunks(&[chunk(1, 2, 1).id].into(), 10, 1);
        Vec::from_iter(found.unwrap().snapshots.iter().map(ToString::to_string))
    };
    node.snapshot("empty");
    let file = node.entry(create(ROOT, "letter", NewKind::File));
    node.result_of(write_chunks(Target::Inode(file), 1, 1, &[0], 100));
    node.snapshot("before");
    node.result_of(write_chunks(Target::Inode(file), 1, 2, &[0], 100));
    node.snapshot("first");
    node.snapshot("last");
    assert_eq!(names(&node), ["first", "last"]);
    node.result_of(write_chunks(Target::Inode(file), 1, 3, &[0], 100));
    node.snapshot("after");
    assert_eq!(names(&node), ["first", "last"]);
}

#[test]
fn retained_chunk_resolves_to_newest_snapshot() {
    let mut node = Node::at_newest_level(1);
    let directory = node.entry(create(ROOT, "gone", NewKind::Directory));
    let file = node.entry(create(directory, "letter", NewKind::File));
    node.result_of(write_chunks(Target::Inode(file), 1, 1, &[0], 100));
    node.snapshot("first");
    node.snapshot("last");
    node.operate(Operation::Remove {
        parent: Target::Inode(ROOT),
        name: name("gone"),
    })
    .unwrap();
    node.free_all();
    node.snapshot("without");
    let found = node
        .view()
        .files_of_chunks(&[chunk(1, 1, 1).id].into(), 10, 1)
        .unwrap();
    let paths = Vec::from_iter(found.files.into_iter().map(|file| file.path));
    assert_eq!(paths, [Some(b".snapshots/last/gone/letter".to_vec())]);
}
