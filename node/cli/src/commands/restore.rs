//! `quorumfs restore`: restores a file or directory from a snapshot.

use std::io::IsTerminal as _;

use anyhow::{Context as _, ensure};
use clap::Args;
use jiff::ZonedDateTime;
use quorumfs_api::endpoints::RestorePath;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::snapshots::{EndedLock, RestoreChange, RestoreRequest, Restored, SnapshotView};
use quorumfs_api_client::files::is_or_was_there;
use quorumfs_api_client::{NoResponse, Node, has_error_code, present};
use quorumfs_local::local_time::{parse, shown};
use quorumfs_local::output::{confirm, option, printable, say, say_aside, size};

use super::public;

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Path from the root of the filesystem; may refer to a deleted file or directory. `/` restores
    /// everything, after confirmation if run on a terminal.
    pub path: String,
    /// Snapshot name or local time: `14:30`, `yesterday 18:00`, `2026-12-24 18:00`, `10 minutes ago`. A date
    /// without a time means 00:00. Defaults to the newest version that differs from the current one; required
    /// for a directory that still exists.
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Restore to this new path instead of replacing the original. If it ends in `/`, the original name is
    /// appended.
    #[arg(long, value_name = "PATH")]
    pub to: Option<String>,
    /// Revert only the changes of this user, machine or token, as `quorumfs log` names it, and keep everybody
    /// else's. Administrators can also write `user:NAME`, `machine:NAME`, `token:NAME` or `uid:NUMBER`. Exits
    /// with 1 if some of these changes have to stay.
    #[arg(long, value_name = "NAME", requires = "since", conflicts_with_all = ["at", "to"])]
    pub by: Option<String>,
    /// With --by: the local time from which changes are reverted, written as for --at.
    #[arg(long, value_name = "TIME", requires = "by", conflicts_with_all = ["at", "to"])]
    pub since: Option<String>,
    /// List what would be added, replaced and removed, without changing anything.
    #[arg(long)]
    pub dry_run: bool,
}

pub fn entries(count: u64) -> String {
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
        printable(&restored.snapshot.name),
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
    text + &exclusions(restored) + &locks(&restored.ended_locks, "Would end")
}

/// Returns one line for each overridden lock, each after a line feed.
pub fn locks(ended: &[EndedLock], verb: &str) -> String {
    let line = |lock: &EndedLock| {
        format!(
            "\n{verb} the WebDAV lock of {} on /{}",
            printable(&lock.holder),
            printable(&lock.path)
        )
    };
    ended.iter().map(line).collect()
}

/// Returns one line for each excluded directory, each after a line feed.
fn exclusions(restored: &Restored) -> String {
    let line = |path: &String| format!("\nSkipped (excluded from snapshots): /{}", printable(path));
    restored.excluded.iter().map(line).collect()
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

/// Asks for confirmation before restoring the entire filesystem. `preview` is `None` if the node does not
/// support dry runs.
fn confirm_root(preview: Option<Restored>) -> anyhow::Result<()> {
    if let Some(preview) = preview {
        say_aside!("{}", describe(&preview, CONFIRMED_CHANGES_MAX));
    }
    ensure!(
        confirm("this restores every file of every user, and removes everything that was added since.")?,
        "nothing was restored"
    );
    Ok(())
}

/// Restores a path and prints a summary. With `dry_run`, only prints what would change.
pub fn run(node: &Node, options: &RestoreArgs, json: bool) -> anyhow::Result<()> {
    let path = &options.path;
    let dry_run = options.dry_run;
    let at = options.at.as_deref();
    let to = options.to.as_deref();
    let is_absolute = path.starts_with('/');
    let (path, seen) = match without_snapshot(path) {
        Some((present, (name, depth))) if at.is_none() && !is_real(node, path, depth + 1)? => {
            (present, Some((name, u16::try_from(depth)?)))
        }
        _ => (path.to_string(), None),
    };
    let path = path.as_str();
    let (named, depth) = seen.unzip();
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
            node.reply(RestorePath {
                path: path.as_bytes(),
                body: &body,
            })
        };
        // Try `at` as a snapshot name first. A token that is restricted to a directory cannot list snapshots
        // to check this in advance.
        match (ask(at.or(named).map(String::from), None), at) {
            (Err(error), Some(at))
                if has_error_code(&error, ErrorCode::NoSnapshot)
                    || has_error_code(&error, ErrorCode::InvalidName) =>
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
        confirm_root(request(true).and_then(|response| response.decode()).ok())?;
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
        printable(&done.snapshot.name)
    );
    say!(
        "Restored: {}, {}.{}{}",
        entries(done.entries),
        size(done.bytes),
        exclusions(&done),
        locks(&done.ended_locks, "Ended")
    );
    if done.removed > 0 {
        say!("Removed (not in that snapshot): {}.", entries(done.removed));
    }
    for bucket in done.public_buckets.iter().flatten() {
        say!("Public bucket: {}", public::describe(bucket));
    }
    if let Some(SnapshotView { name, .. }) = done.replaced_in {
        say!(
            "To undo this, restore the same path with {}",
            option("--at", name)
        );
    }
}
