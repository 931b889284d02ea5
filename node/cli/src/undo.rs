//! `quorumfs history` and `quorumfs restore`.

use std::io::IsTerminal as _;

use anyhow::{Context as _, ensure};
use jiff::ZonedDateTime;
use quorumfs_api::files::FileEntry;
use quorumfs_api::snapshots::{
    RestoreChange, RestoreRequest, Restored, SnapshotView, VersionView, VersionsView,
};

use crate::arguments::RestoreArgs;
use crate::local_time::{parse, shown};
use crate::node::{NoResponse, Node, decode, encoded, has_error_code, present};
use crate::omissions::exclusion_of;
use crate::output::Column::{Left, Right};
use crate::output::{complain, confirm, print, printable, say, table};
use crate::status::size;

fn size_of_entry(entry: &FileEntry) -> String {
    match &*entry.kind {
        "directory" => entries(entry.size),
        _ => size(entry.size),
    }
}

fn entries(count: u64) -> String {
    format!("{count} {}", if count == 1 { "entry" } else { "entries" })
}

/// Maximum number of changes that are shown before a confirmation.
const CONFIRMED_CHANGES_MAX: usize = 20;

/// Describes the result of a dry run, with at most `changes_max` of its changes.
fn describe(restored: &Restored, changes_max: usize) -> String {
    let mut text = format!(
        "/{} would be restored to its state at {} (snapshot {}): {} with {} to restore, {} to remove. The first changes:",
        printable(&restored.path),
        shown(&restored.snapshot.time),
        restored.snapshot.name,
        entries(restored.entries),
        size(restored.bytes),
        entries(restored.removed),
    );
    let changes = restored.changes.as_deref().unwrap_or_default();
    for RestoreChange { path, action } in changes.iter().take(changes_max) {
        let action = format!("{action:?}").to_lowercase();
        text += &format!("\n  {action:<7}  /{}", printable(path));
    }
    if changes.is_empty() {
        text += " none.";
    }
    text + &exclusions(restored)
}

/// Returns one line for each excluded directory, each after a line feed.
fn exclusions(restored: &Restored) -> String {
    let line = |path: &String| format!("\nSkipped (excluded from snapshots): /{}", printable(path));
    restored.excluded.iter().map(line).collect()
}

/// Prints the versions of `path`, oldest first.
pub fn history(node: &Node, path: &str, json: bool) -> anyhow::Result<()> {
    let past = node.json(&format!("/versions/{}", encoded(path)))?;
    present(&past, json, |past| show_history(node, path, &past))
}

fn show_history(node: &Node, path: &str, past: &VersionsView) {
    // Older nodes and restricted tokens cannot list the exclusions.
    if let Ok(Some(directory)) = exclusion_of(node, path) {
        complain!(
            "/{} is excluded from snapshots, so no new versions are saved",
            printable(&directory)
        );
    }
    if past.versions.is_empty() {
        say!("No snapshot contains this path yet.")
    } else {
        let rows = past.versions.iter().rev().map(|version| {
            let VersionView { snapshot, entry, .. } = version;
            let now = if version.is_present { "  (current)" } else { "" };
            [
                shown(&snapshot.time),
                shown(&entry.mtime),
                size_of_entry(entry),
                snapshot.name.clone() + now,
            ]
        });
        let columns = [
            Left("AS OF", 19),
            Left("MODIFIED", 19),
            Right("SIZE", 13),
            Left("SNAPSHOT", 0),
        ];
        print(&table(2, columns, rows));
    }
    if !past.deleted.is_empty() {
        let mut rows = Vec::new();
        if let hidden @ 1.. = past.deleted_total.saturating_sub(past.deleted.len() as u64) {
            rows.push([
                format!("({hidden} older entries are not shown)"),
                String::new(),
                String::new(),
            ]);
        }
        for VersionView { snapshot, entry, .. } in past.deleted.iter().rev() {
            let name = printable(entry.path.rsplit('/').next().unwrap_or_default());
            let slash = if entry.kind == "directory" { "/" } else { "" };
            rows.push([shown(&snapshot.time), size_of_entry(entry), name + slash]);
        }
        let columns = [
            Left("LAST SEEN", 19),
            Right("SIZE", 13),
            Left("DELETED OR MOVED", 0),
        ];
        print(&format!("\n{}", table(2, columns, rows)));
    }
    if !past.exists || !past.deleted.is_empty() {
        say!("\nUse `quorumfs restore PATH` to recover a deleted file or directory.");
    }
}

/// Splits a path that contains `.snapshots/NAME` into the live path, the snapshot's name, and the number of
/// preceding components.
fn without_snapshot(path: &str) -> Option<(String, (&str, usize))> {
    let mut names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    let depth = names.iter().rposition(|name| *name == ".snapshots")?;
    let snapshot = *names.get(depth + 1)?;
    names.drain(depth..depth + 2);
    Some((names.join("/"), (snapshot, depth)))
}

/// Whether the first `count` components of `path`, which end in `.snapshots`, name a real directory rather
/// than the virtual one.
fn is_real(node: &Node, path: &str, count: usize) -> anyhow::Result<bool> {
    let names = path.split('/').filter(|name| !name.is_empty()).take(count);
    // The HTTP library drops `.` from the path of a URL, but not from its query.
    let names = Vec::from_iter(names.filter(|name| *name != "."));
    // Neither a listing nor a snapshot contains the virtual directory.
    is_or_was_there(node, &names.join("/"))
}

/// Whether `path` is listed in its directory or is in a snapshot. Also true if the token has no access to it,
/// so that callers take the path literally.
pub fn is_or_was_there(node: &Node, path: &str) -> anyhow::Result<bool> {
    let listed = node.get::<Vec<FileEntry>>(&format!(
        "/files?recursive=false&limit=100&prefix={}",
        encoded(path)
    ));
    let past = || node.get::<VersionsView>(&format!("/versions/{}", encoded(path)));
    let found = match listed {
        Ok(entries) if entries.iter().any(|entry| entry.path == path) => Ok(true),
        Ok(_) => past().map(|past| !past.versions.is_empty()),
        Err(error) => Err(error),
    };
    match found {
        Err(error) if has_error_code(&error, "not_found") || has_error_code(&error, "not_supported") => {
            Ok(false)
        }
        Err(error) if has_error_code(&error, "not_permitted") => Ok(true),
        found => found,
    }
}

/// Asks for confirmation before restoring the entire filesystem. `preview` is `None` if the node does not
/// support dry runs.
fn confirm_root(preview: Option<Restored>) -> anyhow::Result<()> {
    if let Some(preview) = preview {
        complain!("{}", describe(&preview, CONFIRMED_CHANGES_MAX));
    }
    ensure!(
        confirm("this restores every file of every user, and removes everything that was added since.")?,
        "nothing was restored"
    );
    Ok(())
}

/// Restores a path and prints a summary. With `dry_run`, only prints what would change.
pub fn restore(node: &Node, options: &RestoreArgs, json: bool) -> anyhow::Result<()> {
    let (path, dry_run) = (&options.path, options.dry_run);
    let (at, to) = (options.at.as_deref(), options.to.as_deref());
    let is_absolute = path.starts_with('/');
    let (path, seen) = match without_snapshot(path) {
        Some((present, (name, depth))) if at.is_none() && !is_real(node, path, depth + 1)? => {
            (present, Some((name, u16::try_from(depth)?)))
        }
        _ => (path.to_string(), None),
    };
    let (path, (named, depth)) = (path.as_str(), seen.unzip());
    let is_root = to.is_none() && path.split('/').all(|name| matches!(name, "" | "."));
    ensure!(
        is_absolute || !is_root,
        "paths begin at the root of the filesystem, not at the current directory; specify the directory, or `/` to restore everything"
    );
    let name = path.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let to = to.map(|to| format!("{to}{}", if to.ends_with('/') { name } else { "" }));
    // Read the clock once, so that "10 minutes ago" means the same in the preview and after the confirmation.
    let now = ZonedDateTime::now();
    let request = |dry_run: bool| {
        let ask = |snapshot, at| {
            let body = RestoreRequest {
                snapshot,
                at,
                to: to.clone(),
                depth,
                dry_run,
            };
            node.post(&format!("/restore/{}", encoded(path)), &body)
        };
        // Try `at` as a snapshot name first. A token that is restricted to a directory cannot list snapshots
        // to check this in advance.
        match (ask(at.or(named).map(String::from), None), at) {
            (Err(error), Some(at))
                if has_error_code(&error, "no_snapshot") || has_error_code(&error, "invalid_name") =>
            {
                let time = parse(at, &now).with_context(|| {
                    format!("'{at}' is neither a snapshot nor a time such as 14:30, 'yesterday 18:00' or '10 minutes ago'")
                })?;
                ask(None, Some(time.strftime("%FT%T%:z").to_string()))
            }
            (response, _) => response,
        }
    };
    // If no version is given, the node rejects the request, so there is nothing to confirm.
    if is_root && !dry_run && at.or(named).is_some() && std::io::stdin().is_terminal() {
        confirm_root(request(true).and_then(|response| decode(&response)).ok())?;
    }
    let response = request(dry_run).map_err(|error| {
        if dry_run || !error.is::<NoResponse>() {
            return error;
        }
        error.context("the restore may be incomplete; repeat it with --at SNAPSHOT (see `quorumfs history`)")
    });
    if dry_run {
        present(&response?, json, |done| {
            say!("{}\nNothing was changed.", describe(&done, usize::MAX))
        })
    } else {
        present(&response?, json, show_restored)
    }
}

fn show_restored(done: Restored) {
    say!(
        "/{} was restored to its state at {} (snapshot {}).",
        printable(&done.path),
        shown(&done.snapshot.time),
        done.snapshot.name
    );
    say!(
        "Restored: {}, {}.{}",
        entries(done.entries),
        size(done.bytes),
        exclusions(&done)
    );
    if done.removed > 0 {
        say!("Removed (not in that snapshot): {}.", entries(done.removed));
    }
    for bucket in done.public_buckets.iter().flatten() {
        say!("Public bucket: {}", crate::public::describe(bucket));
    }
    if let Some(SnapshotView { name, .. }) = done.replaced_in {
        say!("To undo this, restore the same path with --at {name}");
    }
}
