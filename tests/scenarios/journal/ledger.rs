//! Matches the journal's entries with the oracle's changes, as an administrator reads them.
//!
//! After each call, the new entries must be exactly those of its edits, apart from merged ones and gaps. They
//! are then known by their cursors: a later reply may lack one only for a reason, and may not change it.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use super::calls::Dice;
use super::cast::{ACTORS, Cast, NAS, SELECTORS, User, list, text};
use super::members::{Members, Name};
use super::tree::{Change, Edit, Id, Place, Tree, folder_of};

/// The age from which writes may be thinned, less the rounding to seconds.
pub const THINNING_S: i64 = 599;

/// An entry that has appeared for a change.
pub struct Record {
    pub event: Value,
    pub actor: usize,
    pub subject: Id,
    /// Its path, and then that before a rename.
    pub names: Vec<Name>,
    /// Whether a purge has concerned its file or one of its directories since.
    pub may_be_purged: bool,
}

/// All pages of a request.
#[derive(Default)]
pub struct Pages {
    pub events: Vec<Value>,
    pub acts: Vec<Value>,
    pub gaps: Vec<Value>,
    next: String,
}

/// An entry that a change may cause.
struct Expected<'a> {
    change: &'a Change,
    subject: Id,
    kinds: &'static [&'static str],
    is_required: bool,
    /// The paths that the entry may have.
    places: Vec<&'a Place>,
}

#[derive(Default)]
pub struct Ledger {
    pub records: Vec<Record>,
    pub purged_names: Vec<String>,
    pub was_flooded: bool,
    pub was_full: bool,
    /// The cursors of the entries from before the first call.
    prelude: BTreeSet<String>,
    /// How far the journal has been followed.
    cursor: Option<String>,
}

fn second_of(value: &Value, field: &str) -> i64 {
    let time: Timestamp = text(value, field).parse().expect("a time");
    time.as_second()
}

fn is_during(event: &Value, change: &Change) -> bool {
    (change.began.as_second()..=change.ended.as_second()).contains(&second_of(event, "time"))
}

pub fn path_in<'a>(value: &'a Value, field: &str) -> Option<&'a str> {
    Some(value[field].as_str()?.trim_start_matches('/'))
}

pub fn lines(values: &[Value]) -> String {
    let lines = Vec::from_iter(
        values
            .iter()
            .take(100)
            .map(|value| format!("  {:.600}", value.to_string())),
    );
    lines.join("\n")
}

impl Ledger {
    pub fn begin(cast: &Cast) -> Ledger {
        let mut ledger = Ledger::default();
        let prelude = ledger.news(cast, 1).events;
        ledger.prelude = prelude
            .iter()
            .map(|event| text(event, "cursor").to_owned())
            .collect();
        ledger
    }

    /// Reads all pages of the journal at `path`. `options` are further parameters, each after an `&`.
    pub fn read(&self, cast: &Cast, user: Option<&User>, slot: usize, path: &str, options: &str) -> Pages {
        self.read_from(
            cast,
            user,
            slot,
            &format!("/journal/{path}?{}", options.trim_start_matches('&')),
            None,
        )
    }

    fn read_from(
        &self,
        cast: &Cast,
        user: Option<&User>,
        slot: usize,
        url: &str,
        mut cursor: Option<String>,
    ) -> Pages {
        let direction = if url.contains("order=newest") {
            "before"
        } else {
            "after"
        };
        let mut pages = Pages::default();
        for _ in 0..1000 {
            let beyond = cursor.map_or_else(String::new, |cursor| format!("&{direction}={cursor}"));
            let url = format!("{url}{beyond}").replace("?&", "?");
            let reply = cast.get(user, slot, url.trim_end_matches('?')).expect(&[200]);
            self.assert_no_purged_name(&url, &reply.text());
            let page: Value = reply.json();
            for event in list(&page, "events") {
                if event["kind"] == "act" {
                    pages.acts.push(event.clone());
                } else if !self.prelude.contains(text(event, "cursor")) {
                    pages.events.push(event.clone());
                }
            }
            pages.gaps.extend_from_slice(list(&page, "gaps"));
            pages.next = text(&page, "next").to_owned();
            if page["is_end"] == true {
                return pages;
            }
            cursor = Some(pages.next.clone());
        }
        panic!("the pages of {url} do not end");
    }

    pub fn assert_no_purged_name(&self, request: &str, reply: &str) {
        for name in &self.purged_names {
            assert!(
                !reply.contains(name),
                "{request} shows the purged name {name}: {reply:.9000}"
            );
        }
    }

    /// Returns what is new since the last time.
    pub fn news(&mut self, cast: &Cast, slot: usize) -> Pages {
        let pages = self.read_from(cast, None, slot, "/journal/?", self.cursor.clone());
        self.cursor = Some(pages.next.clone());
        for gap in &pages.gaps {
            self.assert_has_cause(gap);
        }
        pages
    }

    /// Whether the journal has an event or a gap of the actors called `by` from `since` on.
    pub fn has_entry_since(&self, cast: &Cast, by: &str, since: Timestamp) -> bool {
        let pages = self.read(cast, None, 1, "", &format!("&by={by}&since={since}"));
        !pages.events.is_empty() || !pages.gaps.is_empty()
    }

    fn assert_has_cause(&self, gap: &Value) {
        let is_flooder =
            self.was_flooded && ACTORS[NAS].has_credential(&gap["actor"]) && gap["cause"] == "cap";
        assert!(
            is_flooder || self.was_full,
            "this actor has not flooded, and no disk was full: {gap}"
        );
    }

    /// Checks the `news` that one call has caused with its `changes`, which have led to `tree`.
    pub fn enter(&mut self, news: &Pages, changes: &[Change], tree: &Tree, members: &Members) {
        let mut open = Vec::from_iter(changes.iter().flat_map(expected_of));
        // A mount may commit a file's data after its rename, in the same command.
        for expected in open.iter_mut().filter(|expected| expected.kinds == ["written"]) {
            let own = changes
                .iter()
                .filter(|change| change.effect.subject == expected.subject);
            let renames = own.filter(|change| matches!(change.edit, Edit::Rename(..)));
            expected
                .places
                .extend(renames.flat_map(|change| &change.effect.places));
        }
        for event in &news.events {
            let position = open.iter().position(|expected| expected.fits(event, tree));
            let Some(position) = position else {
                panic!(
                    "this has not happened, or appears twice: {event}\namong\n{}",
                    lines(&news.events)
                );
            };
            let Expected {
                change,
                subject,
                places,
                ..
            } = open.remove(position);
            let places = places.into_iter().chain(&change.effect.from);
            let mut names = Vec::from_iter(places.map(|place| members.name(tree, place)));
            names.retain(|name| shows(event, &name.place.path));
            self.records.push(Record {
                event: event.clone(),
                actor: change.actor,
                subject,
                names,
                may_be_purged: false,
            });
        }
        for expected in open.iter().filter(|expected| expected.is_required) {
            let change = expected.change;
            let period = (change.began.as_second(), change.ended.as_second());
            let is_in_gap = |gap: &Value| {
                let mut places = change.effect.places.iter();
                places.any(|place| covers(gap, change.actor, period, &place.path))
            };
            assert!(
                self.is_merged(expected) || news.gaps.iter().any(is_in_gap),
                "no entry {:?} for {:?} by {}, but\n{}\nand the gaps\n{}",
                expected.kinds,
                change.edit,
                ACTORS[change.actor].label,
                lines(&news.events),
                lines(&news.gaps)
            );
        }
    }

    /// Whether the actor has an entry of this kind, or a creation, in the same second, and nobody else has
    /// changed the inode since.
    fn is_merged(&self, expected: &Expected) -> bool {
        let change = expected.change;
        let on_inode = self
            .records
            .iter()
            .rev()
            .filter(|record| record.subject == expected.subject);
        let is_foreign_change = |record: &Record| {
            record.actor != change.actor
                && (record.event["kind"] == "written" || record.event["kind"] == "permissions")
        };
        matches!(expected.kinds, ["written" | "permissions"])
            && on_inode
                .take_while(|record| !is_foreign_change(record))
                .any(|record| {
                    let kind = text(&record.event, "kind");
                    let is_creation =
                        kind == "created" || (kind == "written" && record.event["replaces"] == true);
                    record.actor == change.actor
                        && is_during(&record.event, change)
                        && (is_creation || kind == expected.kinds[0])
                })
    }

    /// Checks the whole journal, on all nodes and in every way of reading it.
    pub fn review(&self, cast: &Cast, dice: &mut Dice) {
        let (by, selected) = SELECTORS[dice.below(SELECTORS.len())];
        let since_s = match self.records.len() {
            0 => 0,
            count => second_of(&self.records[dice.below(count)].event, "time"),
        };
        let since = Timestamp::from_second(since_s).expect("a time");
        let limit = 5 + dice.below(30);
        let ways = [
            (2, String::new()),
            (3, format!("&limit={limit}")),
            (1, format!("&order=newest&limit={limit}")),
            (2, format!("&by={by}&limit={limit}")),
            (3, format!("&since={since}&limit={limit}")),
        ];
        let (all, mut replies) = loop {
            let all = self.read(cast, None, 1, "", "");
            let replies = ways
                .each_ref()
                .map(|(slot, options)| self.read(cast, None, *slot, "", options).events);
            // The leader's job may have trimmed the journal in between.
            if self.read(cast, None, 1, "", "").events == all.events {
                break (all, replies);
            }
            std::thread::sleep(Duration::from_secs(1));
        };
        self.assert_is_complete(&all);
        replies[2].reverse();
        let only = |is_wanted: &dyn Fn(&Value) -> bool| {
            Vec::from_iter(all.events.iter().filter(|event| is_wanted(event)).cloned())
        };
        let wanted = [
            all.events.clone(),
            all.events.clone(),
            all.events.clone(),
            only(&|event| selected.contains(&self.record_of(event).actor)),
            only(&|event| second_of(event, "time") >= since_s),
        ];
        for (((slot, options), got), wanted) in ways.iter().zip(&replies).zip(&wanted) {
            assert!(
                got == wanted,
                "node {slot} with {options:?} gives\n{}\ninstead of\n{}",
                lines(got),
                lines(wanted)
            );
        }
    }

    pub fn record_of(&self, event: &Value) -> &Record {
        &self.records[self.position_of(event)]
    }

    fn position_of(&self, event: &Value) -> usize {
        let cursor = &event["cursor"];
        let position = self
            .records
            .iter()
            .position(|record| record.event["cursor"] == *cursor);
        position.unwrap_or_else(|| panic!("this entry was not there after its call: {event}"))
    }

    fn assert_is_complete(&self, all: &Pages) {
        for gap in &all.gaps {
            self.assert_has_cause(gap);
        }
        let listed = Vec::from_iter(all.events.iter().map(|event| self.position_of(event)));
        assert!(
            listed.is_sorted_by(|one, next| one < next),
            "the order has changed:\n{}",
            lines(&all.events)
        );
        for (event, position) in all.events.iter().zip(&listed) {
            let record = &self.records[*position];
            let fields = ["time", "kind", "actor", "path", "from", "inode", "replaces"];
            let is_same = fields.iter().all(|field| event[*field] == record.event[*field]);
            assert!(
                is_same || record.may_be_purged,
                "{} has become {event}",
                record.event
            );
        }
        for (position, record) in self.records.iter().enumerate() {
            let second = second_of(&record.event, "time");
            let path = &record.names[0].place.path;
            assert!(
                listed.contains(&position)
                    || record.may_be_purged
                    || self.may_be_thinned(position)
                    || all
                        .gaps
                        .iter()
                        .any(|gap| covers(gap, record.actor, (second, second), path)),
                "this entry has vanished: {}\nThe gaps are\n{}",
                record.event,
                lines(&all.gaps)
            );
        }
    }

    /// Whether this is an old write between two others of its actor.
    fn may_be_thinned(&self, position: usize) -> bool {
        let record = &self.records[position];
        let is_write = |other: &&Record| other.subject == record.subject && other.event["kind"] == "written";
        let earlier = self.records[..position].iter().rfind(is_write);
        let later = self.records[position + 1..].iter().find(is_write);
        record.event["kind"] == "written"
            && Timestamp::now().as_second() - second_of(&record.event, "time") >= THINNING_S
            && [earlier, later]
                .iter()
                .all(|other| other.is_some_and(|other| other.actor == record.actor))
    }

    /// Notes that `name` was purged, and that these nodes were at or below it at some time.
    pub fn note_purge(&mut self, name: &str, nodes: &BTreeSet<Id>) {
        self.purged_names.push(name.to_owned());
        for record in &mut self.records {
            let mut above = record.names.iter().flat_map(|name| &name.place.directories);
            record.may_be_purged |= nodes.contains(&record.subject) || above.any(|id| nodes.contains(id));
        }
    }
}

pub fn shows(event: &Value, path: &str) -> bool {
    path_in(event, "path") == Some(path) || path_in(event, "from") == Some(path)
}

/// A gap's directory may have been renamed during its period, so only its folder is compared.
fn covers(gap: &Value, actor: usize, (first_s, last_s): (i64, i64), path: &str) -> bool {
    let folder = folder_of(path_in(gap, "path").expect("a path"));
    ACTORS[actor].has_credential(&gap["actor"])
        && second_of(gap, "from") <= last_s
        && first_s <= second_of(gap, "to")
        && (folder.is_empty() || folder == folder_of(path))
}

fn expected_of(change: &Change) -> Vec<Expected<'_>> {
    let effect = &change.effect;
    let required = |kinds: &'static [&'static str]| Expected {
        change,
        subject: effect.subject,
        kinds,
        is_required: true,
        places: Vec::from_iter(&effect.places),
    };
    let optional = |kinds: &'static [&'static str]| Expected {
        is_required: false,
        ..required(kinds)
    };
    let is_mount = ACTORS[change.actor].mount.is_some();
    match (&change.edit, effect.replaced) {
        // If a second ends meanwhile, the steps that complete a new entry are not merged with its creation.
        (Edit::Mkdir(_), _) if is_mount => vec![required(&["created"])],
        (Edit::Mkdir(_), _) => vec![required(&["created"]), optional(&["permissions"])],
        (Edit::Put(..), _) if is_mount => vec![
            required(&["created"]),
            required(&["written"]),
            optional(&["attributes"]),
        ],
        (Edit::Put(..), None) | (Edit::Link(..), _) => vec![required(&["created"])],
        (Edit::Put(..), Some(_)) => vec![required(&["written", "created"])],
        (Edit::Write(..) | Edit::Truncate(..), _) => vec![required(&["written"]), optional(&["attributes"])],
        (Edit::Chmod(..), _) => vec![required(&["permissions"])],
        (Edit::Remove(_), _) => vec![required(&["removed"])],
        // WebDAV defines a move over a name as a removal and a move.
        (Edit::Rename(..), Some(subject)) if !is_mount => vec![
            Expected {
                subject,
                ..optional(&["removed"])
            },
            required(&["renamed"]),
        ],
        (Edit::Rename(..), _) => vec![required(&["renamed"])],
    }
}

impl Expected<'_> {
    fn fits(&self, event: &Value, tree: &Tree) -> bool {
        let Change { actor, effect, .. } = self.change;
        let actor = &ACTORS[*actor];
        let kind = text(event, "kind");
        let from = effect.from.as_ref().filter(|_| kind == "renamed");
        let replaces = self.is_required && effect.replaced.is_some();
        let is_move_over_http = from.is_some() && actor.mount.is_none();
        self.kinds.contains(&kind)
            && self
                .places
                .iter()
                .any(|place| path_in(event, "path") == Some(place.path.as_str()))
            && path_in(event, "from") == from.map(|place| place.path.as_str())
            && ((event["replaces"] == true) == replaces || is_move_over_http)
            && tree.nodes[self.subject]
                .inode
                .is_none_or(|inode| event["inode"] == inode)
            && actor.is_shown_as(&event["actor"])
            && is_during(event, self.change)
    }
}
