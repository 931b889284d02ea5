//! `quorumfs log`: lists who changed what, from the cluster's journal.
//!
//! Invariant: entries are printed oldest first, and each once. What the journal lacks is said.

mod lines;
mod source;

use anyhow::Context as _;
use clap::Args;
use jiff::{Timestamp, ZonedDateTime};
use quorumfs_api::endpoints::{GetLogin, ReadJournal};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::journal::JournalView;
use quorumfs_api_client::{Node, has_error_code};
use quorumfs_local::local_time::{parse, shown};
use quorumfs_local::output::say_aside;

use self::lines::{Entry, Printer};
use self::source::Source;

/// The number of entries that are shown without `--since` and `-n`.
const LAST_DEFAULT: u32 = 50;
const PAGE_ENTRIES_MAX: u32 = quorumfs_proto::journal::PAGE_EVENTS_MAX;

#[derive(Debug, Args)]
pub struct LogArgs {
    /// Path from the root of the filesystem; may refer to a deleted file or directory. The default is all
    /// that you can reach.
    #[arg(default_value = "")]
    pub path: String,
    /// Show all changes since this local time, such as tuesday, 14:00, yesterday or '2 hours ago'.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show only the changes of this person or token. Administrators may also name a machine, or write
    /// user:NAME, machine:NAME, token:NAME or uid:NUMBER.
    #[arg(long, visible_alias = "by", value_name = "NAME")]
    user: Option<String>,
    /// Keep running, and print changes as they happen.
    #[arg(long, short)]
    follow: bool,
    /// Show only the last N changes; 50 by default, except with --since.
    #[arg(long, short = 'n', value_name = "N")]
    last: Option<u32>,
}

struct Log<'a> {
    source: Source,
    printer: Printer,
    /// What all requests have in common.
    request: ReadJournal<'a>,
    since: Option<Timestamp>,
    has_told_beginning: bool,
}

/// Prints the changes at and below a path.
pub fn run(node: &Node, wanted: &LogArgs, json: bool) -> anyhow::Result<()> {
    let result = print(node, wanted, &wanted.path, json);
    let is_refused = result
        .as_ref()
        .is_err_and(|error| has_error_code(error, ErrorCode::NotPermitted));
    if is_refused
        && wanted.path.is_empty()
        && let Some(directory) = directory_of_token(node)
    {
        return print(node, wanted, &directory, json);
    }
    result
}

/// Returns the directory to which the token is restricted, if there is one.
fn directory_of_token(node: &Node) -> Option<String> {
    let permitted = node.reply(GetLogin).ok()?.json;
    let directory = permitted["directory"].as_str()?;
    (!directory.is_empty()).then(|| directory.to_string())
}

fn print(node: &Node, wanted: &LogArgs, path: &str, json: bool) -> anyhow::Result<()> {
    let since = wanted.since.as_deref().map(parse_since).transpose()?;
    let since_text = since.map(|time| time.to_string());
    let mut log = Log {
        source: Source::new(node, wanted.follow),
        printer: Printer::new(json),
        request: ReadJournal {
            path: path.as_bytes(),
            since: since_text.as_deref(),
            by: wanted.user.as_deref(),
            ..ReadJournal::default()
        },
        since,
        has_told_beginning: false,
    };
    let cursor = match wanted.last.or(since.is_none().then_some(LAST_DEFAULT)) {
        Some(count) => log.print_last(count)?,
        None => log.print_after(None, false)?,
    };
    if wanted.follow {
        log.print_after(cursor, true)?;
    } else if log.printer.is_empty() && !json {
        say_aside!("the journal shows no such changes");
    }
    Ok(())
}

fn parse_since(text: &str) -> anyhow::Result<Timestamp> {
    let time = parse(text, &ZonedDateTime::now()).with_context(|| {
        format!("--since: '{text}' is not a time such as tuesday, 14:00, yesterday or '2 hours ago'")
    })?;
    Ok(time.timestamp())
}

impl Log<'_> {
    /// Prints the last `count` entries. Returns the cursor of the newest one, if there is any.
    fn print_last(&mut self, count: u32) -> anyhow::Result<Option<String>> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut before: Option<String> = None;
        // One more than is shown tells whether there are more.
        while let missing @ 1.. = (u64::from(count) + 1).saturating_sub(entries.len() as u64) {
            let reply = self.source.read(ReadJournal {
                order: Some("newest"),
                before: before.as_deref(),
                limit: Some(missing.min(PAGE_ENTRIES_MAX.into()) as u32),
                ..self.request
            })?;
            let page: JournalView = reply.decode()?;
            self.tell_beginning(&page);
            self.printer.gaps(&reply.json)?;
            entries.extend(Entry::all_of(&reply.json)?);
            if page.is_end {
                break;
            }
            before = Some(page.next);
        }
        let newest = entries.first().map(|entry| entry.event.cursor.clone());
        let has_more = entries.len() > count as usize;
        entries.truncate(count as usize);
        entries.reverse();
        self.printer.entries(&entries)?;
        if has_more && count > 0 {
            say_aside!(
                "these are the last {count} changes; use --since TIME or a larger -n for earlier ones"
            );
        }
        Ok(newest)
    }

    /// Prints the entries after `cursor` up to the present, or with `follows` until the output is closed.
    /// Returns the cursor that it has reached.
    fn print_after(&mut self, mut cursor: Option<String>, follows: bool) -> anyhow::Result<Option<String>> {
        loop {
            let reply = self.source.read(ReadJournal {
                after: cursor.as_deref(),
                wait: follows.then_some(true),
                ..self.request
            })?;
            let page: JournalView = reply.decode()?;
            self.tell_beginning(&page);
            self.printer.gaps(&reply.json)?;
            self.printer.entries(&Entry::all_of(&reply.json)?)?;
            cursor = Some(page.next);
            if page.is_end && !follows {
                return Ok(cursor);
            }
        }
    }

    /// Says once if the requested period begins before the journal does.
    fn tell_beginning(&mut self, page: &JournalView) {
        if std::mem::replace(&mut self.has_told_beginning, true) {
            return;
        }
        match &page.complete_since {
            None => say_aside!(
                "the journal has not begun yet; it does soon after all nodes are upgraded, which `quorumfs status` shows"
            ),
            Some(start) if is_before(self.since, start) => {
                say_aside!("the journal has nothing for you from before {}", shown(start));
            }
            Some(_) => {}
        }
    }
}

fn is_before(since: Option<Timestamp>, start: &str) -> bool {
    since.is_some_and(|since| start.parse::<Timestamp>().is_ok_and(|start| since < start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_time_makes_the_period_incomplete() {
        let start = "2026-12-24T18:00:00.000000000Z";
        assert!(is_before("2026-12-24T17:59:59Z".parse().ok(), start));
        assert!(!is_before("2026-12-24T18:00:00Z".parse().ok(), start));
        assert!(!is_before(None, start));
    }
}
