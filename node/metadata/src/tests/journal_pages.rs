//! Pages of the journal: which events a path has, paging in both orders, and what a page costs.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorumfs_proto::command::{AttributeChanges, NewKind, Target};
use quorumfs_proto::journal::{
    Act, Actor, ActorName, Attribution, Change, Door, EventKind, JournalPage, JournalQuery, Location, Order,
    Origin, PAGE_EVENTS_MAX, Position, Principal,
};
use quorumfs_proto::scope::Owner;
use quorumfs_proto::{Command, FileKind, InodeNumber, Name, Operation, Query, Reply, SessionId, Timestamp};

use super::people::{edit, user_at};
use super::quotas::{directory, link, rename};
use super::support::{Node, at, create, name, set};
use crate::apply::writer::RowWriter;
use crate::journal::tables::{EventRow, JournalRows, SEGMENT_ENTRIES};
use crate::store::overlay::{KeyRange, visited};
use crate::{LogBody, TokenId, View};

const ROOT: InodeNumber = InodeNumber::ROOT;

fn path(text: &str) -> Vec<Name> {
    text.split_terminator('/').map(name).collect()
}

fn query(text: &str) -> JournalQuery {
    JournalQuery {
        path: path(text),
        order: Order::OldestFirst,
        beyond: None,
        since: None,
        kinds: Vec::new(),
        actor: None,
        with_acts: false,
        with_hard_links: false,
        events_max: PAGE_EVENTS_MAX,
    }
}

fn page(view: &View, query: &JournalQuery) -> JournalPage {
    match view.answer(&Query::Journal(Box::new(query.clone()))) {
        Ok(Reply::Journal(page)) => *page,
        other => panic!("no page: {other:?}"),
    }
}

fn pages(view: &View, query: &JournalQuery) -> Vec<JournalPage> {
    let mut query = query.clone();
    let mut pages = Vec::new();
    loop {
        let page = page(view, &query);
        assert!(page.events.len() + page.acts.len() <= query.events_max as usize);
        assert!(page.is_end || query.beyond != Some(page.next), "no progress");
        query.beyond = Some(page.next);
        let is_end = page.is_end;
        pages.push(page);
        if is_end {
            return pages;
        }
    }
}

fn lines(view: &View, query: &JournalQuery) -> Vec<String> {
    let mut lines = Vec::new();
    for page in pages(view, query) {
        for event in &page.events {
            let names = Vec::from_iter(page.path_of(&event.change.location).iter().map(Name::to_string));
            lines.push(format!("{:?} {}", event.change.kind, names.join("/")));
        }
    }
    lines
}

fn by_uid(uid: u32) -> Attribution {
    Attribution {
        actor: Actor {
            principal: Principal::Nobody,
            door: Door::Mount,
            origin: Origin::default(),
        },
        uids: vec![(0, Some(uid))],
        is_on_reserve: false,
    }
}

fn run(node: &mut Node, seconds: i64, by: Attribution, operations: Vec<Operation>) {
    let mutation = node.mutation(SessionId(1), Command::of(operations));
    node.apply_at(
        Timestamp::from_seconds(seconds),
        LogBody::CallBy(mutation, Box::new(by)),
    );
}

/// Applies `operation` in a segment of its own, so that only the index can lead to it.
fn apart(node: &mut Node, operation: Operation) {
    node.index += SEGMENT_ENTRIES;
    let seconds = node.index as i64;
    run(node, seconds, by_uid(1), vec![operation]);
}

fn inode(node: &Node, text: &str) -> InodeNumber {
    node.view().resolve(ROOT, &path(text)).unwrap().inode
}

fn remove(parent: InodeNumber, text: &str) -> Operation {
    Operation::Remove {
        parent: Target::Inode(parent),
        name: name(text),
    }
}

fn chmod(inode: InodeNumber, mode: u16) -> Operation {
    let changes = AttributeChanges {
        mode: Some(mode),
        ..AttributeChanges::default()
    };
    set(inode, changes)
}

#[test]
fn without_a_journal_the_only_page_is_empty() {
    let page = page(&Node::with_sessions(1).view(), &query(""));
    assert!(page.is_end && page.events.is_empty() && page.complete_after.is_none());
}

#[test]
fn a_deleted_file_has_the_removal_of_its_folder_although_that_was_created_again() {
    let node = &mut Node::at_newest_level(1);
    let office = directory(node, ROOT, "office");
    apart(node, create(office, "client", NewKind::Directory));
    let client = inode(node, "office/client");
    apart(node, create(client, "a", NewKind::File));
    apart(node, create(client, "b", NewKind::File));
    apart(node, chmod(office, 0o700));
    apart(node, remove(office, "client"));
    apart(node, create(office, "client", NewKind::Directory));
    let expected = [
        "Created office",
        "Created office/client",
        "Created office/client/a",
        "Removed office/client",
        "Created office/client",
    ];
    assert_eq!(lines(&node.view(), &query("office/client/a")), expected);

    let page = page(&node.view(), &query("office/client/a"));
    let modes = page
        .ancestry(page.events[2].change.location.directory)
        .map(|past| {
            let now = past.now.as_ref().map(|now| now.attributes.mode);
            (past.then.attributes.mode, now)
        });
    let expected = [(0o644, None), (0o644, Some(0o700)), (0o755, Some(0o755))];
    assert_eq!(Vec::from_iter(modes), expected);
    // The root, the office in two states, and the client.
    assert_eq!(page.directories.len(), 4);
}

#[test]
fn a_file_keeps_its_history_through_other_folders() {
    let node = &mut Node::at_newest_level(1);
    let [one, two] = ["one", "two"].map(|text| directory(node, ROOT, text));
    apart(node, create(one, "a", NewKind::File));
    apart(node, rename((one, "a"), (two, "b")));
    let file = inode(node, "two/b");
    apart(node, chmod(file, 0o600));
    apart(node, rename((two, "b"), (ROOT, "c")));
    let expected = ["Created one/a", "Renamed two/b", "Permissions two/b", "Renamed c"];
    assert_eq!(lines(&node.view(), &query("c")), expected);
}

#[test]
fn a_change_is_found_under_a_hard_link_but_not_after_a_move() {
    let node = &mut Node::at_newest_level(1);
    let [one, two] = ["one", "two"].map(|text| directory(node, ROOT, text));
    let [linked, moved] = ["a", "b"].map(|text| node.entry(create(one, text, NewKind::File)));
    apart(node, link(linked, (two, "a")));
    apart(node, chmod(linked, 0o600));
    apart(node, chmod(moved, 0o600));
    apart(node, rename((one, "b"), (two, "b")));
    let mut asked = query("two");
    asked.kinds = vec![EventKind::Permissions];
    assert!(lines(&node.view(), &asked).is_empty());
    asked.with_hard_links = true;
    assert_eq!(lines(&node.view(), &asked), ["Permissions two/a"]);
    apart(node, remove(one, "a"));
    assert_eq!(lines(&node.view(), &asked), ["Permissions two/a"]);
}

#[test]
fn a_renamed_user_keeps_the_earlier_events() {
    let node = &mut Node::at_newest_level(1);
    let [home, _] = ["home", "other"].map(|text| directory(node, ROOT, text));
    let user = |node: &Node, id: u32, folder: &str| {
        user_at(
            &node.view(),
            Owner { uid: id, gid: id },
            TokenId(id.into()),
            folder,
        )
    };
    let (first, second) = (user(node, 7, "home"), user(node, 8, "other"));
    edit(node, |draft| draft.set_user("old", Some(first.clone())));
    let mut with_token = by_uid(0);
    with_token.actor.principal = Principal::Token(7);
    run(node, 1, with_token, vec![create(home, "a", NewKind::File)]);
    run(node, 2, by_uid(7), vec![create(home, "b", NewKind::File)]);
    let counts = |node: &Node| {
        ["old", "new"].map(|text| {
            let mut query = query("");
            query.actor = Some(ActorName::User(text.into()));
            let page = page(&node.view(), &query);
            assert!(page.actors.iter().all(|named| named.name() == text));
            page.events.len()
        })
    };
    edit(node, |draft| {
        draft.set_user("old", None);
        draft.set_user("new", Some(first));
    });
    edit(node, |draft| draft.set_user("old", Some(second)));
    assert_eq!(counts(node), [0, 2]);
    edit(node, |draft| draft.set_user("new", None));
    assert_eq!(counts(node), [2, 0]);
}

#[test]
fn a_quiet_folder_does_not_read_the_rows_of_its_busy_neighbors() {
    let node = &mut Node::at_newest_level(1);
    let [quiet, busy] = ["quiet", "busy"].map(|text| directory(node, ROOT, text));
    apart(node, create(quiet, "first", NewKind::File));
    for number in 0..3000_i64 {
        let parent = if number % 2 == 0 { busy } else { ROOT };
        let file = create(parent, &number.to_string(), NewKind::File);
        run(node, number, by_uid(2), vec![file]);
    }
    apart(node, create(quiet, "last", NewKind::File));
    let view = node.view();
    for order in [Order::OldestFirst, Order::NewestFirst] {
        let before = visited::rows();
        let page = page(
            &view,
            &JournalQuery {
                order,
                ..query("quiet")
            },
        );
        let rows = visited::rows() - before;
        assert!(page.is_end && page.events.len() == 3, "{page:?}");
        assert!(rows < 2 * SEGMENT_ENTRIES, "{rows}");
    }
    let mut recent = query("busy");
    recent.since = Some(Timestamp::from_seconds(2990));
    let before = visited::rows();
    assert_eq!(lines(&view, &recent).len(), 5);
    assert!(visited::rows() - before < 1000);

    // The index cannot tell one file from its siblings, but each page is bounded.
    let sibling = pages(&view, &query("busy/0"));
    assert!(sibling.len() > 2 && sibling[1].events.is_empty());
}

#[test]
fn a_quiet_folder_skips_the_commands_of_a_flood_between_its_own() {
    let node = &mut Node::at_newest_level(1);
    let [quiet, busy] = ["quiet", "busy"].map(|text| directory(node, ROOT, text));
    for number in 0..640_i64 {
        let parent = if number % 16 == 0 { quiet } else { busy };
        let file = create(parent, &number.to_string(), NewKind::File);
        run(node, number, by_uid(2), vec![file]);
    }
    // The work of one page would not suffice for the rows of the flood.
    let page = page(&node.view(), &query("quiet"));
    assert_eq!((page.events.len(), page.is_end), (41, true));
}

#[test]
fn a_follower_neither_misses_nor_repeats_events() {
    let node = &mut Node::at_newest_level(1);
    let mut query = query("");
    for number in 0..2 * SEGMENT_ENTRIES {
        node.entry(create(ROOT, &number.to_string(), NewKind::File));
        let page = page(&node.view(), &query);
        assert!(page.is_end);
        let indexes = Vec::from_iter(page.events.iter().map(|event| event.position.index));
        assert_eq!(indexes, [node.index]);
        query.beyond = Some(page.next);
    }
}

#[test]
fn acts_and_gaps_are_listed_for_their_paths_and_periods() {
    let node = &mut Node::at_newest_level(1);
    let [one, _] = ["one", "two"].map(|text| directory(node, ROOT, text));
    for path in [None, Some(path("one"))] {
        let act = Act {
            route: "PUT /quota/{*path}".into(),
            subject: String::new(),
            path,
        };
        node.apply(LogBody::RecordAct(Box::new(by_uid(0).actor), Box::new(act)));
    }
    let on_reserve = Attribution {
        is_on_reserve: true,
        ..by_uid(7)
    };
    run(node, 0, on_reserve, vec![create(one, "a", NewKind::File)]);
    let view = node.view();
    let counts = ["", "one", "one/a", "two"].map(|text| {
        let mut query = query(text);
        query.with_acts = true;
        let page = page(&view, &query);
        (page.acts.len(), page.gaps.len())
    });
    assert_eq!(counts, [(2, 1), (1, 1), (0, 1), (0, 0)]);

    let (mut later, mut other) = (query(""), query(""));
    later.beyond = Some(page(&view, &later).next);
    other.actor = Some(ActorName::Uid(8));
    assert!(page(&view, &later).gaps.is_empty() && page(&view, &other).gaps.is_empty());
}

#[test]
fn a_purged_name_is_in_no_page() {
    let node = &mut Node::at_newest_level(1);
    let secret = directory(node, ROOT, "secret");
    apart(node, create(ROOT, "in", NewKind::File));
    apart(node, rename((ROOT, "in"), (secret, "a")));
    apart(node, rename((secret, "a"), (ROOT, "out")));
    let mut writer = RowWriter::new(node.view());
    writer.index = node.index + 1;
    writer.purge_journal(&path("secret"), &[]).unwrap();
    let (view, _) = writer.finish(at(node.index + 1));
    assert_eq!(
        lines(&view, &query("")),
        ["Created in", "Removed in", "Created out"]
    );
    assert_eq!(page(&view, &query("")).directories.len(), 1);
    assert!(lines(&view, &query("secret/a")).is_empty());
}

/// Returns the names of `location`, and the inodes above it.
fn ancestry_of(row: &EventRow, location: &Location) -> (Vec<Name>, Vec<InodeNumber>) {
    let mut names = Vec::from_iter(location.name.clone());
    let mut directory = &row.directories[location.directory as usize];
    let mut inodes = vec![directory.inode];
    while let Some((parent, name)) = &directory.entry {
        names.insert(0, name.clone());
        directory = &row.directories[*parent as usize];
        inodes.push(directory.inode);
    }
    (names, inodes)
}

/// The rule of matching, without the index.
fn concerns(view: &View, path: &[Name], row: &EventRow, change: &Change) -> bool {
    let today = |path: &[Name]| Some(view.resolve(ROOT, path).ok()?.inode);
    let is_naming = [EventKind::Created, EventKind::Renamed, EventKind::Removed].contains(&change.kind);
    let mut names = vec![(change.subject, &change.location)];
    names.extend(change.from.as_ref().map(|from| (change.subject, from)));
    names.extend(change.replaced.map(|replaced| (replaced, &change.location)));
    names.into_iter().any(|(subject, location)| {
        let (then, above) = ancestry_of(row, location);
        let is_ancestor = path.starts_with(&then)
            || (0..path.len()).any(|depth| today(&path[..depth]) == Some(subject.inode));
        then.starts_with(path)
            || today(path).is_some_and(|inode| inode == subject.inode || above.contains(&inode))
            || (is_naming && subject.kind == FileKind::Directory && is_ancestor)
    })
}

/// Returns one of the 14 paths with up to three names `a` and `b`.
fn numbered_path(number: u8) -> Vec<Name> {
    let bits = format!("{:b}", number + 2);
    let names = bits[1..].chars().map(|bit| if bit == '0' { "a" } else { "b" });
    names.map(name).collect()
}

/// Returns an operation, which the cluster may still reject.
fn operation_of(view: &View, kind: u8, one: u8, other: u8) -> Option<Operation> {
    let entry = |number| {
        let mut path = numbered_path(number);
        let last = path.pop()?.to_string();
        Some((view.resolve(ROOT, &path).ok()?.inode, last))
    };
    let (parent, last) = entry(one)?;
    let existing = view.resolve(ROOT, &numbered_path(one)).ok();
    Some(match kind {
        0..3 => create(parent, &last, NewKind::Directory),
        3..6 => create(parent, &last, NewKind::File),
        6 => remove(parent, &last),
        7..9 => chmod(existing?.inode, 0o700 + u16::from(other)),
        9 => {
            let (to, text) = entry(other)?;
            link(existing?.inode, (to, text.as_str()))
        }
        _ => {
            let (to, text) = entry(other)?;
            rename((parent, last.as_str()), (to, text.as_str()))
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10))]
    #[test]
    fn pages_in_both_orders_equal_a_naive_filter(
        steps in prop::collection::vec((0..14_u8, 0..14_u8, 0..14_u8, 0..100_u64, -2000..9000_i64), 100..400),
        since_s in -2000..12_000_i64,
        events_max in 1..9_u32,
    ) {
        let node = &mut Node::at_newest_level(1);
        let mut uids = BTreeMap::new();
        for (step, (kind, one, other, pause, error_s)) in (0_i64..).zip(steps) {
            let Some(operation) = operation_of(&node.view(), kind, one, other) else { continue };
            let mut operations = vec![operation];
            if pause % 5 == 0 {
                operations.push(create(ROOT, &format!("file {step}"), NewKind::File));
            }
            node.index += pause;
            // The leader's clock is wrong now and then.
            let seconds = 30 * step + if pause % 16 == 0 { error_s } else { 0 };
            run(node, seconds, by_uid(u32::from(one % 2)), operations);
            uids.insert(node.index, u32::from(one % 2));
            if step == 60 {
                node.store.freeze();
                node.store.flush().unwrap();
            }
        }
        let view = node.view();
        let rows = view.collect::<JournalRows>(KeyRange::ALL, usize::MAX).unwrap();
        let paths = (0..14).map(numbered_path).chain([Vec::new()]);
        for (path, filter) in paths.flat_map(|path| (0..3).map(move |filter| (path.clone(), filter))) {
            let mut asked = JournalQuery { path, events_max, ..query("") };
            asked.since = (filter == 1).then_some(Timestamp::from_seconds(since_s));
            if filter == 2 {
                asked.actor = Some(ActorName::Uid(1));
                asked.kinds = vec![EventKind::Renamed, EventKind::Removed];
            }
            let mut expected = Vec::new();
            for (index, row) in &rows {
                for (number, change) in &row.events {
                    let is_selected = filter != 2 || (uids[index] == 1 && asked.kinds.contains(&change.kind));
                    let is_recent = asked.since.is_none_or(|since| row.time >= since);
                    if is_selected && is_recent && concerns(&view, &asked.path, row, change) {
                        let position = Position { index: *index, number: *number };
                        expected.push((position, ancestry_of(row, &change.location).0));
                    }
                }
            }
            for order in [Order::OldestFirst, Order::NewestFirst] {
                asked.order = order;
                let mut found = Vec::new();
                for page in pages(&view, &asked) {
                    prop_assert_eq!(BTreeSet::from_iter(&page.actors).len(), page.actors.len());
                    let events = page.events.iter();
                    found.extend(events.map(|event| (event.position, page.path_of(&event.change.location))));
                }
                prop_assert_eq!(&found, &expected, "{:?}", asked);
                expected.reverse();
            }
        }
    }
}
