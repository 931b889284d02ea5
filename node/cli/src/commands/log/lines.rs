//! Prints the entries and gaps of the journal, as a table or as one JSON object per line.
//!
//! Invariant: each entry is one line, whatever its names contain. Unlike other output, this fails on a closed
//! pipe, so that the command stops reading.

use std::collections::BTreeSet;
use std::io::Write as _;

use anyhow::Context as _;
use quorumfs_api::actor::ActorView;
use quorumfs_api::journal::{JournalEvent, JournalEventKind, JournalGap};
use quorumfs_api_client::decode;
use quorumfs_local::local_time::shown;
use quorumfs_local::output::Column::Left;
use quorumfs_local::output::{for_stdout, printable, say_aside, table};
use serde_json::Value;

/// The headings and the least widths, which keep the rows of most pages aligned with each other.
const COLUMNS: [(&str, u16); 5] = [
    ("TIME", 19),
    ("PERSON", 14),
    ("MACHINE", 14),
    ("WHAT", 11),
    ("WHERE", 0),
];

/// An entry, also as the node sent it.
pub struct Entry {
    pub event: JournalEvent,
    json: Value,
}

impl Entry {
    /// Returns the entries of a page.
    pub fn all_of(page: &Value) -> anyhow::Result<Vec<Entry>> {
        let decoded = |json: &Value| -> anyhow::Result<Entry> {
            Ok(Entry {
                event: decode(json)?,
                json: json.clone(),
            })
        };
        page["events"]
            .as_array()
            .into_iter()
            .flatten()
            .map(decoded)
            .collect()
    }
}

pub struct Printer {
    json: bool,
    has_entries: bool,
    /// Whether the reader is an administrator. Nobody else learns of machines.
    has_machines: bool,
    /// The gaps that have been reported, by actor and beginning. Pages repeat a gap, and its end may grow.
    gaps: BTreeSet<(String, String)>,
}

impl Printer {
    pub fn new(json: bool) -> Printer {
        Printer {
            json,
            has_entries: false,
            has_machines: false,
            gaps: BTreeSet::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        !self.has_entries
    }

    pub fn entries(&mut self, entries: &[Entry]) -> anyhow::Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let is_first = !std::mem::replace(&mut self.has_entries, true);
        if self.json {
            return entries
                .iter()
                .try_for_each(|entry| write(&format!("{}\n", entry.json)));
        }
        let columns = COLUMNS.map(|(heading, width)| Left(if is_first { heading } else { "" }, width));
        let rows = entries.iter().map(|entry| row(&entry.event));
        self.has_machines |= entries.iter().any(|entry| entry.event.actor.through.is_some());
        write(&match self.has_machines {
            true => table(2, columns, rows),
            false => table(2, without_machine(columns), rows.map(without_machine)),
        })
    }

    /// Reports the gaps of `page` that are new.
    pub fn gaps(&mut self, page: &Value) -> anyhow::Result<()> {
        for json in page["gaps"].as_array().into_iter().flatten() {
            let gap: JournalGap = decode(json)?;
            if !self.gaps.insert((json["actor"].to_string(), gap.from.clone())) {
                continue;
            }
            if self.json {
                let mut line = json.as_object().cloned().unwrap_or_default();
                line.insert("kind".into(), "gap".into());
                write(&format!("{}\n", Value::Object(line)))?;
            } else {
                say_aside!("{}", description(&gap));
            }
        }
        Ok(())
    }
}

fn without_machine<T>([time, person, _, what, place]: [T; 5]) -> [T; 4] {
    [time, person, what, place]
}

fn write(text: &str) -> anyhow::Result<()> {
    (std::io::stdout().write_all(for_stdout(text).as_bytes())).context("cannot write the output")
}

fn description(gap: &JournalGap) -> String {
    let cause = match gap.cause.as_str() {
        "cap" => ", because there were too many",
        "space" => ", because the disks were full",
        _ => "",
    };
    format!(
        "changes by {} in /{} are missing from {} to {}{cause}",
        printable(&gap.actor.name),
        printable(&gap.path),
        shown(&gap.from),
        shown(&gap.to)
    )
}

/// Returns the name of `actor`. The people at a shared mount who are no users differ only in their IDs.
fn person(actor: &ActorView) -> String {
    match (&actor.user, actor.uid) {
        (None, Some(uid)) => format!("{} (uid {uid})", actor.name),
        _ => actor.name.clone(),
    }
}

/// Returns the `route` of an act with its `subject` and its `path` in place of the parameters, or after it.
fn request_of(route: &str, subject: Option<&str>, mut path: Option<&str>) -> String {
    let is_named = |segment: &str| segment.starts_with('{') && segment != "{*path}";
    let names = route.split('/').filter(|segment| is_named(segment)).count();
    let mut words = subject
        .into_iter()
        .flat_map(|subject| subject.splitn(names.max(1), ' '));
    let segments = route.split('/').map(|segment| match segment {
        "{*path}" => path.take().unwrap_or(segment),
        _ if is_named(segment) => words.next().or_else(|| path.take()).unwrap_or(segment),
        _ => segment,
    });
    let mut parts = vec![Vec::from_iter(segments).join("/")];
    parts.extend(words.map(String::from));
    parts.extend(path.map(|path| format!("/{path}")));
    parts.join(" ")
}

/// Returns the cells of `event`. The table makes them printable.
fn row(event: &JournalEvent) -> [String; 5] {
    let slash = if event.file_kind.as_deref() == Some("directory") {
        "/"
    } else {
        ""
    };
    let place = |path: &str| {
        if path.is_empty() {
            "/".to_string()
        } else {
            format!("/{path}{slash}")
        }
    };
    let path = event.path.as_deref().map(place);
    let mut place = match (&event.route, &event.from) {
        (Some(route), _) => request_of(route, event.subject.as_deref(), event.path.as_deref()),
        (None, Some(from)) => format!("{} -> {}", place(from), path.unwrap_or_default()),
        (None, None) => path.unwrap_or_default(),
    };
    if event.replaces && event.kind == JournalEventKind::Renamed {
        place += "  (replacing another)";
    }
    if let Some(first) = &event.repeated_since {
        place += &format!("  (repeatedly since {})", shown(first));
    }
    match event.actor.through.as_deref() {
        Some("restore") => place += "  (by a restore)",
        Some("undo") => place += "  (by an undo)",
        _ => {}
    }
    let what = match event.kind {
        JournalEventKind::Created => "created",
        JournalEventKind::Written => "written",
        JournalEventKind::Renamed => "renamed",
        JournalEventKind::Removed => "removed",
        JournalEventKind::Permissions => "permissions",
        JournalEventKind::Attributes => "attributes",
        JournalEventKind::Act => "admin",
        JournalEventKind::Unknown => "changed",
    };
    [
        shown(&event.time),
        person(&event.actor),
        event.actor.machine.clone().unwrap_or_else(|| "-".to_string()),
        what.to_string(),
        place,
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn line(event: Value) -> String {
        let entries = Entry::all_of(&json!({ "events": [event] })).unwrap();
        table(1, [Left("", 0); 5], [row(&entries[0].event)])
    }

    #[test]
    fn a_rename_shows_both_paths() {
        let event = json!({
            "cursor": "c", "time": "T", "kind": "renamed", "actor": { "name": "anna" },
            "path": "b", "from": "a", "file_kind": "directory",
        });
        assert_eq!(line(event), "T anna - renamed /a/ -> /b/\n");
    }

    #[test]
    fn a_shared_mount_shows_the_uid_of_somebody_who_is_no_user() {
        let event = json!({
            "cursor": "c", "time": "T", "kind": "removed", "path": "a",
            "actor": { "name": "nas", "machine": "nas", "uid": 1000 },
        });
        assert_eq!(line(event), "T nas (uid 1000) nas removed /a\n");
    }

    #[test]
    fn an_act_shows_its_subject_and_its_path() {
        let joined = request_of("PUT /groups/{name}/members/{user}", Some("office anna"), None);
        assert_eq!(joined, "PUT /groups/office/members/anna");
        let shared = request_of("POST /shares/{*path}", Some("1f"), Some("a/b"));
        assert_eq!(shared, "POST /shares/a/b 1f");
        assert_eq!(
            request_of("POST /tokens", Some("1f x"), None),
            "POST /tokens 1f x"
        );
        assert_eq!(request_of("POST /locks", None, Some("a")), "POST /locks /a");
    }

    #[test]
    fn names_stay_text() {
        let event = json!({
            "cursor": "c", "time": "T", "kind": "of a later release",
            "actor": { "name": "a\nb", "machine": "\u{1b}[2J" }, "path": "x\u{202e}y",
        });
        assert_eq!(line(event), "T a?b ?[2J changed /x?y\n");
    }
}
