//! Tests exclusions and purges against a model in which each snapshot is a copy of the tree.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorumfs_proto::command::*;
use quorumfs_proto::omission::OmitAction;
use quorumfs_proto::query::PastQuery;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotId};
use quorumfs_proto::*;

use super::snapshots::{change, picture, rename};
use super::support::*;
use crate::snapshots::tables::History;
use crate::store::overlay::KeyRange;
use crate::*;

const ROOT: InodeNumber = InodeNumber::ROOT;

type Tree = BTreeMap<String, (Attributes, String)>;

fn names(path: &str) -> Vec<Name> {
    path.split('/').skip(1).map(name).collect()
}

fn purge(path: &str, skips_locked: bool) -> OmitAction {
    OmitAction::Purge {
        path: names(path),
        skips_locked,
    }
}

fn link(file: InodeNumber, parent: InodeNumber, text: &str) -> Operation {
    Operation::Link {
        inode: Target::Inode(file),
        parent: Target::Inode(parent),
        name: name(text),
        existing: IfExists::Open,
    }
}

impl Node {
    fn omit(&mut self, action: OmitAction) -> Result<(), FsError> {
        self.operate(Operation::AdministerSnapshots(SnapshotAction::Omit(action)))
            .map(drop)
    }

    /// Erases the purged names from the journal, as the leader would.
    fn finish_trimming(&mut self) {
        let mut trimmer = JournalTrimmer::default();
        loop {
            match trimmer.plan(&self.view(), 0, u64::MAX).unwrap() {
                TrimPlan::Propose(step) => drop(self.apply(LogBody::TrimJournal(step))),
                TrimPlan::Continue => {}
                TrimPlan::Done => return,
            }
        }
    }

    /// Does all background work, as the leader would.
    fn finish_omissions(&mut self) {
        while self.view().has_walks().unwrap() {
            self.apply(LogBody::WalkOmissions { work_max: 5 });
        }
        self.free_all();
        self.finish_trimming();
        while let Some(index) = self.view().purge_to_finish().unwrap() {
            let chunks = self.view().purged_chunks(None, 1).unwrap();
            self.apply(LogBody::FinishPurge { index, chunks });
        }
    }

    fn stored_chunks(&self) -> BTreeSet<ChunkId> {
        let all = self.view().chunks_after(None, usize::MAX).unwrap();
        all.into_iter().map(|(id, _)| id).collect()
    }

    fn history_entries(&self) -> usize {
        self.view().layers.scan::<History>(KeyRange::ALL).unwrap().count()
    }
}

/// The expected state of a snapshot.
struct Expected {
    name: String,
    root: InodeNumber,
    /// The tree, including the contents of excluded directories.
    tree: Tree,
    excluded: BTreeSet<InodeNumber>,
}

impl Expected {
    fn visible(&self) -> Tree {
        let mut visible = self.tree.clone();
        for (top, _) in self
            .tree
            .iter()
            .filter(|(_, (found, _))| self.excluded.contains(&found.inode))
        {
            visible.retain(|path, _| !path.starts_with(&format!("{top}/")));
            if let Some((found, _)) = visible.get_mut(top) {
                found.size = 0;
                found.links = 2;
            }
        }
        visible
    }

    fn purge(&mut self, path: &str, live: &Tree) {
        let then = |(at, _)| {
            let above = live.get(&path[..at])?.0.inode;
            let (then, _) = self.tree.iter().find(|(_, (found, _))| found.inode == above)?;
            Some(format!("{then}{}", &path[at..]))
        };
        for top in Vec::from_iter(path.match_indices('/').filter_map(then)) {
            let is_below = |path: &&String| format!("{path}/").starts_with(&format!("{top}/"));
            for path in Vec::from_iter(self.tree.keys().rev().filter(is_below).cloned()) {
                let (gone, _) = self.tree.remove(&path).unwrap();
                let (parent, _) = self.tree.get_mut(path.rsplit_once('/').unwrap().0).unwrap();
                parent.size -= 1;
                parent.links -= u32::from(gone.kind == FileKind::Directory);
                for (other, _) in self.tree.values_mut() {
                    other.links -= u32::from(other.inode == gone.inode);
                }
            }
        }
    }

    fn check(&self, view: &View) {
        let mut found = picture(view, self.root);
        let mut visible = self.visible();
        if view.has_walks().unwrap() {
            // The link counts of files are corrected in the background.
            found
                .values_mut()
                .chain(visible.values_mut())
                .for_each(|(file, _)| file.links = 0);
        }
        assert_eq!(found, visible, "snapshot {}", self.name);
        for (directory, _) in picture(view, ROOT)
            .values()
            .filter(|(found, _)| found.kind == FileKind::Directory)
        {
            let entered = view.lookup(directory.inode.in_snapshot(SnapshotId::LIST), &name(&self.name));
            assert_eq!(
                entered.is_ok(),
                visible.values().any(|(then, _)| then.inode == directory.inode)
            );
            view.answer(&Query::Past(PastQuery::Deleted(directory.inode)))
                .unwrap();
        }
    }
}

/// Returns the path and number of one of the entries that pass `filter`, or of the root.
fn pick(tree: &Tree, number: usize, filter: impl Fn(FileKind) -> bool) -> (&str, InodeNumber) {
    let all = Vec::from_iter(tree.iter().filter(|(_, (found, _))| filter(found.kind)));
    all.get(number % all.len().max(1))
        .map_or(("", ROOT), |(path, (found, _))| (path, found.inode))
}

fn run_against_model(steps: Vec<(u8, usize, usize)>) {
    let mut node = Node::at_newest_level(1);
    let mut taken = Vec::<Expected>::new();
    let mut excluded = BTreeSet::new();
    for text in ["a", "b"] {
        let directory = node.entry(create(ROOT, text, NewKind::Directory));
        let inner = node.entry(create(directory, "a", NewKind::Directory));
        node.file(inner, "b");
    }
    let reserved = node.operate(Operation::ReserveInodes { count: 256 }).unwrap();
    let [OperationResult::Reserved { first }] = reserved.results[..] else {
        panic!("{reserved:?}")
    };
    for (number, (what, one, other)) in steps.into_iter().enumerate() {
        let live = picture(&node.view(), ROOT);
        let (_, directory) = pick(&live, other, |kind| kind == FileKind::Directory);
        let text = ["a", "ab", "b"][number % 3];
        match what {
            17..=20 => {
                // A tree that is still being removed has no path by which it could be purged.
                node.reclaim(100);
                let name = number.to_string();
                let excluded = excluded.clone();
                taken.push(Expected {
                    root: node.snapshot(&name),
                    name,
                    tree: picture(&node.view(), ROOT),
                    excluded,
                });
            }
            21 | 22 if taken.len() > 2 => {
                let snapshot = taken.remove(one % taken.len());
                snapshot.check(&node.view());
                node.delete_snapshot(&snapshot.name);
            }
            23 => node.free_all(),
            24 => node.finish_omissions(),
            25 | 26 => drop(node.apply(LogBody::WalkOmissions { work_max: 2 })),
            27 | 28 if directory != ROOT => {
                node.omit(OmitAction::Exclude(directory)).unwrap();
                excluded.insert(directory);
            }
            29..=31 => assert_eq!(
                node.omit(OmitAction::Include(directory)).is_ok(),
                excluded.remove(&directory)
            ),
            32 if !taken.is_empty() => {
                let path = pick(&taken[other % taken.len()].tree, one, |_| true)
                    .0
                    .to_string();
                assert_eq!(node.view().preview_purge(&names(&path)).is_ok(), !path.is_empty());
                assert_eq!(node.omit(purge(&path, false)).is_ok(), !path.is_empty());
                taken.iter_mut().for_each(|snapshot| snapshot.purge(&path, &live));
                taken[one % taken.len()].check(&node.view());
            }
            33..=37 => {
                if let Some((above, from)) = pick(&live, one, |_| true).0.rsplit_once('/') {
                    let mut moving = rename((live[above].0.inode, from), (directory, text));
                    if let (37, Operation::Rename { mode, .. }) = (what, &mut moving) {
                        *mode = RenameMode::Exchange;
                    }
                    let _ = node.operate(moving);
                }
            }
            38 | 39 => drop(node.operate(link(
                pick(&live, one, |kind| kind == FileKind::File).1,
                directory,
                text,
            ))),
            // A mount creates inodes with numbers that are older than the snapshots.
            40..=42 => {
                let deferred = Operation::Deferred {
                    at: node.view().last_stamp(),
                    inode: InodeNumber(first.0 + number as u64),
                    other: None,
                };
                let kind = if what == 40 {
                    NewKind::Directory
                } else {
                    NewKind::File
                };
                node.result_of(Command {
                    chunks: Vec::new(),
                    operations: vec![deferred, create(directory, text, kind)],
                });
            }
            _ => change(
                &mut node,
                (what, one, other),
                &Vec::from_iter(taken.iter().map(|snapshot| snapshot.root)),
            ),
        }
    }
    for text in ["a", "ab", "b"] {
        let _ = node.operate(Operation::Remove {
            parent: Target::Inode(ROOT),
            name: name(text),
        });
    }
    node.finish_omissions();
    check_invariants(&node.view());
    taken.iter().for_each(|snapshot| snapshot.check(&node.view()));
    for path in ["/a", "/ab", "/b"] {
        node.omit(purge(path, false)).unwrap();
    }
    node.finish_omissions();
    assert_eq!(
        node.stored_chunks(),
        BTreeSet::new(),
        "purging every path frees all data"
    );
    taken
        .iter()
        .for_each(|snapshot| node.delete_snapshot(&snapshot.name));
    node.free_all();
    assert_eq!(
        (node.history_entries(), node.view().summary.omissions.count()),
        (0, 0)
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn snapshots_lack_exactly_the_excluded_and_purged_paths(steps in prop::collection::vec((0..43_u8, 0..999_usize, 0..999_usize), 1..250)) {
        run_against_model(steps);
    }
}

#[test]
fn data_written_below_an_excluded_directory_is_not_retained() {
    let mut node = Node::at_newest_level(1);
    let [scratch, moved] =
        ["scratch", "moved"].map(|text| node.entry(create(ROOT, text, NewKind::Directory)));
    let inner = node.entry(create(scratch, "inner", NewKind::Directory));
    let files = [
        node.file(inner, "image"),
        node.file(moved, "image"),
        node.file(ROOT, "image"),
    ];
    node.snapshot("before");
    node.omit(OmitAction::Exclude(scratch)).unwrap();
    for text in ["moved", "image"] {
        node.operate(rename((ROOT, text), (scratch, text))).unwrap();
    }
    node.operate(rename((ROOT, "scratch"), (ROOT, "renamed")))
        .unwrap();
    assert_eq!(
        node.operate(rename((scratch, "inner"), (ROOT, "out"))),
        Err(FsError::CrossesQuota)
    );
    node.finish_omissions();
    let new = node.file(inner, "new");
    let mut entries = BTreeSet::new();
    for round in 0..4 {
        node.snapshot(&round.to_string());
        files
            .iter()
            .chain([&new])
            .for_each(|file| node.write(*file, &[0], 100));
        assert_eq!(
            node.stored_chunks().len(),
            4 + 3,
            "the live data and that of the first snapshot"
        );
        entries.insert(node.history_entries());
    }
    assert_eq!(entries.len(), 1, "the history does not grow");
    node.delete_snapshot("before");
    node.free_all();
    assert_eq!(node.stored_chunks().len(), 4);
    assert_eq!(node.view().omissions(None).unwrap().excluded[0].path, "renamed");
}

#[test]
fn a_purge_reports_other_names_and_spares_locked_snapshots() {
    let mut node = Node::at_newest_level(1);
    let file = node.file(ROOT, "draft");
    node.snapshot("early");
    node.operate(rename((ROOT, "draft"), (ROOT, "secret"))).unwrap();
    node.operate(link(file, ROOT, "link")).unwrap();
    let roots = ["locked", "open"].map(|text| node.snapshot(text));
    let until = Timestamp {
        seconds: 1000,
        nanoseconds: 0,
    };
    let lock = SnapshotAction::Lock {
        name: name("locked"),
        until,
    };
    node.operate(Operation::AdministerSnapshots(lock)).unwrap();
    let preview = node.view().preview_purge(&names("/secret")).unwrap();
    assert_eq!(
        (preview.snapshots, preview.locked),
        (names("/open"), names("/locked"))
    );
    assert_eq!(preview.other_names, [".snapshots/early/draft", "link"]);
    assert!(preview.is_live && preview.is_complete);

    let before = roots.map(|root| picture(&node.view(), root));
    assert_eq!(node.omit(purge("/secret", false)), Err(FsError::NotPermitted));
    let by_mount = Operation::Snapshot(SnapshotAction::Omit(purge("/secret", true)));
    assert_eq!(node.operate(by_mount), Err(FsError::NotPermitted));
    assert_eq!(roots.map(|root| picture(&node.view(), root)), before);
    node.omit(purge("/secret", true)).unwrap();
    node.finish_omissions();
    assert_eq!(picture(&node.view(), roots[0]), before[0]);
    assert_eq!(
        Vec::from_iter(picture(&node.view(), roots[1]).into_keys()),
        ["", "/link"]
    );
}

#[test]
fn an_earlier_pruning_pass_does_not_finish_a_later_purge() {
    let mut node = Node::at_newest_level(1);
    node.file(ROOT, "one");
    node.file(ROOT, "two");
    node.snapshot("both");
    node.omit(purge("/one", false)).unwrap();
    // The journal comes first.
    assert_eq!(node.view().purge_to_finish().unwrap(), None);
    node.finish_trimming();
    let index = node.view().purge_to_finish().unwrap().unwrap();
    node.omit(purge("/two", false)).unwrap();
    node.finish_trimming();
    node.apply(LogBody::FinishPurge {
        index,
        chunks: Vec::new(),
    });
    assert!(node.view().omissions(None).unwrap().is_purging);
}

#[test]
fn a_purge_covers_deleted_clones_unless_they_are_newer() {
    let mut node = Node::at_newest_level(1);
    let original = node.file(ROOT, "original");
    let clone = |node: &mut Node, text: &str| {
        let to = Target::Inode(node.entry(create(ROOT, text, NewKind::File)));
        let copy = Operation::CopyRange {
            from: Target::Inode(original),
            range: FileRange {
                offset: 0,
                length: 100,
            },
            to,
            to_offset: 0,
            privileges: Privileges::Keep,
        };
        node.operate(copy).unwrap();
    };
    clone(&mut node, "secret");
    node.snapshot("one");
    node.omit(purge("/secret", false)).unwrap();
    clone(&mut node, "newer");
    for (text, recorded) in [("newer", 0), ("secret", 1)] {
        node.unlink_for_all(text);
        node.reclaim(10);
        assert_eq!(node.view().purged_chunks(None, 9).unwrap().len(), recorded);
    }
}
