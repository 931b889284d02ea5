//! Places: random histories across the upgrade, what snapshots save, and the versions of renamed files.

use proptest::prelude::*;
use quorumfs_proto::command::*;
use quorumfs_proto::*;

use super::quotas::{directory, link, rename};
use super::support::*;
use crate::store::overlay::KeyRange;
use crate::tables::{Dirents, Inodes};
use crate::{LogBody, View};

const ROOT: InodeNumber = InodeNumber::ROOT;
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

fn before_places() -> Node {
    let mut node = Node::new();
    let level = level::PLACES - 1;
    node.apply(LogBody::RaiseFeatureLevel { level });
    node.open_with_key(1);
    node
}

fn upgrade(node: &mut Node) {
    node.apply(LogBody::RaiseFeatureLevel { level: level::PLACES });
}

fn fill(node: &mut Node) {
    while node.view().is_filling_places().unwrap() {
        node.apply(LogBody::FillPlaces { entries_max: 3 });
    }
}

/// Returns an operation on few names, so that most succeed and many collide.
fn random_operation(view: &View, [kind, one, other]: [usize; 3]) -> Operation {
    let mut directories = vec![ROOT];
    let mut files = vec![ROOT];
    for (_, entry) in view.collect::<Dirents>(KeyRange::ALL, usize::MAX).unwrap() {
        if entry.kind == FileKind::Directory {
            directories.push(entry.inode);
        } else {
            files.push(entry.inode);
        }
    }
    let [from, to] = [one, other].map(|at| (directories[at / 4 % directories.len()], NAMES[at % 4]));
    let exchange = |mut operation| {
        if let Operation::Rename { mode, .. } = &mut operation {
            *mode = RenameMode::Exchange;
        }
        operation
    };
    match kind % 12 {
        0 => create(to.0, to.1, NewKind::Directory),
        1 | 2 => create(to.0, to.1, NewKind::File),
        3..=5 => link(files[one % files.len()], to),
        6 | 7 => rename(from, to),
        8 => exchange(rename(from, to)),
        9 | 10 => unlink(from.0, from.1, OpenBySender::No),
        _ => Operation::Remove {
            parent: Target::Inode(from.0),
            name: name(from.1),
        },
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn every_entry_gets_its_place(
        steps in prop::collection::vec((0..20_u8, [0..999_usize, 0..999, 0..999]), 100..200),
        upgrade_at in 0..100_usize,
    ) {
        let mut node = before_places();
        for (number, (kind, picks)) in steps.into_iter().enumerate() {
            if number == upgrade_at {
                upgrade(&mut node);
            }
            let view = node.view();
            let first = random_operation(&view, picks);
            match kind {
                0 => drop(node.apply(LogBody::FillPlaces { entries_max: 2 })),
                1 => node.free_all(),
                2 => drop(node.snapshot(&number.to_string())),
                3..=8 => {
                    let second = random_operation(&view, [picks[1], picks[2], picks[0]]);
                    drop(node.call(1, Command::of(vec![first, second])));
                }
                _ => drop(node.operate(first)),
            }
            check_invariants(&node.view());
        }
        fill(&mut node);
        check_invariants(&node.view());
    }
}

#[test]
fn filling_saves_nothing_for_snapshots() {
    assert!(!Node::at_newest_level(1).view().is_filling_places().unwrap());
    let mut node = before_places();
    let outer = directory(&mut node, ROOT, "outer");
    let inner = directory(&mut node, outer, "inner");
    let file = node.entry(create(inner, "file", NewKind::File));
    node.operate(link(file, (ROOT, "link"))).unwrap();
    node.snapshot("old");
    upgrade(&mut node);
    let path = |node: &Node| node.view().directory_path(inner, &[]).unwrap();
    let before = path(&node);
    fill(&mut node);
    check_invariants(&node.view());
    assert_eq!(node.view().history_rows().unwrap(), 0);
    assert!(
        node.view()
            .get::<Inodes>(&inner)
            .unwrap()
            .unwrap()
            .place
            .is_some()
    );
    assert_eq!(before, Some(vec![name("outer"), name("inner")]));
    assert_eq!(path(&node), before);
    let (parent, name) = (Target::Inode(ROOT), name("outer"));
    node.operate(Operation::Remove { parent, name }).unwrap();
    assert_eq!(path(&node), None);
}

#[test]
fn history_follows_renames_and_replacements() {
    let mut node = Node::at_newest_level(1);
    let [drafts, done] = ["drafts", "done"].map(|text| directory(&mut node, ROOT, text));
    let save = |node: &mut Node, parent, text: &str| {
        node.entry(create(parent, "new", NewKind::File));
        node.operate(rename((parent, "new"), (parent, text))).unwrap();
    };
    node.snapshot("empty");
    for snapshot in ["first", "second"] {
        save(&mut node, drafts, "plan");
        node.snapshot(snapshot);
    }
    node.operate(rename((drafts, "plan"), (done, "final"))).unwrap();
    node.snapshot("moved");
    save(&mut node, done, "final");
    let (parent, removed) = (Target::Inode(ROOT), name("drafts"));
    node.operate(Operation::Remove {
        parent,
        name: removed,
    })
    .unwrap();
    let (query, take) = Query::renamed(vec![name("done"), name("final")], 0).into_parts();
    let former = take(node.view().answer(&query).unwrap()).unwrap();
    let paths = Vec::from_iter(former.iter().map(|former| former.version.path(&former.path)));
    let path_in = |snapshot| [".snapshots", snapshot, "drafts", "plan"].map(name).to_vec();
    assert_eq!(paths, [path_in("second"), path_in("first")]);
}
