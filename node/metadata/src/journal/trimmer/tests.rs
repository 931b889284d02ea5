//! Tests trimming on rows that are written directly, so that each test states its whole journal.

use std::collections::BTreeSet;

use quorumfs_proto::journal::{
    Act, Actor, Change, Door, EventKind, GapCause, Location, NamedActor, Origin, Person, Principal,
    RETENTION_S, Subject,
};
use quorumfs_proto::{FileKind, InodeNumber, Name, Timestamp};

use super::JournalTrimmer;
use crate::apply::writer::RowWriter;
use crate::journal::gaps::{ACTOR_GAPS_MAX, ANY_ACTOR, GAPS_MAX};
use crate::journal::segments::segment_keys;
use crate::journal::steps::{TrimPlan, TrimStep};
use crate::journal::tables::{
    ActRow, ActorKey, EventRow, GapRow, JournalActors, JournalActs, JournalGaps, JournalRows,
    JournalSegments, JournalStart, RecordedDirectory,
};
use crate::store::overlay::KeyRange;
use crate::tables::{RowOf, Rows};
use crate::tests::support::{Node, name};

const NO_CAP: u64 = u64::MAX;
const ANNA: ActorKey = 1;
const BEN: ActorKey = 2;

struct Journal {
    writer: RowWriter,
    trimmer: JournalTrimmer,
    now_s: i64,
    _node: Node,
}

fn names(path: &str) -> Vec<Name> {
    path.split('/').map(name).collect()
}

/// Files and directories are numbered by their last name.
fn inode(last: &Name) -> InodeNumber {
    InodeNumber(100 + last.cookie() % (1 << 30))
}

fn directory(inode: InodeNumber, entry: Option<(u32, Name)>) -> RecordedDirectory {
    RecordedDirectory {
        inode,
        entry,
        uid: 0,
        gid: 0,
        mode: 0o755,
        acl: None,
        follows_omission: false,
    }
}

fn locate(directories: &mut Vec<RecordedDirectory>, path: &str) -> Location {
    let mut above = names(path);
    let name = above.pop();
    let mut parent = 0;
    for next in above {
        directories.push(directory(inode(&next), Some((parent, next))));
        parent = directories.len() as u32 - 1;
    }
    Location {
        directory: parent,
        name,
    }
}

fn path_of(directories: &[RecordedDirectory], location: &Location) -> String {
    let mut parts = Vec::from_iter(location.name.iter().map(Name::to_string));
    let mut position = location.directory;
    while let Some((parent, name)) = &directories[position as usize].entry {
        parts.insert(0, name.to_string());
        position = *parent;
    }
    parts.join("/")
}

fn directory_of(gap: &GapRow) -> String {
    let location = Location {
        directory: gap.directories.len() as u32 - 1,
        name: None,
    };
    path_of(&gap.directories, &location)
}

impl Journal {
    fn new() -> Journal {
        let node = Node::at_newest_level(1);
        let mut writer = RowWriter::new(node.view());
        writer.index = node.index;
        let mut journal = Journal {
            writer,
            trimmer: JournalTrimmer::default(),
            now_s: 0,
            _node: node,
        };
        journal.add_actor(ANNA, 1, Some("anna"), None);
        journal.add_actor(BEN, 2, Some("ben"), None);
        journal
    }

    fn add_actor(&mut self, key: ActorKey, token: u64, person: Option<&str>, uid: Option<u32>) {
        let named = NamedActor {
            actor: Actor {
                principal: Principal::Token(token),
                door: Door::Mount,
                origin: Origin::default(),
            },
            uid,
            person: person.map(|name| Person {
                name: name.into(),
                account: None,
                is_verified: true,
            }),
            credential_name: Some(format!("token {token}")),
        };
        self.writer.put::<JournalActors>(&key, &named);
    }

    fn time(&self) -> Timestamp {
        Timestamp {
            seconds: self.now_s,
            ..Timestamp::default()
        }
    }

    /// Begins the next entry, and returns its row. A rename has two paths, separated by `>`.
    fn row(&mut self, actor: ActorKey, kind: EventKind, paths: &str) -> EventRow {
        self.writer.index += 1;
        let mut directories = vec![directory(InodeNumber::ROOT, None)];
        let mut locations = Vec::from_iter(paths.split('>').map(|path| locate(&mut directories, path)));
        let location = locations.pop().unwrap();
        let change = Change {
            kind,
            actor: 0,
            subject: Subject {
                inode: inode(location.name.as_ref().unwrap()),
                kind: FileKind::File,
            },
            location,
            from: locations.pop(),
            replaced: None,
            run_from: None,
        };
        EventRow {
            time: self.time(),
            observed_s: self.now_s,
            actors: vec![actor],
            directories,
            events: vec![(0, change)],
        }
    }

    fn record(&mut self, actor: ActorKey, kind: EventKind, paths: &str) -> u64 {
        let row = self.row(actor, kind, paths);
        self.writer.store_events(&row).unwrap();
        self.writer.index
    }

    fn record_act(&mut self, actor: ActorKey, path: &str) {
        self.writer.index += 1;
        let row = ActRow {
            time: self.time(),
            observed_s: self.now_s,
            actor,
            act: Act {
                route: "PUT /quota/{*path}".into(),
                subject: String::new(),
                path: Some(names(path)),
            },
        };
        let index = self.writer.index;
        self.writer.put::<JournalActs>(&index, &row);
    }

    fn lose(&mut self, actor: ActorKey, path: &str) {
        let row = self.row(actor, EventKind::Removed, path);
        self.writer.extend_gap(actor, &row, GapCause::Space).unwrap();
    }

    fn purge(&mut self, path: &str) {
        self.writer.index += 1;
        self.writer.purge(&names(path), false).unwrap();
    }

    fn apply(&mut self, step: &TrimStep) {
        self.writer.index += 1;
        self.writer.trim_journal(step).unwrap();
    }

    /// Does all that the leader would, checks the index, and returns the number of commands.
    fn trim(&mut self, cap_bytes: u64) -> usize {
        let mut commands = 0;
        for round in 0.. {
            assert!(round < 100_000, "trimming does not end");
            match self.trimmer.plan(&self.writer, self.now_s, cap_bytes).unwrap() {
                TrimPlan::Done => break,
                TrimPlan::Continue => {}
                TrimPlan::Propose(step) => {
                    self.apply(&step);
                    commands += 1;
                }
            }
        }
        let rows = self.all::<JournalRows>();
        let needed = BTreeSet::from_iter(rows.iter().flat_map(|(index, row)| segment_keys(*index, row)));
        let stored = BTreeSet::from_iter(self.all::<JournalSegments>().into_iter().map(|(key, _)| key));
        assert_eq!(stored, needed);
        commands
    }

    fn all<R: Rows>(&self) -> Vec<RowOf<R>> {
        self.writer.collect::<R>(KeyRange::ALL, usize::MAX).unwrap()
    }

    fn indexes_of(&self, actor: ActorKey) -> Vec<u64> {
        let rows = self.all::<JournalRows>().into_iter();
        let own = rows.filter(|(_, row)| row.actors.contains(&actor));
        own.map(|(index, _)| index).collect()
    }

    fn run_from(&self, index: u64) -> Option<u64> {
        let row = self.writer.get::<JournalRows>(&index).unwrap().unwrap();
        row.events[0].1.run_from.map(|first| first.index)
    }
}

#[test]
fn everything_expires_after_thirty_days() {
    let mut journal = Journal::new();
    for number in 0..200 {
        journal.record(ANNA, EventKind::Created, &format!("a/{number}"));
    }
    journal.record_act(ANNA, "a");
    journal.lose(ANNA, "a/lost");
    let last_expired = journal.writer.index;
    journal.now_s = 100;
    let kept = journal.record(BEN, EventKind::Created, "a/later");
    journal.now_s = RETENTION_S - 1;
    assert_eq!(journal.trim(NO_CAP), 0);

    journal.now_s = RETENTION_S + 99;
    journal.trim(NO_CAP);
    assert_eq!(journal.indexes_of(BEN), [kept]);
    assert_eq!(journal.all::<JournalRows>().len(), 1);
    assert!(journal.all::<JournalActs>().is_empty() && journal.all::<JournalGaps>().is_empty());
    assert_eq!(journal.all::<JournalActors>().len(), 1);
    let start = journal.writer.get::<JournalStart>(&()).unwrap().unwrap();
    assert_eq!(start.index, last_expired);
}

#[test]
fn a_run_keeps_its_first_and_last_write_of_each_hour() {
    let mut journal = Journal::new();
    let mut written = Vec::new();
    for minute in 0..120 {
        journal.now_s = minute * 60;
        written.push(journal.record(ANNA, EventKind::Written, "db/table"));
        journal.trim(NO_CAP);
    }
    assert!(journal.indexes_of(ANNA).ends_with(&written[109..]));
    journal.now_s += 600;
    // A new leader continues the run.
    journal.trimmer = JournalTrimmer::default();
    journal.trim(NO_CAP);
    assert_eq!(journal.indexes_of(ANNA), [0, 59, 60, 119].map(|at| written[at]));
    assert_eq!(journal.run_from(written[0]), None);
    assert_eq!(journal.run_from(written[59]), Some(written[0]));
    assert_eq!(journal.run_from(written[119]), Some(written[60]));
    journal.trimmer = JournalTrimmer::default();
    assert_eq!(journal.trim(NO_CAP), 0);
}

#[test]
fn another_actor_breaks_a_run_and_attributes_hide_no_write() {
    let mut journal = Journal::new();
    let write_thrice =
        |journal: &mut Journal| [(); 3].map(|()| journal.record(ANNA, EventKind::Written, "f"));
    let before = write_thrice(&mut journal);
    journal.record(BEN, EventKind::Permissions, "f");
    let after = write_thrice(&mut journal);
    let kinds = [EventKind::Attributes, EventKind::Written, EventKind::Attributes];
    let mixed = kinds.map(|kind| journal.record(ANNA, kind, "g"));
    journal.now_s = 600;
    journal.trim(NO_CAP);
    let kept = [&[before[0], before[2], after[0], after[2]][..], &mixed].concat();
    assert_eq!(journal.indexes_of(ANNA), kept);
}

#[test]
fn a_flood_loses_its_own_oldest_events_however_many_tokens_it_has() {
    let mut journal = Journal::new();
    let quiet = Vec::from_iter((0..20).map(|_| journal.record(BEN, EventKind::Created, "b/file")));
    journal.record_act(ANNA, "a");
    let mut last = 0;
    for key in 100..110 {
        journal.add_actor(key, key, Some("anna"), None);
        for number in 0..15 {
            last = journal.record(key, EventKind::Removed, &format!("a/{number}/file"));
        }
    }
    journal.trim(12_000);
    assert_eq!(journal.indexes_of(BEN), quiet);
    assert_eq!(journal.all::<JournalActs>().len(), 1);
    assert_eq!(journal.indexes_of(109).last(), Some(&last));
    assert!(journal.all::<JournalRows>().len() < 160);
    for ((actor, _), gap) in journal.all::<JournalGaps>() {
        assert_eq!((gap.cause, directory_of(&gap).as_str()), (GapCause::Cap, "a"));
        assert_eq!(gap.first.index, quiet[19] + 2 + (actor - 100) * 15);
        assert_eq!(journal.indexes_of(actor)[0], gap.last.index + 1);
    }
    assert_eq!(journal.trim(12_000), 0);
}

#[test]
fn the_cap_does_not_wait_for_the_end_of_thinning() {
    let mut journal = Journal::new();
    for _ in 0..300 {
        journal.record(ANNA, EventKind::Written, "db/table");
    }
    let mut plan = TrimPlan::Continue;
    while plan == TrimPlan::Continue {
        plan = journal.trimmer.plan(&journal.writer, 600, 8_000).unwrap();
    }
    assert!(matches!(plan, TrimPlan::Propose(TrimStep::Evict(_))), "{plan:?}");
}

#[test]
fn within_a_credential_the_largest_user_id_gives_way() {
    let mut journal = Journal::new();
    journal.add_actor(10, 7, None, Some(1000));
    journal.add_actor(11, 7, None, Some(1001));
    let quiet = Vec::from_iter((0..10).map(|_| journal.record(10, EventKind::Created, "share/mine")));
    for _ in 0..300 {
        journal.record(11, EventKind::Created, "share/flood");
    }
    journal.trim(8_000);
    assert_eq!(journal.indexes_of(10), quiet);
    assert!((10..100).contains(&journal.indexes_of(11).len()));
}

#[test]
fn invented_user_ids_multiply_neither_gaps_nor_actors() {
    let mut journal = Journal::new();
    let quiet = journal.record(BEN, EventKind::Created, "b/file");
    for uid in 100_u32..400 {
        journal.add_actor(uid.into(), 7, None, Some(uid));
        journal.record(uid.into(), EventKind::Created, "a/file");
    }
    journal.trim(4_000);
    assert_eq!(journal.indexes_of(BEN), [quiet]);
    let gaps = journal.all::<JournalGaps>();
    assert_eq!(gaps.len(), GAPS_MAX + 1);
    assert_eq!(gaps[0].0.0, ANY_ACTOR);
    let named = gaps.len() + journal.all::<JournalRows>().len();
    assert_eq!(journal.all::<JournalActors>().len(), named);
}

#[test]
fn the_gaps_of_an_actor_merge_and_still_cover_everything() {
    let mut journal = Journal::new();
    let first = journal.writer.index + 1;
    for hour in 0..20 {
        journal.now_s = hour * 3600;
        journal.lose(ANNA, &format!("a/{hour}/one"));
        journal.lose(ANNA, &format!("a/{hour}/b/two"));
    }
    let gaps = journal.all::<JournalGaps>();
    assert_eq!(gaps.len(), ACTOR_GAPS_MAX);
    assert_eq!(directory_of(&gaps[0].1), "a/0");
    assert_eq!(directory_of(&gaps[ACTOR_GAPS_MAX - 1].1), "a");
    let covered = gaps.iter().flat_map(|(_, gap)| gap.first.index..=gap.last.index);
    assert!(covered.eq(first..=journal.writer.index));
}

#[test]
fn an_actor_that_returns_is_not_forgotten() {
    let mut journal = Journal::new();
    let Ok(TrimPlan::Propose(step)) = journal.trimmer.plan(&journal.writer, 0, NO_CAP) else {
        panic!("the unused actors were not found");
    };
    journal.record(ANNA, EventKind::Created, "file");
    journal.apply(&step);
    let actors = journal.all::<JournalActors>().into_iter();
    assert_eq!(Vec::from_iter(actors.map(|(key, _)| key)), [ANNA]);
}

#[test]
fn a_purge_erases_earlier_names_before_it_ends() {
    let mut journal = Journal::new();
    journal.record(ANNA, EventKind::Created, "p/secret");
    for number in 0..100 {
        journal.record(ANNA, EventKind::Created, &format!("p/secret/{number}"));
    }
    journal.record(ANNA, EventKind::Renamed, "p/secret/out>q/out");
    journal.record(ANNA, EventKind::Renamed, "q/in>p/secret/in");
    journal.record(ANNA, EventKind::Created, "p/secrets");
    journal.record(ANNA, EventKind::Created, "q/p/secret");
    journal.record_act(ANNA, "p/secret/1");
    journal.record_act(ANNA, "p");
    journal.lose(BEN, "p/secret/deep/file");
    journal.purge("p/secret");
    journal.record(ANNA, EventKind::Written, "p/secret");
    assert!(journal.writer.omissions(None).unwrap().is_purging);
    journal.trim(NO_CAP);
    assert!(!journal.writer.omissions(None).unwrap().is_purging);

    let left = journal.all::<JournalRows>().into_iter().map(|(_, row)| {
        let change = &row.events[0].1;
        let path = path_of(&row.directories, &change.location);
        assert_eq!((row.directories.len(), &change.from), (names(&path).len(), &None));
        format!("{:?} {path}", change.kind)
    });
    let expected = [
        "Created q/out",
        "Removed q/in",
        "Created p/secrets",
        "Created q/p/secret",
        "Written p/secret",
    ];
    assert_eq!(Vec::from_iter(left), expected);
    assert_eq!(journal.all::<JournalActs>().len(), 1);
    assert_eq!(directory_of(&journal.all::<JournalGaps>()[0].1), "p");
}

#[test]
fn a_purge_covers_the_earlier_name_of_a_parent() {
    let mut journal = Journal::new();
    let index = journal.record(ANNA, EventKind::Created, "old/secret");
    let mut row = journal.writer.get::<JournalRows>(&index).unwrap().unwrap();
    journal.writer.index += 1;
    let places = [inode(&name("old"))];
    journal
        .writer
        .purge_journal(&names("new/secret"), &places)
        .unwrap();
    assert!(
        journal
            .writer
            .journal_purges()
            .unwrap()
            .erase_from(index, &mut row)
    );
    assert!(row.events.is_empty());
}
