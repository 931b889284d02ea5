//! Checks what users see of the journal.

use serde_json::{Value, json};

use super::cast::{Cast, USERS, list};
use super::ledger::{Ledger, lines, path_in, shows};
use super::members::{Members, Name, Sight, revisions};
use super::tree::{FOLDERS, Tree, is_within};

/// A look at the journals of all users.
pub struct Review<'a> {
    pub cast: &'a Cast<'a>,
    pub slot: usize,
    pub ledger: &'a Ledger,
    pub tree: &'a Tree,
    pub members: &'a Members,
}

impl Review<'_> {
    pub fn run(&self) {
        for (user, account) in USERS.iter().enumerate() {
            let teams = &self.members.0[user];
            for folder in teams {
                self.check_folder(user, folder);
            }
            // A user may be refused these, or get an empty list.
            let foreign = FOLDERS
                .iter()
                .filter(|folder| !teams.contains(*folder))
                .map(ToString::to_string);
            for request in foreign.chain([format!("{}?by=machine:desk-1", teams[0])]) {
                let reply = self
                    .cast
                    .get(Some(account), self.slot, &format!("/journal/{request}"));
                let reply = reply.expect(&[200, 400, 403, 404]);
                if reply.status == 200 {
                    let page: Value = reply.json();
                    assert!(
                        list(&page, "events").is_empty(),
                        "{} gets for {request}: {page}",
                        account.name
                    );
                }
            }
        }
    }

    /// Whether `user` must see `name`. The cluster need not remember how a deleted directory ended, so it may
    /// hide the names in one that was changed first, or whose changes may lie in a gap. A closed directory
    /// that has taken its name hides them too.
    fn is_owed(&self, user: usize, name: &Name) -> bool {
        let has_deleted = (name.place.directories.iter()).any(|id| !self.tree.has_name(*id));
        let has_closed_namesake = self.tree.slots.iter().any(|((_, own), id)| {
            name.place.path.split('/').any(|part| part == own)
                && self.tree.nodes[*id].size.is_none()
                && !self.members.is_admitted(user, self.tree, *id)
        });
        let is_doubtful = has_closed_namesake
            || name.revisions != revisions(self.tree, &name.place)
            || self.ledger.was_flooded
            || self.ledger.was_full;
        self.members.sight(user, self.tree, name) == Sight::Always && !(has_deleted && is_doubtful)
    }

    fn check_folder(&self, user: usize, folder: &str) {
        let who = USERS[user].name;
        let pages = self
            .ledger
            .read(self.cast, Some(&USERS[user]), self.slot, folder, "&limit=40");
        assert!(pages.acts.is_empty(), "{who} sees acts:\n{}", lines(&pages.acts));
        for gap in &pages.gaps {
            let path = path_in(gap, "path").expect("a path");
            let has_only_name = gap["actor"] == json!({"name": gap["actor"]["name"]});
            assert!(
                has_only_name && is_within(path, folder),
                "{who} sees {gap} in {folder}"
            );
        }
        for event in &pages.events {
            self.check_shown(user, event);
        }
        // This is read later, so that an entry which is trimmed meanwhile is not missed.
        for event in self.ledger.read(self.cast, None, self.slot, folder, "").events {
            let record = self.ledger.record_of(&event);
            let shown = pages
                .events
                .iter()
                .find(|shown| shown["cursor"] == event["cursor"]);
            let due = Vec::from_iter(record.names.iter().filter(|name| self.is_owed(user, name)));
            let is_due = !record.may_be_purged && due.iter().any(|name| is_within(&name.place.path, folder));
            let is_shown = shown.is_some_and(|shown| due.iter().all(|name| shows(shown, &name.place.path)));
            assert!(
                is_shown || !is_due,
                "{who} should see {event} in {folder}, but sees {shown:?}"
            );
        }
    }

    fn check_shown(&self, user: usize, event: &Value) {
        let who = USERS[user].name;
        let record = self.ledger.record_of(event);
        let full = &record.event;
        let shown = Vec::from_iter(
            ["path", "from"]
                .into_iter()
                .filter_map(|field| path_in(event, field)),
        );
        for path in &shown {
            let name = record.names.iter().find(|name| name.place.path == *path);
            let name = name.unwrap_or_else(|| panic!("{who} sees {event} for {full}"));
            assert!(
                self.members.sight(user, self.tree, name) != Sight::Never,
                "{who} sees {event}, but {} list {path}",
                if name.was_listable[user] {
                    "can no longer"
                } else {
                    "could not"
                }
            );
        }
        let has_kind = if shown.len() == record.names.len() {
            event["kind"] == full["kind"]
        } else if path_in(event, "path") == path_in(full, "from") {
            event["kind"] == "removed"
        } else {
            event["kind"] == "created" || (event["kind"] == "written" && full["replaces"] == true)
        };
        let has_only_name = event["actor"] == json!({"name": full["actor"]["name"]});
        assert!(has_kind && has_only_name, "{who} sees {event} for {full}");
    }
}
