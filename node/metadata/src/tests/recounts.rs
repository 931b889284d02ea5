//! Recounts of subtrees: their work, and random changes while they run.

use std::collections::BTreeSet;

use proptest::prelude::*;
use quorumfs_proto::command::*;
use quorumfs_proto::query::EntryDetail;
use quorumfs_proto::*;

use super::quotas::{check_quotas, count_all, directory, limits, link, rename, set_quota};
use super::support::*;
use crate::quotas::queries::NO_DIRECTORY;
use crate::store::overlay::visited;
use crate::store::summary::Summary;
use crate::{LogBody, View};

const ROOT: InodeNumber = InodeNumber::ROOT;

fn node_at(level: u32) -> Node {
    let mut node = Node::new();
    node.apply(LogBody::RaiseFeatureLevel { level });
    node.open_with_key(1);
    node
}

#[test]
fn a_recount_reads_only_its_subtree() {
    let rows_at = |level, others: u32| {
        let mut node = node_at(level);
        let [home, outside] = ["home", "outside"].map(|text| directory(&mut node, ROOT, text));
        let below = directory(&mut node, home, "below");
        node.entry(create(below, "file", NewKind::File));
        for number in 0..others {
            let busy = directory(&mut node, outside, &number.to_string());
            node.entry(create(busy, "file", NewKind::File));
        }
        let before = visited::rows();
        for (limits, names) in [(limits(None, None), ["0", "moved"]), (None, ["moved", "0"])] {
            node.operate(set_quota(home, limits)).unwrap();
            count_all(&mut node, 2);
            let used = node
                .view()
                .quotas(home)
                .unwrap()
                .pop()
                .map(|quota| quota.used.inodes);
            assert_eq!(used, limits.map(|_| 2));
            node.operate(rename((outside, names[0]), (outside, names[1])))
                .unwrap();
        }
        visited::rows() - before
    };
    assert_eq!(rows_at(level::SUBTREES, 200), rows_at(level::SUBTREES, 20));
    assert!(
        rows_at(level::SUBTREES - 1, 200) > 800,
        "old entries must replay as before"
    );
}

#[test]
fn renames_elsewhere_do_not_prolong_a_recount() {
    let mut node = node_at(level::SUBTREES);
    let [outside, home] = ["0", "home"].map(|text| directory(&mut node, ROOT, text));
    for number in 0..20 {
        node.entry(create(outside, &number.to_string(), NewKind::File));
        node.entry(create(home, &number.to_string(), NewKind::File));
    }
    node.operate(set_quota(home, limits(None, None))).unwrap();
    for step in 0..5 {
        node.apply(LogBody::CountForQuotas { entries_max: 5 });
        let [from, to] = [step, step + 1].map(|number| number.to_string());
        node.operate(rename((ROOT, &from), (ROOT, &to))).unwrap();
    }
    assert!(!node.view().counts_for_quotas());
}

/// Returns a node with a chain of five directories, and a detached one that is destined for the first.
fn chain_and_detached() -> (Node, [InodeNumber; 5], InodeNumber) {
    let mut node = node_at(level::SUBTREES);
    let mut parent = ROOT;
    let chain = [(); 5].map(|()| {
        parent = directory(&mut node, parent, "d");
        parent
    });
    let detached = node.entry(Operation::CreateDetached {
        parent: Target::Inode(chain[0]),
        inode: new_inode(NewKind::Directory),
    });
    (node, chain, detached)
}

#[test]
fn trees_that_look_current_are_recounted_wherever_they_go() {
    let (mut node, [home, _, _, parent, moved], detached) = chain_and_detached();
    // These files record the quota, and their directories never do.
    node.operate(set_quota(home, limits(None, None))).unwrap();
    for directory in [moved, detached] {
        node.entry(create(directory, "file", NewKind::File));
    }
    node.operate(set_quota(home, None)).unwrap();
    node.apply(LogBody::CountForQuotas { entries_max: 2 });
    node.operate(rename((parent, "d"), (ROOT, "moved"))).unwrap();
    count_all(&mut node, 1);
    assert!(!node.view().has_quotas());
}

#[test]
fn a_tree_that_is_removed_during_a_recount_is_counted() {
    let (mut node, [home, _, parent, _, deepest], _) = chain_and_detached();
    node.operate(set_quota(home, limits(None, None))).unwrap();
    node.apply(LogBody::CountForQuotas { entries_max: 2 });
    node.operate(Operation::Remove {
        parent: Target::Inode(parent),
        name: name("d"),
    })
    .unwrap();
    count_all(&mut node, 1);
    // A process inside could still move it back.
    assert_eq!(node.view().inode(deepest).unwrap().quota_directory, home);
}

#[test]
fn a_detached_tree_that_predates_its_quota_is_counted() {
    let (mut node, [home, ..], detached) = chain_and_detached();
    node.operate(set_quota(home, limits(None, None))).unwrap();
    count_all(&mut node, 1);
    node.entry(create(detached, "file", NewKind::File));
    node.operate(link(detached, (home, "linked"))).unwrap();
    count_all(&mut node, 1);
    assert_eq!(node.view().quotas(home).unwrap()[0].used.inodes, 6);
}

/// Checks the boundary of every inode below `directory`, except for those in `linked`.
fn check_tree(view: &View, directory: InodeNumber, around: InodeNumber, linked: &BTreeSet<InodeNumber>) {
    let expected = if view.summary.is_boundary(directory) {
        directory
    } else {
        around
    };
    for entry in view
        .read_directory(directory, 0, u32::MAX, EntryDetail::Name)
        .unwrap()
        .entries
    {
        let recorded = view.inode(entry.inode).unwrap().quota_directory;
        assert!(
            recorded == expected || linked.contains(&entry.inode),
            "{} records {recorded}",
            entry.inode
        );
        if entry.kind == FileKind::Directory {
            check_tree(view, entry.inode, expected, linked);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]
    #[test]
    fn a_recount_follows_moved_removed_and_detached_trees(
        parents in prop::collection::vec(0..60usize, 8),
        upgrade in prop_oneof![Just(0), 0..20usize],
        steps in prop::collection::vec((0..20u8, 0..60usize, 0..60usize), 20..70),
    ) {
        let mut node = node_at(level::SUBTREES - 1);
        // Each directory has a file, and its number as its name.
        let mut directories = vec![ROOT];
        let mut files = Vec::new();
        let mut linked = BTreeSet::new();
        let creations = parents.iter().map(|parent| (0, *parent, 0));
        for (number, (step, first, second)) in creations.chain(steps).enumerate() {
            if number == parents.len() + upgrade {
                node.apply(LogBody::RaiseFeatureLevel { level: level::SUBTREES });
            }
            directories.retain(|directory| node.view().attributes(*directory).is_ok());
            let [at, other] = [first, second].map(|number| directories[number % directories.len()]);
            let (parent, text) = (node.attributes(at).parent, at.0.to_string());
            let operation = match step {
                0..=2 => {
                    let next = node.view().summary.next_inode.to_string();
                    let creation = match step {
                        2 => Operation::CreateDetached {
                            parent: Target::Inode(at),
                            inode: new_inode(NewKind::Directory),
                        },
                        _ => create(at, &next, NewKind::Directory),
                    };
                    if let Ok(outcome) = node.operate(creation)
                        && let [OperationResult::Entry { inode, .. }] = outcome.results[..]
                    {
                        directories.push(inode);
                        files.push(node.entry(create(inode, "file", NewKind::File)));
                    }
                    None
                }
                3..=6 => Some(rename((parent, &text), (other, &text))),
                // Links the oldest detached directory.
                7 | 8 => directories.iter().find(|directory| {
                    node.view().get::<crate::tables::Unlinked>(directory).unwrap().is_some_and(|row| row.maker.is_some())
                }).map(|top| link(*top, (node.attributes(*top).parent, &top.0.to_string()))),
                9 if second % 2 == 0 => Some(Operation::Remove { parent: Target::Inode(parent), name: name(&text) }),
                9 => {
                    node.reclaim(second as u32);
                    None
                }
                10 => {
                    let file = files[first % files.len()];
                    linked.insert(file);
                    Some(link(file, (other, "link")))
                }
                11..=13 => Some(set_quota(at, limits(None, None).filter(|_| !node.view().has_quota(at)))),
                14 => {
                    count_all(&mut node, 3);
                    None
                }
                _ => {
                    node.apply(LogBody::CountForQuotas { entries_max: second as u32 % 5 });
                    None
                }
            };
            if let Some(operation) = operation {
                let _rejected = node.operate(operation);
            }
            let view = node.view();
            let loaded = View { summary: Summary::load(&view.layers).unwrap(), ..view.clone() };
            prop_assert_eq!(loaded.counts_for_quotas(), view.counts_for_quotas());
            if !view.counts_for_quotas() && view.feature_level() >= level::SUBTREES {
                check_tree(&view, ROOT, NO_DIRECTORY, &linked);
            }
        }
        node.apply(LogBody::RaiseFeatureLevel { level: level::SUBTREES });
        node.apply(LogBody::EndSession { session: SessionId(1) });
        while node.view().has_reclaimable().unwrap() {
            node.apply(LogBody::Reclaim { work_max: 100 });
        }
        count_all(&mut node, 2);
        check_quotas(&node.view(), &linked);
        check_invariants(&node.view());
    }
}
