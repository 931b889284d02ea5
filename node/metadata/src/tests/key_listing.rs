//! Compares listings of S3 keys with a sorted map while the tree and its indexes change, and counts the rows
//! that a page scans.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::sample::select;
use quorumfs_proto::command::{NewKind, RenameMode, Target};
use quorumfs_proto::key_listing::{KeyQuery, PageEnd};
use quorumfs_proto::object::{ObjectChange, ObjectRecord, ObjectSummary};
use quorumfs_proto::query::{DirectoryEntry, EntryDetail};
use quorumfs_proto::{Command, FileKind, FsError, InodeNumber, Name, Operation};

use super::quotas::link;
use super::snapshots::rename;
use super::support::{Node, create, name, truncate};
use crate::View;
use crate::objects::key_listing::ROWS_MAX;
use crate::store::overlay::{KeyRange, visited};
use crate::store::summary::Summary;
use crate::tables::{SortedNames, SummarizedFiles, key_segment};

const ROOT: InodeNumber = InodeNumber::ROOT;
/// Names whose order depends on the slash after a directory.
const NAMES: &[&str] = &[
    "a",
    "a-",
    "a.b",
    "a0",
    "ab",
    "b",
    "b-a",
    "c",
    "é",
    "-",
    ".s3-uploads",
];
const POSITIONS: &[&str] = &[
    "",
    "",
    "",
    "",
    "a",
    "a/",
    "a/a",
    "a/b/",
    "a-",
    "a//",
    "b",
    "b/c",
    "/",
    "../",
    ".s3-uploads/",
];

/// Keys with their summaries, and common prefixes without.
type Listed = Vec<(String, Option<ObjectSummary>)>;

fn everything() -> KeyQuery {
    KeyQuery::new(ROOT, Vec::new())
}

fn entries(view: &View, directory: InodeNumber) -> Vec<DirectoryEntry> {
    view.read_directory(directory, 0, u32::MAX, EntryDetail::Attributes)
        .unwrap()
        .entries
}

fn modelled(view: &View, query: &KeyQuery, after: &str) -> Listed {
    let mut listed = BTreeMap::new();
    let mut pending = vec![(String::new(), query.from)];
    while let Some((path, directory)) = pending.pop() {
        for entry in entries(view, directory) {
            let mut key = format!("{path}{}", entry.name);
            if key == ".s3-uploads" || entry.kind == FileKind::Fifo {
                continue;
            }
            if entry.kind == FileKind::Directory {
                key.push('/');
                pending.push((key.clone(), entry.inode));
            }
            let object = view.object(entry.attributes.unwrap()).unwrap();
            let is_key = entry.kind == FileKind::File || object.record.is_some();
            let prefix = &query.prefix;
            let delimiter = &query.delimiter;
            let Some(rest) = key.strip_prefix(prefix) else {
                continue;
            };
            let split = if delimiter.is_empty() {
                None
            } else {
                rest.split_once(delimiter)
            };
            match split {
                Some((first, _)) if is_key || (delimiter == "/" && !object.is_implicit) => {
                    listed.insert(format!("{prefix}{first}{delimiter}"), None);
                }
                None if is_key => {
                    listed.insert(key, Some(object.summary()));
                }
                _ => {}
            }
        }
    }
    listed
        .into_iter()
        .filter(|(key, _)| key.as_str() > after)
        .collect()
}

fn list(node: &mut Node, mut query: KeyQuery) -> Listed {
    let mut listed = Vec::new();
    for _ in 0..10_000 {
        let view = node.view();
        let before = visited::rows();
        let page = view.list_keys(&query, None).unwrap();
        assert!(query.may_scan || query.from.is_past() || visited::rows() - before < 3 * ROWS_MAX as u64);
        assert!(page.entries.len() <= query.entries_max);
        for entry in page.entries {
            listed.push((entry.key, entry.object));
        }
        match page.end {
            PageEnd::Complete => return listed,
            PageEnd::Limit => assert!(page.position > query.position),
            PageEnd::Unsorted(directory) => drop(node.operate(Operation::SortNames(directory)).unwrap()),
            PageEnd::NoDirectory => panic!("the tree is missing"),
        }
        query.position = page.position;
    }
    panic!("the listing does not end")
}

fn check_indexes(view: &View) {
    let indexed = view.summary.objects.sorted_directories();
    assert_eq!(view.summary.objects, Summary::load(&view.layers).unwrap().objects);
    let mut rows = BTreeMap::from_iter(
        view.layers
            .scan::<SortedNames>(KeyRange::ALL)
            .unwrap()
            .map(Result::unwrap),
    );
    let mut summarized = BTreeMap::from_iter(
        view.layers
            .scan::<SummarizedFiles>(KeyRange::ALL)
            .unwrap()
            .map(Result::unwrap),
    );
    for (key, row) in rows.iter().filter(|(_, row)| row.summary.is_some()) {
        let object = view.object(view.attributes(row.inode).unwrap()).unwrap();
        assert_eq!(row.summary, Some(object.summary()));
        assert_eq!(summarized.remove(&row.inode).as_ref(), Some(key));
    }
    assert!(
        summarized.is_empty(),
        "files without their summaries: {summarized:?}"
    );
    for (directory, cursor) in indexed {
        for entry in entries(view, *directory) {
            match rows.remove(&(*directory, key_segment(&entry.name, entry.kind))) {
                Some(row) => assert_eq!((row.inode, row.kind), (entry.inode, entry.kind)),
                None => assert!(cursor.is_some(), "a complete index lacks {entry:?}"),
            }
        }
    }
    assert!(rows.is_empty(), "rows without entries: {:?}", rows.keys());
}

fn create_implicit(parent: InodeNumber, text: &str) -> Vec<Operation> {
    let mark = Operation::SetObject {
        inode: Target::Created(0),
        change: ObjectChange::Implicit,
    };
    vec![create(parent, text, NewKind::Directory), mark]
}

fn set_object(inode: InodeNumber, change: ObjectChange) -> Operation {
    let inode = Target::Inode(inode);
    Operation::SetObject { inode, change }
}

fn remove(parent: InodeNumber, text: &str) -> Operation {
    Operation::Remove {
        parent: Target::Inode(parent),
        name: name(text),
    }
}

/// Returns the directories in breadth-first order.
fn directories(view: &View) -> Vec<InodeNumber> {
    let mut found = vec![ROOT];
    let mut at = 0;
    while at < found.len() {
        let below = entries(view, found[at]).into_iter();
        found.extend(
            below
                .filter(|entry| entry.kind == FileKind::Directory)
                .map(|entry| entry.inode),
        );
        at += 1;
    }
    found
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn listings_equal_the_model(
        steps in prop::collection::vec((
            (0..26, 0..5usize, select(NAMES), 0..30usize, select(NAMES)),
            (select(POSITIONS), select(POSITIONS), select(&["", "", "/", "/", "-", ".", "/a", "a/", "é"][..]), 1..9usize),
        ), 160),
    ) {
        let mut node = Node::at_newest_level(1);
        let mut tops = vec![ROOT];
        for (step, (change, listing)) in steps.into_iter().enumerate() {
            let (action, here, text, there, other) = change;
            let all = directories(&node.view());
            let here = all[here % all.len()];
            let there = all[there % all.len()];
            let mut moving = rename((here, text), (there, other));
            if let (13, Operation::Rename { mode, .. }) = (action, &mut moving) {
                *mode = RenameMode::Exchange;
            }
            let files = entries(&node.view(), here).into_iter().filter(|entry| entry.kind == FileKind::File);
            let file = files.cycle().nth(step).map_or(here, |entry| entry.inode);
            let record = ObjectRecord { md5: Some([step as u8; 16]), ..ObjectRecord::default() };
            let operations = match action {
                0..=3 => vec![create(here, text, NewKind::File)],
                4 | 5 => vec![create(here, text, NewKind::Directory)],
                6 | 7 | 9 => create_implicit(here, text),
                8 => vec![create(there, text, NewKind::Fifo)],
                10 | 11 => vec![set_object(there, ObjectChange::Implicit)],
                12 | 13 => vec![moving],
                14 => vec![set_object(there, ObjectChange::record(ObjectRecord::default()))],
                15 => vec![remove(here, text)],
                16 => vec![remove(here, text), remove(here, "missing")],
                17 => vec![create(there, text, NewKind::File)],
                18 | 19 => vec![set_object(file, ObjectChange::record(record))],
                20 | 21 => vec![truncate(file, step as u64)],
                22 => vec![link(file, (here, other))],
                23 => vec![link(file, (there, other))],
                _ => vec![Operation::SortNames(here)],
            };
            // A rejected command must leave the indexes intact too.
            drop(node.call(1, Command::of(operations)));
            if step == 100 {
                tops.push(node.snapshot("then"));
            }
            let (prefix, after, delimiter, entries_max) = listing;
            let mut query = KeyQuery {
                from: tops[step % tops.len()],
                prefix: prefix.into(),
                delimiter: delimiter.into(),
                entries_max,
                // Most listings leave an incomplete index as it is.
                may_scan: step % 30 != 0,
                ..everything()
            };
            query.position = query.position_after(after);
            let expected = modelled(&node.view(), &query, after);
            prop_assert_eq!(list(&mut node, query.clone()), expected, "{:?}", query);
            if step % 10 == 0 {
                check_indexes(&node.view());
            }
        }
        for text in NAMES {
            drop(node.operate(remove(ROOT, text)));
        }
        node.free_all();
        check_indexes(&node.view());
    }
}

#[test]
fn page_cost_is_independent_of_directory_size() {
    let [small, large] = [50, 500].map(|files| {
        let mut node = Node::at_newest_level(1);
        for number in 0..files {
            node.entry(create(ROOT, &format!("{number:03}"), NewKind::File));
        }
        assert_eq!(list(&mut node, everything()).len(), files);
        node.entry(create(ROOT, "later", NewKind::File));
        node.operate(rename((ROOT, "000"), (ROOT, "moved"))).unwrap();
        // The count below misses the lookups that a row without a summary causes.
        assert!(
            node.view()
                .layers
                .scan::<SortedNames>(KeyRange::ALL)
                .unwrap()
                .all(|row| row.unwrap().1.summary.is_some())
        );
        let query = KeyQuery {
            position: format!("{:03}", files / 2).into(),
            entries_max: 12,
            ..everything()
        };
        let before = visited::rows();
        assert_eq!(node.view().list_keys(&query, None).unwrap().entries.len(), 12);
        visited::rows() - before
    });
    assert_eq!((small, large), (12, 12));
}

#[test]
fn hidden_directories_are_skipped_in_bounded_queries() {
    let mut node = Node::at_newest_level(1);
    let mut implicit = |parent, text: &str| {
        node.call(1, Command::of(create_implicit(parent, text)))
            .0
            .unwrap();
        node.view().lookup(parent, &name(text)).unwrap().inode
    };
    let top = implicit(ROOT, "top");
    let mut last = top;
    for number in 0..300 {
        last = implicit(top, &format!("{number:03}"));
    }
    let query = KeyQuery {
        delimiter: "/".into(),
        ..everything()
    };
    assert_eq!(list(&mut node, query.clone()), []);
    node.entry(create(last, "file", NewKind::File));
    assert_eq!(list(&mut node, query), [("top/".to_string(), None)]);
}

#[test]
fn paths_that_cannot_be_keys_are_not_listed() {
    let mut node = Node::at_newest_level(1);
    let mut deep = ROOT;
    for _ in 0..4 {
        deep = node.entry(create(deep, &"d".repeat(254), NewKind::Directory));
    }
    let longest = node.entry(create(deep, "1024", NewKind::File));
    node.entry(create(deep, "1025!", NewKind::File));
    let mut binary = create(ROOT, "x", NewKind::Directory);
    if let Operation::Create { name, .. } = &mut binary {
        *name = Name::new(vec![b'a', 0xff]).unwrap();
    }
    let binary = node.entry(binary);
    node.entry(create(binary, "file", NewKind::File));
    let listed = list(&mut node, everything());
    assert_eq!((listed.len(), listed[0].1.unwrap().inode), (1, longest));
}

#[test]
fn no_index_is_made_below_its_feature_level() {
    let sorted = Node::with_sessions(1).operate(Operation::SortNames(ROOT));
    assert_eq!(sorted.err(), Some(FsError::NotSupported));
}
