//! `quorumfs restore --by`: reverts the changes of one user or machine.

use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use itertools::Itertools as _;
use jiff::ZonedDateTime;
use quorumfs_api::actor::ActorView;
use quorumfs_api::endpoints::UndoChanges;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::journal::{UndoAction, UndoChange, UndoRequest, Undone};
use quorumfs_api_client::{NoResponse, Node, has_error_code, present};
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::local_time::{parse, shown};
use quorumfs_local::output::{option, printable, say};

use super::restore::{RestoreArgs, entries, locks};

/// Reverts the changes that `by` has made, and prints a summary. The exit code tells whether any stay.
pub fn run(node: &Node, options: &RestoreArgs, by: &str, json: bool) -> anyhow::Result<ExitCode> {
    let path = &options.path;
    ensure!(
        path.starts_with('/') || !path.split('/').all(|name| matches!(name, "" | ".")),
        "paths begin at the root of the filesystem, not at the current directory; specify the directory, or `/` for everything"
    );
    let since = options.since.as_deref().context("--by needs --since")?;
    let time = parse(since, &ZonedDateTime::now()).with_context(|| {
        format!("'{since}' is not a time such as 14:30, 'yesterday 18:00' or '10 minutes ago'")
    })?;
    let body = UndoRequest {
        by: by.to_string(),
        since: time.strftime("%FT%T%.f%:z").to_string(),
        dry_run: options.dry_run,
    };
    let asked = node.reply(UndoChanges {
        path: path.as_bytes(),
        body: &body,
    });
    let reply = asked.map_err(|error| {
        if has_error_code(&error, ErrorCode::NoSuchEndpoint) {
            error.context(
                "this node cannot undo one actor's changes; upgrade it, or restore a snapshot with --at",
            )
        } else if error.is::<NoResponse>() && !options.dry_run {
            error.context("the undo may be incomplete; repeat the command, which skips what is done")
        } else {
            error
        }
    })?;
    let kept_total = reply.decode()?.kept_total;
    // A time of day may mean yesterday, so the output says how it was understood.
    let since = shown(&body.since);
    present(&reply, json, |done| say!("{}", describe(&done, by, &since)))?;
    Ok(attention_if(kept_total > 0))
}

fn describe_actor(actor: &ActorView) -> String {
    match &actor.machine {
        Some(machine) => format!("{} on {}", printable(&actor.name), printable(machine)),
        None => printable(&actor.name),
    }
}

fn describe_change(change: &UndoChange) -> String {
    let action = match change.action {
        UndoAction::MoveBack => "move back",
        UndoAction::Revert => "revert",
        UndoAction::BringBack => "bring back",
        UndoAction::Remove => "remove",
        UndoAction::Unknown => "change",
    };
    let from = change
        .from
        .as_ref()
        .map(|from| format!(" (from /{})", printable(from)));
    format!(
        "\n  {action:<10}  /{}{}",
        printable(&change.path),
        from.unwrap_or_default()
    )
}

fn describe(done: &Undone, by: &str, since: &str) -> String {
    let actors = if done.actors.is_empty() {
        printable(by)
    } else {
        done.actors.iter().map(describe_actor).unique().join(", ")
    };
    let subject = format!("changes by {actors} in /{} since {since}", printable(&done.path));
    let counts = format!(
        "{} reverted, {} brought back, {} moved back, {} removed",
        done.reverted, done.brought_back, done.moved_back, done.removed
    );
    let mut text = if done.changes.is_empty() {
        format!(
            "No {subject} {}.",
            if done.kept_total == 0 {
                "are left"
            } else {
                "can be undone"
            }
        )
    } else if done.dry_run {
        let changes = String::from_iter(done.changes.iter().map(describe_change));
        format!("Would undo the {subject}: {counts}. The first changes:{changes}")
    } else {
        format!("Undid the {subject}: {counts}.")
    };
    text += &locks(
        &done.ended_locks,
        if done.dry_run { "Would end" } else { "Ended" },
    );
    if done.kept_total > 0 {
        let verb = if done.dry_run { "Would keep" } else { "Kept" };
        text += &format!("\n{verb} the changes to {}:", entries(done.kept_total));
    }
    for kept in &done.kept {
        text += &format!("\n  /{}: {}", printable(&kept.path), printable(&kept.explanation));
    }
    let unlisted = done.kept_total.saturating_sub(done.kept.len() as u64);
    if unlisted > 0 {
        text += &format!("\n  and {unlisted} more");
    }
    if let Some(saved) = &done.replaced_in {
        text += &format!(
            "\nTo reverse this, restore the same path with {}",
            option("--at", &saved.name)
        );
    } else if done.dry_run {
        text += "\nNothing was changed.";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dry_run_lists_changes_and_kept_entries_as_text() {
        let done = serde_json::json!({
            "path": "docs", "dry_run": true, "actors": [{"name": "anna", "machine": "laptop"}],
            "moved_back": 1, "reverted": 0, "brought_back": 0, "removed": 0,
            "changes": [{"path": "docs/a", "action": "move_back", "from": "docs/a.locked"}],
            "kept": [{"path": "docs/\u{1b}b", "reason": "in_use", "explanation": "it is locked"}],
            "kept_total": 3, "replaced_in": null,
        });
        let text = describe(&serde_json::from_value(done).unwrap(), "laptop", "14:00");
        assert!(
            text.starts_with("Would undo the changes by anna on laptop in /docs since 14:00: 0 reverted"),
            "{text}"
        );
        assert!(
            text.contains(
                "\n  move back   /docs/a (from /docs/a.locked)\nWould keep the changes to 3 entries:"
            )
        );
        assert!(
            text.ends_with("b: it is locked\n  and 2 more\nNothing was changed."),
            "{text}"
        );
        assert!(!text.contains('\u{1b}'));
    }
}
