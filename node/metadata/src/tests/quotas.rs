//! Quotas: random trees against a recount, and single rules.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorumfs_proto::command::*;
use quorumfs_proto::quota::{QuotaLimits, QuotaUse};
use quorumfs_proto::*;

use super::support::*;
use crate::LogBody;
use crate::quotas::queries::NO_DIRECTORY;
use crate::store::overlay::KeyRange;
use crate::tables::{Dirents, Inodes};
use crate::view::View;

const ROOT: InodeNumber = InodeNumber::ROOT;

pub(super) fn limits(bytes: Option<u64>, inodes: Option<u64>) -> Option<QuotaLimits> {
    Some(QuotaLimits { bytes, inodes })
}

pub(super) fn set_quota(directory: InodeNumber, limits: Option<QuotaLimits>) -> Operation {
    Operation::SetQuota { directory, limits }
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

pub(super) fn link(inode: InodeNumber, to: (InodeNumber, &str)) -> Operation {
    Operation::Link {
        inode: Target::Inode(inode),
        parent: Target::Inode(to.0),
        name: name(to.1),
        existing: IfExists::Refuse,
    }
}

/// Makes the directory `text` in `parent`.
pub(super) fn directory(node: &mut Node, parent: InodeNumber, text: &str) -> InodeNumber {
    node.entry(create(parent, text, NewKind::Directory))
}

/// Counts until nothing is left to count.
pub(super) fn count_all(node: &mut Node, entries_max: u32) {
    while node.view().counts_for_quotas() {
        node.apply(LogBody::CountForQuotas { entries_max });
    }
}

fn used(node: &Node, directory: InodeNumber) -> QuotaUse {
    let quotas = node.view().quotas(directory).unwrap();
    let own = quotas.into_iter().find(|quota| quota.directory == directory);
    own.expect("a quota").used
}

/// Checks each quota's usage against the inodes that are charged to it. If no count is in progress, also
/// checks that each linked inode is charged to the innermost directory with a quota. The files in `linked`
/// have had several names, and may be charged to the location of any one of them.
pub(super) fn check_quotas(view: &View, linked: &BTreeSet<InodeNumber>) {
    let all = || KeyRange::ALL;
    let quotas = view.summary.quotas.records();
    let mut counted: BTreeMap<InodeNumber, QuotaUse> = BTreeMap::new();
    for row in view.layers.scan::<Inodes>(all()).unwrap() {
        let (_, record) = row.unwrap();
        if record.attributes.links == 0 {
            continue;
        }
        let mut at = record.quota_directory;
        while at != NO_DIRECTORY {
            let used = counted.entry(at).or_default();
            used.bytes += record.attributes.allocated_bytes;
            used.inodes += 1;
            at = quotas.get(&at).expect("the quota that an inode states").around;
        }
    }
    for (directory, quota) in quotas {
        let expected = counted.remove(directory).unwrap_or_default();
        assert_eq!(quota.used, expected, "what counts towards {directory}");
    }
    assert!(counted.is_empty());
    if view.counts_for_quotas() {
        return;
    }
    for row in view.layers.scan::<Dirents>(all()).unwrap() {
        let (key, entry) = row.unwrap();
        let mut at = key.directory;
        while at != ROOT && !view.summary.is_boundary(at) {
            at = view.attributes(at).unwrap().parent;
        }
        let expected = if view.summary.is_boundary(at) {
            at
        } else {
            NO_DIRECTORY
        };
        if linked.contains(&entry.inode) {
            continue;
        }
        let record = view.inode(entry.inode).unwrap();
        assert_eq!(record.quota_directory, expected, "of {}", entry.inode);
    }
}

#[derive(Clone, Debug)]
enum Step {
    Create(usize, u8, bool),
    Write(usize, u64),
    Truncate(usize),
    Remove(usize, u8),
    Move(usize, u8, usize, u8),
    Link(usize, usize, u8),
    SetQuota(usize, Option<(Option<u64>, Option<u64>)>),
    Count(u32),
    Reclaim,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let place = || 0..12usize;
    let text = || 0..3u8;
    let limits = || (prop::option::of(0..400u64), prop::option::of(0..6u64));
    let step = prop_oneof![
        6 => (place(), text(), any::<bool>()).prop_map(|(at, name, dir)| Step::Create(at, name, dir)),
        3 => (place(), 1..5u64).prop_map(|(at, count)| Step::Write(at, count)),
        1 => place().prop_map(Step::Truncate),
        2 => (place(), text()).prop_map(|(at, name)| Step::Remove(at, name)),
        4 => (place(), text(), place(), text()).prop_map(|(a, b, c, d)| Step::Move(a, b, c, d)),
        1 => (place(), place(), text()).prop_map(|(file, at, name)| Step::Link(file, at, name)),
        3 => (place(), prop::option::of(limits())).prop_map(|(at, limits)| Step::SetQuota(at, limits)),
        3 => (1..4u32).prop_map(Step::Count),
        1 => Just(Step::Reclaim),
    ];
    prop::collection::vec(step, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn quotas_count_their_subtrees(steps in steps()) {
        let mut node = Node::at_newest_level(1);
        let mut directories = vec![ROOT];
        let mut files = vec![ROOT];
        let mut chunk = 0;
        let mut linked = BTreeSet::new();
        for step in steps {
            let directory = |at: usize| directories[at % directories.len()];
            let file = |at: usize| files[at % files.len()];
            let text = |number: u8| ["a", "b", "c"][usize::from(number)];
            let operation = match step {
                Step::Create(at, name, is_directory) => {
                    let kind = if is_directory { NewKind::Directory } else { NewKind::File };
                    let created = node.operate(create(directory(at), text(name), kind));
                    if let Ok([OperationResult::Entry { inode, .. }]) = created.as_ref().map(|made| &made.results[..]) {
                        if is_directory { &mut directories } else { &mut files }.push(*inode);
                    }
                    None
                }
                Step::Write(at, count) => {
                    let offsets: Vec<u64> = (0..count).map(|part| part * 20).collect();
                    let write = write_chunks(Target::Inode(file(at)), 1, chunk + 1, &offsets, 20);
                    chunk += count;
                    let _refused = node.call(1, write);
                    None
                }
                Step::Truncate(at) => Some(truncate(file(at), 15)),
                Step::Remove(at, name) => {
                    let parent = Target::Inode(directory(at));
                    let removed = Operation::RemoveDirectory { parent, name: super::support::name(text(name)) };
                    let _refused = node.operate(removed);
                    Some(unlink(directory(at), text(name), OpenBySender::No))
                }
                Step::Move(from, name, to, new) => Some(rename((directory(from), text(name)), (directory(to), text(new)))),
                Step::Link(at, to, name) => {
                    linked.insert(file(at));
                    Some(link(file(at), (directory(to), text(name))))
                }
                Step::SetQuota(at, limits) => {
                    let limits = limits.map(|(bytes, inodes)| QuotaLimits { bytes, inodes });
                    Some(set_quota(directory(at), limits))
                }
                Step::Count(entries_max) => {
                    node.apply(LogBody::CountForQuotas { entries_max });
                    None
                }
                Step::Reclaim => {
                    node.answer_all(1, &[]);
                    node.reclaim(100);
                    None
                }
            };
            if let Some(operation) = operation {
                let _refused = node.operate(operation);
            }
            check_quotas(&node.view(), &linked);
        }
        count_all(&mut node, 2);
        check_quotas(&node.view(), &linked);
        check_invariants(&node.view());
        // What was loaded from disk is the same.
        let quotas = node.view().summary.quotas.records().clone();
        prop_assert_eq!(crate::store::summary::Summary::load(&node.view().layers).unwrap().quotas.records().clone(), quotas);
    }
}

#[test]
fn quota_is_enforced_and_reported() {
    let mut node = Node::at_newest_level(1);
    let home = directory(&mut node, ROOT, "home");
    node.operate(set_quota(home, limits(Some(100), Some(2)))).unwrap();
    let file = node.entry(create(home, "a", NewKind::File));
    let write = |node: &mut Node, counter, offset| {
        let write = write_chunks(Target::Inode(file), 1, counter, &[offset], 60);
        node.call(1, write).0.map(|_| ())
    };
    assert_eq!(write(&mut node, 1, 0), Ok(()));
    assert_eq!(write(&mut node, 2, 60), Err(FsError::QuotaExceeded));
    assert_eq!(write(&mut node, 3, 0), Ok(()), "the same bytes again");
    let other = node.entry(create(home, "b", NewKind::Directory));
    let third = node.operate(create(other, "c", NewKind::File));
    assert_eq!(third, Err(FsError::QuotaExceeded));
    assert_eq!(used(&node, home), QuotaUse { bytes: 60, inodes: 2 });
    // Lowering a limit removes nothing, and operations that free space are still allowed.
    node.operate(set_quota(home, limits(Some(10), Some(1)))).unwrap();
    assert_eq!(write(&mut node, 4, 0), Ok(()));
    node.operate(truncate(file, 30)).unwrap();
    assert_eq!(used(&node, home).bytes, 30);
    node.operate(set_quota(home, None)).unwrap();
    assert_eq!(node.operate(set_quota(home, None)), Err(FsError::NoAttribute));
    count_all(&mut node, 1);
    assert!(!node.view().has_quotas());
    node.operate(create(other, "c", NewKind::File)).unwrap();
    check_quotas(&node.view(), &BTreeSet::new());
}

#[test]
fn quota_counts_existing_linked_files() {
    let mut node = Node::at_newest_level(1);
    let home = directory(&mut node, ROOT, "home");
    let below = directory(&mut node, home, "below");
    let file = node.entry(create(below, "a", NewKind::File));
    node.call(1, write_chunks(Target::Inode(file), 1, 1, &[0], 60))
        .0
        .unwrap();
    node.operate(set_quota(home, limits(Some(100), None))).unwrap();
    assert!(node.view().quotas(home).unwrap()[0].is_counting);
    count_all(&mut node, 1);
    assert_eq!(used(&node, home), QuotaUse { bytes: 60, inodes: 2 });
    node.operate(unlink(below, "a", OpenBySender::Yes)).unwrap();
    assert_eq!(used(&node, home), QuotaUse { bytes: 0, inodes: 1 });
    for (parent, text) in [(home, "below"), (ROOT, "home")] {
        let parent = Target::Inode(parent);
        let name = name(text);
        node.operate(Operation::RemoveDirectory { parent, name }).unwrap();
    }
    assert!(!node.view().has_quotas());
    check_quotas(&node.view(), &BTreeSet::new());
}

#[test]
fn deep_tree_is_counted_in_one_step() {
    let steps_at = |level| {
        let mut node = Node::with_sessions(1);
        node.apply(LogBody::RaiseFeatureLevel { level });
        let [home, outside] = ["home", "outside"].map(|text| directory(&mut node, ROOT, text));
        let chain = |node: &mut Node, top| (0..30).fold(top, |parent, _| directory(node, parent, "d"));
        let inner = chain(&mut node, home);
        chain(&mut node, inner);
        chain(&mut node, outside);
        for top in [home, inner] {
            node.operate(set_quota(top, limits(None, None))).unwrap();
        }
        let mut steps = 0;
        while node.view().counts_for_quotas() {
            node.apply(LogBody::CountForQuotas { entries_max: 4096 });
            steps += 1;
        }
        assert_eq!([home, inner].map(|top| used(&node, top).inodes), [60, 30]);
        check_quotas(&node.view(), &BTreeSet::new());
        steps
    };
    assert_eq!(steps_at(level::TEAMS), 1);
    assert_eq!(
        steps_at(level::TEAMS - 1),
        13,
        "old entries must replay as before"
    );
}

#[test]
fn deleted_file_is_limited_after_an_upgrade() {
    let mut node = Node::with_sessions(1);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::UNNAMED_QUOTAS - 1,
    });
    let home = directory(&mut node, ROOT, "home");
    node.operate(set_quota(home, limits(Some(100), None))).unwrap();
    let file = node.entry(create(home, "log", NewKind::File));
    node.operate(unlink(home, "log", OpenBySender::Yes)).unwrap();
    let write = |node: &mut Node, counter, offset| {
        let write = write_chunks(Target::Inode(file), 1, counter, &[offset], 60);
        node.call(1, write).0.err()
    };
    assert_eq!([write(&mut node, 1, 0), write(&mut node, 2, 60)], [None, None]);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::UNNAMED_QUOTAS,
    });
    assert_eq!(write(&mut node, 3, 120), Some(FsError::QuotaExceeded));
    assert_eq!(write(&mut node, 4, 0), None, "an overwrite");
    node.operate(truncate(file, 10)).unwrap();
    assert_eq!(write(&mut node, 5, 10), None);
    assert_eq!(node.view().quotas(file).unwrap()[0].used.bytes, 70);
    check_invariants(&node.view());
    node.apply(LogBody::EndSession {
        session: SessionId(1),
    });
    node.apply(LogBody::Reclaim { work_max: 100 });
    assert_eq!(node.view().quotas_for_leases(home).unwrap()[0].used.bytes, 0);
    check_invariants(&node.view());
}

#[test]
fn moves_that_need_a_recount_are_rejected() {
    let mut node = Node::at_newest_level(1);
    let [one, two] = ["one", "two"].map(|text| directory(&mut node, ROOT, text));
    node.operate(set_quota(one, limits(Some(100), None))).unwrap();
    node.operate(set_quota(two, limits(Some(50), None))).unwrap();
    let full = directory(&mut node, one, "full");
    directory(&mut node, one, "empty");
    let file = node.entry(create(full, "a", NewKind::File));
    node.call(1, write_chunks(Target::Inode(file), 1, 1, &[0], 60))
        .0
        .unwrap();
    let refused = node.operate(rename((one, "full"), (two, "full")));
    assert_eq!(refused, Err(FsError::CrossesQuota));
    assert_eq!(node.operate(link(file, (two, "a"))), Err(FsError::CrossesQuota));
    node.operate(rename((one, "empty"), (two, "empty"))).unwrap();
    assert_eq!(
        node.operate(rename((full, "a"), (two, "a"))),
        Err(FsError::QuotaExceeded)
    );
    node.operate(rename((full, "a"), (ROOT, "a"))).unwrap();
    assert_eq!(used(&node, one), QuotaUse { bytes: 0, inodes: 1 });
    // A directory with a quota of its own moves with all its contents.
    node.operate(rename((ROOT, "a"), (full, "a"))).unwrap();
    node.operate(set_quota(full, limits(None, None))).unwrap();
    count_all(&mut node, 10);
    assert_eq!(used(&node, one), QuotaUse { bytes: 60, inodes: 2 });
    assert_eq!(
        node.operate(rename((one, "full"), (two, "full"))),
        Err(FsError::QuotaExceeded)
    );
    node.operate(rename((one, "full"), (ROOT, "full"))).unwrap();
    assert_eq!(used(&node, one), QuotaUse::default());
    check_quotas(&node.view(), &BTreeSet::new());
}

#[test]
fn quotas_never_enclose_each_other_during_a_recount() {
    let mut node = Node::at_newest_level(1);
    let former = directory(&mut node, ROOT, "former");
    node.operate(set_quota(former, limits(None, None))).unwrap();
    let between = directory(&mut node, former, "between");
    let [old, new] = ["old", "new"].map(|text| directory(&mut node, between, text));
    node.operate(set_quota(old, limits(None, None))).unwrap();
    node.operate(set_quota(former, None)).unwrap();
    node.operate(rename((former, "between"), (ROOT, "between")))
        .unwrap();
    // Both directories still record `former`.
    assert_eq!(
        node.operate(rename((ROOT, "former"), (old, "former"))),
        Err(FsError::CrossesQuota)
    );
    node.operate(rename((ROOT, "former"), (new, "former"))).unwrap();
    node.operate(set_quota(new, limits(None, None))).unwrap();
    assert_eq!(node.view().summary.quotas.records()[&new].around, NO_DIRECTORY);
    count_all(&mut node, 1);
    check_quotas(&node.view(), &BTreeSet::new());
}

#[test]
fn move_into_partly_freed_tree_is_rejected() {
    let mut node = Node::at_newest_level(1);
    let top = directory(&mut node, ROOT, "top");
    let deep = (0..20).fold(top, |parent, _| directory(&mut node, parent, "below"));
    directory(&mut node, ROOT, "moved");
    node.operate(Operation::Remove {
        parent: Target::Inode(ROOT),
        name: name("top"),
    })
    .unwrap();
    node.answer_all(1, &[]);
    while node.view().attributes(top).is_ok() {
        node.apply(LogBody::Reclaim { work_max: 10 });
    }
    assert!(node.attributes(deep).links > 0);
    assert_eq!(
        node.operate(rename((ROOT, "moved"), (deep, "moved"))),
        Err(FsError::NotFound)
    );
}

#[test]
fn deferred_creation_may_exceed_inode_quota() {
    let mut node = Node::at_newest_level(1);
    let home = directory(&mut node, ROOT, "home");
    let unnamed = node.entry(Operation::CreateUnlinked {
        inode: new_inode(NewKind::File),
    });
    node.operate(set_quota(home, limits(None, Some(0)))).unwrap();
    let deferred = Operation::Deferred {
        at: Timestamp::default(),
        inode: unnamed,
        other: None,
    };
    let command = Command {
        chunks: Vec::new(),
        operations: vec![deferred, create(home, "a", NewKind::File)],
    };
    node.call(1, command).0.unwrap();
    assert_eq!(used(&node, home).inodes, 1);
    let next = node.operate(create(home, "b", NewKind::File));
    assert_eq!(next, Err(FsError::QuotaExceeded));
}
