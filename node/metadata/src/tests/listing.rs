//! Tests that paged listings are complete, even while the directory changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorumfs_proto::command::*;
use quorumfs_proto::query::EntryDetail;
use quorumfs_proto::*;

use super::support::*;
use crate::tables::{DirentKey, DirentRecord, Dirents, Record as _, Rows as _, Table};

const ROOT: InodeNumber = InodeNumber::ROOT;

#[test]
fn entries_of_one_cookie_come_in_one_answer() {
    let mut node = Node::with_sessions(1);
    let file = node.entry(create(ROOT, "f", NewKind::File));
    let mut view = node.view();
    let real = DirentKey::new(ROOT, &name("f"));
    let before = real.cookie - 1;
    let cookie = real.cookie;
    let after = real.cookie + 1;
    let placed = [("a", before), ("x", cookie), ("y", cookie), ("b", after)];
    for (text, cookie) in placed {
        let key = DirentKey {
            directory: ROOT,
            cookie,
            name: name(text),
        };
        let entry = DirentRecord {
            inode: file,
            kind: FileKind::File,
        };
        let value = Arc::from(&entry.encode(level::FIRST)[..]);
        Arc::make_mut(&mut view.layers.active).set(Table::Dirents, Dirents::key(&key), Some(value));
    }
    let page = |after| {
        let page = view.read_directory(ROOT, after, 0, EntryDetail::Name).unwrap();
        let names: Vec<String> = page.entries.iter().map(|entry| entry.name.to_string()).collect();
        (names.concat(), page.end)
    };
    assert_eq!(page(0), ("a".into(), false));
    assert_eq!(page(before), ("fxy".into(), false));
    assert_eq!(page(cookie), ("b".into(), true));
    assert_eq!(page(after), (String::new(), true));
    assert_eq!(page(u64::MAX), (String::new(), true));
}

#[test]
fn a_large_directory_lists_completely_while_it_changes() {
    let mut node = Node::with_sessions(1);
    let names = |prefix: &str, node: &mut Node| {
        let made: Vec<String> = (0..1000).map(|n| format!("{prefix}{n}")).collect();
        for some in made.chunks(250) {
            let operations = some
                .iter()
                .map(|text| create(ROOT, text, NewKind::File))
                .collect();
            let command = Command {
                chunks: Vec::new(),
                operations,
            };
            node.call(1, command).0.unwrap();
        }
        made
    };
    let stay = names("stay", &mut node);
    let go = names("go", &mut node);
    node.store.freeze();
    node.store.flush().unwrap();
    let mut seen = Vec::new();
    let mut after = 0;
    let mut round = 0;
    loop {
        let page = node
            .view()
            .read_directory(ROOT, after, 4000, EntryDetail::Name)
            .unwrap();
        seen.extend(page.entries.iter().map(|entry| entry.name.to_string()));
        if page.end {
            break;
        }
        after = page.entries.last().unwrap().cookie;
        node.operate(unlink(ROOT, &go[round], OpenBySender::No)).unwrap();
        node.operate(create(ROOT, &format!("new{round}"), NewKind::File))
            .unwrap();
        round += 1;
    }
    assert!(round > 10, "several pages");
    let unique: BTreeSet<&String> = seen.iter().collect();
    assert_eq!(unique.len(), seen.len(), "none twice");
    assert!(stay.iter().all(|text| unique.contains(text)), "none missed");
}
