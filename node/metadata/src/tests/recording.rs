//! The journal's events: what each operation records, under which path and actor, and what is merged.

use bytes::Bytes;
use quorumfs_proto::command::*;
use quorumfs_proto::journal::{
    Act, Actor, Attribution, Door, GapCause, LEVELS_MAX, Location, NamedActor, Origin, Principal,
};
use quorumfs_proto::scope::Owner;
use quorumfs_proto::*;

use super::people::{edit, user_at};
use super::quotas::{directory, link, rename};
use super::support::*;
use crate::journal::tables::{EventRow, JournalActors, JournalActs, JournalGaps, JournalRows, JournalStart};
use crate::store::overlay::KeyRange;
use crate::{ApplyResult, LogBody, TokenId};

const ROOT: InodeNumber = InodeNumber::ROOT;
const NOTHING: [&str; 0] = [];

fn actor(principal: Principal, door: Door) -> Actor {
    Actor {
        principal,
        door,
        origin: Origin::default(),
    }
}

fn by_uid(uid: u32) -> Attribution {
    Attribution {
        actor: actor(Principal::Nobody, Door::Mount),
        uids: vec![(0, Some(uid))],
        is_on_reserve: false,
    }
}

fn chmod(inode: InodeNumber, mode: u16) -> Operation {
    let changes = AttributeChanges {
        mode: Some(mode),
        ..AttributeChanges::default()
    };
    set(inode, changes)
}

fn rename_as(wanted: RenameMode, from: (InodeNumber, &str), to: (InodeNumber, &str)) -> Operation {
    let mut operation = rename(from, to);
    if let Operation::Rename { mode, .. } = &mut operation {
        *mode = wanted;
    }
    operation
}

fn remove(parent: InodeNumber, text: &str) -> Operation {
    Operation::Remove {
        parent: Target::Inode(parent),
        name: name(text),
    }
}

/// Applies a command of session 1 in the given second, and returns its events.
fn run_at(node: &mut Node, seconds: i64, by: Attribution, command: Command) -> Vec<String> {
    let mutation = node.mutation(SessionId(1), command);
    let body = LogBody::CallBy(mutation, Box::new(by));
    let result = node.apply_at(Timestamp::from_seconds(seconds), body).result;
    assert!(matches!(result, ApplyResult::Outcome(Ok(_))), "{result:?}");
    check_invariants(&node.view());
    events(node)
}

/// Like [`run_at`], in a second of its own.
fn run(node: &mut Node, operations: Vec<Operation>) -> Vec<String> {
    let seconds = node.index as i64;
    run_at(node, seconds, by_uid(1), Command::of(operations))
}

fn last_row(node: &Node) -> Option<EventRow> {
    node.view().get::<JournalRows>(&node.index).unwrap()
}

/// Describes the events of the last entry.
fn events(node: &Node) -> Vec<String> {
    let Some(row) = last_row(node) else {
        return Vec::new();
    };
    let path = |location: &Location| {
        let mut names = Vec::from_iter(location.name.as_ref().map(Name::to_string));
        let mut at = location.directory;
        while let Some((parent, name)) = &row.directories[at as usize].entry {
            names.insert(0, name.to_string());
            at = *parent;
        }
        format!("/{}", names.join("/"))
    };
    let lines = row.events.iter().map(|(_, change)| {
        let from = change.from.as_ref().map(|from| format!("{} to ", path(from)));
        let over = change.replaced.map_or("", |_| " over another");
        let (kind, to) = (change.kind, path(&change.location));
        format!("{kind:?} {}{to}{over}", from.unwrap_or_default())
    });
    lines.collect()
}

fn actors(node: &Node) -> Vec<NamedActor> {
    let named = |key| node.view().get::<JournalActors>(&key).unwrap().unwrap();
    last_row(node).unwrap().actors.into_iter().map(named).collect()
}

#[test]
fn each_change_of_a_name_is_one_event() {
    let node = &mut Node::at_newest_level(1);
    let docs = directory(node, ROOT, "docs");
    assert_eq!(events(node), ["Created /docs"]);
    let file = node.entry(create(docs, "a", NewKind::File));
    let mut open = create(docs, "a", NewKind::File);
    if let Operation::Create { existing, .. } = &mut open {
        *existing = IfExists::Open;
    }
    let steps: [(Operation, &[&str]); 9] = [
        (open, &[]),
        (link(file, (ROOT, "b")), &["Linked /b"]),
        (rename((ROOT, "b"), (docs, "a")), &[]),
        (create(ROOT, "c", NewKind::File), &["Created /c"]),
        (
            rename_as(RenameMode::Exchange, (ROOT, "b"), (ROOT, "c")),
            &["Renamed /b to /c", "Renamed /c to /b"],
        ),
        (
            rename((ROOT, "b"), (docs, "a")),
            &["Renamed /b to /docs/a over another"],
        ),
        (
            rename_as(RenameMode::Whiteout, (ROOT, "c"), (ROOT, "d")),
            &["Renamed /c to /d", "Created /c"],
        ),
        (unlink(ROOT, "d", OpenBySender::No), &["Removed /d"]),
        (remove(ROOT, "docs"), &["Removed /docs"]),
    ];
    for (operation, expected) in steps {
        assert_eq!(run(node, vec![operation]), expected);
    }
}

#[test]
fn changes_of_an_inode_have_their_kinds() {
    let node = &mut Node::at_newest_level(1);
    let file = node.entry(create(ROOT, "f", NewKind::File));
    let times = |atime, mtime| {
        let changes = AttributeChanges {
            atime,
            mtime,
            ..AttributeChanges::default()
        };
        set(file, changes)
    };
    let tag = |text: &'static str| Operation::SetXattr {
        inode: Target::Inode(file),
        name: XattrName::new(text).unwrap(),
        value: Bytes::new(),
        mode: XattrMode::Set,
    };
    let absent_acl = Operation::RemoveXattr {
        inode: Target::Inode(file),
        name: AclKind::Access.name(),
    };
    let steps: [(Operation, &[&str]); 8] = [
        (truncate(file, 5), &["Written /f"]),
        (chmod(file, 0o600), &["Permissions /f"]),
        (chmod(ROOT, 0o700), &["Permissions /"]),
        (times(None, Some(SetTime::Now)), &["Attributes /f"]),
        (times(Some(SetTime::Now), None), &[]),
        (tag("user.tag"), &["Attributes /f"]),
        (tag("trusted.quorumfs.move"), &[]),
        (absent_acl, &[]),
    ];
    for (operation, expected) in steps {
        assert_eq!(run(node, vec![operation]), expected);
    }
    let write = write_chunks(Target::Inode(file), 1, 1, &[0], 10);
    assert_eq!(run_at(node, 99, by_uid(1), write), ["Written /f"]);
}

#[test]
fn rejected_command_records_nothing() {
    let node = &mut Node::at_newest_level(1);
    let twice = vec![create(ROOT, "f", NewKind::File); 2];
    assert_eq!(node.call(1, Command::of(twice)).0, Err(FsError::Exists));
    assert_eq!(events(node), NOTHING);
    let stored = node.view().collect_keys::<JournalActors>(KeyRange::ALL, 1);
    assert!(stored.unwrap().is_empty());
}

#[test]
fn paths_are_those_of_each_operation() {
    let node = &mut Node::at_newest_level(1);
    let outer = directory(node, ROOT, "old");
    let inner = directory(node, outer, "inner");
    let file = node.entry(create(inner, "f", NewKind::File));
    let operations = vec![
        truncate(file, 1),
        rename((ROOT, "old"), (ROOT, "new")),
        rename((inner, "f"), (inner, "g")),
        chmod(outer, 0o700),
        truncate(file, 2),
    ];
    let expected = [
        "Written /old/inner/f",
        "Renamed /old to /new",
        "Renamed /new/inner/f to /new/inner/g",
        "Permissions /new",
        "Written /new/inner/g",
    ];
    assert_eq!(run(node, operations), expected);
    let listed = last_row(node).unwrap().directories;
    let states = listed.iter().filter(|listed| listed.inode == outer);
    assert_eq!(
        Vec::from_iter(states.map(|state| state.mode)),
        [0o644, 0o644, 0o700]
    );
    assert_eq!(listed.len(), 7, "the root is listed once");
}

#[test]
fn hidden_trees_have_no_events() {
    let node = &mut Node::at_newest_level(1);
    let uploads = directory(node, ROOT, ".s3-uploads");
    assert_eq!(events(node), NOTHING);
    let part = node.entry(create(uploads, "part", NewKind::File));
    assert_eq!(run(node, vec![truncate(part, 1)]), NOTHING);
    assert_eq!(
        run(node, vec![rename((uploads, "part"), (ROOT, "f"))]),
        ["Created /f"]
    );
    assert_eq!(
        run(node, vec![rename((ROOT, "f"), (uploads, "part"))]),
        ["Removed /f"]
    );
    // A hidden place must not hide what happens to a file that has another name.
    let shared = vec![link(part, (ROOT, "g"))];
    assert_eq!(run(node, shared), ["Linked /g"]);
    assert_eq!(run(node, vec![truncate(part, 2)]), ["Written /g"]);

    let tree = node.entry(Operation::CreateDetached {
        parent: Target::Inode(ROOT),
        inode: new_inode(NewKind::Directory),
    });
    let inner = directory(node, tree, "inner");
    let operations = vec![
        create(inner, "before", NewKind::File),
        link(tree, (ROOT, "tree")),
        create(inner, "during", NewKind::File),
        remove(ROOT, "tree"),
        create(inner, "after", NewKind::File),
    ];
    let expected = ["Created /tree", "Created /tree/inner/during", "Removed /tree"];
    assert_eq!(run(node, operations), expected);
}

#[test]
fn merging_stops_at_seconds_snapshots_and_other_actors() {
    let node = &mut Node::at_newest_level(1);
    let count = |node: &mut Node, seconds, uid, operation| {
        run_at(node, seconds, by_uid(uid), Command::single(operation)).len()
    };
    assert_eq!(count(node, 1, 1, create(ROOT, "f", NewKind::File)), 1);
    let file = node.view().lookup(ROOT, &name("f")).unwrap().inode;
    assert_eq!(
        count(node, 1, 1, truncate(file, 1)),
        0,
        "creation covers all kinds"
    );
    assert_eq!(count(node, 1, 1, chmod(file, 0o600)), 0);
    assert_eq!(count(node, 2, 1, truncate(file, 2)), 1, "the next second");
    assert_eq!(count(node, 2, 1, chmod(file, 0o640)), 1, "another kind");
    assert_eq!(count(node, 2, 1, truncate(file, 3)), 0);
    node.snapshot("between");
    assert_eq!(count(node, 2, 1, truncate(file, 4)), 1, "after a snapshot");
    for other in [
        truncate(file, 5),
        link(file, (ROOT, "g")),
        rename((ROOT, "g"), (ROOT, "h")),
    ] {
        assert_eq!(count(node, 2, 2, other), 1);
        assert_eq!(count(node, 2, 1, truncate(file, 6)), 1, "after another actor");
        assert_eq!(count(node, 2, 1, truncate(file, 7)), 0);
    }
}

#[test]
fn deep_paths_are_shortened_and_then_become_gaps() {
    let node = &mut Node::at_newest_level(1);
    let mut deepest = ROOT;
    for _ in 0..LEVELS_MAX + 5 {
        deepest = directory(node, deepest, "d");
    }
    run(node, vec![create(deepest, "f", NewKind::File)]);
    let listed = last_row(node).unwrap().directories;
    let omissions = listed.iter().filter(|listed| listed.follows_omission);
    assert_eq!(Vec::from_iter(omissions.map(|listed| listed.inode)), [deepest]);
    assert_eq!(listed.len(), LEVELS_MAX);
    for _ in 0..LEVELS_MAX {
        deepest = directory(node, deepest, "d");
    }
    assert_eq!(run(node, vec![create(deepest, "f", NewKind::File)]), NOTHING);
    let gaps = node.view().collect::<JournalGaps>(KeyRange::ALL, 9).unwrap();
    assert!(gaps.iter().any(|(_, gap)| gap.last.index == node.index));
}

#[test]
fn command_on_the_reserve_only_extends_a_gap() {
    let node = &mut Node::at_newest_level(1);
    let docs = directory(node, ROOT, "docs");
    node.entry(create(docs, "f", NewKind::File));
    let by = Attribution {
        is_on_reserve: true,
        ..by_uid(1)
    };
    assert_eq!(run_at(node, 1, by, Command::single(remove(docs, "f"))), NOTHING);
    let gaps = node.view().collect::<JournalGaps>(KeyRange::ALL, 9).unwrap();
    let facts = gaps.iter().map(|(_, gap)| (gap.cause, gap.directories.len()));
    assert_eq!(Vec::from_iter(facts), [(GapCause::Space, 2)]);
}

#[test]
fn only_a_machines_credential_may_state_a_person() {
    let node = &mut Node::at_newest_level(1);
    let home = directory(node, ROOT, "home");
    directory(node, ROOT, "other");
    edit(node, |draft| {
        for (text, id, folder) in [("first", 7, "home"), ("second", 8, "other")] {
            let owner = Owner { uid: id, gid: id };
            let user = user_at(draft.view(), owner, TokenId(id.into()), folder);
            draft.set_user(text, Some(user));
        }
    });
    let link = Principal::Link { issuer: 7, id: 1 };
    for (principal, door, uid, shown, is_verified) in [
        (Principal::Nobody, Door::Mount, 8, "second", Some(false)),
        (Principal::Nobody, Door::Mount, 0, "unknown", None),
        (Principal::Token(7), Door::Mount, 8, "first", Some(true)),
        (Principal::Token(99), Door::Rest, 8, "revoked token", None),
        (link, Door::Link, 8, "guest of first", None),
    ] {
        let by = Attribution {
            actor: actor(principal, door),
            ..by_uid(uid)
        };
        run_at(node, 1, by, Command::single(chmod(home, 0o700)));
        let named = actors(node).remove(0);
        assert_eq!((named.name().as_str(), named.uid), (shown, Some(uid)));
        assert_eq!(named.person.map(|person| person.is_verified), is_verified);
    }
}

#[test]
fn operations_of_one_command_keep_their_user_ids_and_machine() {
    let node = &mut Node::at_newest_level(0);
    let client = SessionClient::mount(MountId(5), None, "laptop", std::path::Path::new("/mnt"));
    node.apply(LogBody::OpenClientSession {
        session: SessionId(1),
        client: Box::new(client),
        key: key(SessionId(1)),
        token: None,
    });
    let by = Attribution {
        uids: vec![(1, Some(4)), (2, None)],
        ..by_uid(0)
    };
    let operations = ["a", "b", "c"].map(|text| create(ROOT, text, NewKind::File));
    run_at(node, 1, by, Command::of(operations.into()));
    let (named, row) = (actors(node), last_row(node).unwrap());
    let uids = row
        .events
        .iter()
        .map(|(_, change)| named[change.actor as usize].uid);
    assert_eq!(Vec::from_iter(uids), [None, Some(4), None]);
    let origin = &named[0].actor.origin;
    assert_eq!(
        (origin.host.as_deref(), origin.mount),
        (Some("laptop"), Some(MountId(5)))
    );
}

#[test]
fn upgraded_cluster_starts_once_its_places_are_filled() {
    let node = &mut Node::new();
    let level = level::JOURNAL - 1;
    node.apply(LogBody::RaiseFeatureLevel { level });
    node.open_with_key(1);
    let file = node.entry(create(ROOT, "old", NewKind::File));
    node.apply(LogBody::RaiseFeatureLevel { level: level + 1 });
    assert_eq!(run(node, vec![truncate(file, 1)]), NOTHING);
    while node.view().is_filling_places().unwrap() {
        assert_eq!(node.view().get::<JournalStart>(&()).unwrap(), None);
        node.apply(LogBody::FillPlaces { entries_max: 1 });
    }
    let start = node.view().get::<JournalStart>(&()).unwrap();
    assert_eq!(start.map(|start| start.index), Some(node.index));
    node.operate(truncate(file, 2)).unwrap();
    assert_eq!(events(node), ["Written /old"], "an entry without an actor");
    assert_eq!(actors(node)[0].actor.principal, Principal::Nobody);
}

#[test]
fn texts_of_an_act_are_bounded() {
    let node = &mut Node::at_newest_level(0);
    let act = Act {
        route: "DELETE /tokens/{id}".into(),
        subject: "€".repeat(1000),
        path: None,
    };
    let by = actor(Principal::AdminToken(1), Door::Rest);
    node.apply(LogBody::RecordAct(Box::new(by), Box::new(act)));
    check_invariants(&node.view());
    let stored = node.view().get::<JournalActs>(&node.index).unwrap().unwrap().act;
    assert_eq!(stored.route, "DELETE /tokens/{id}");
    assert_eq!(stored.subject, "€".repeat(341));
}
