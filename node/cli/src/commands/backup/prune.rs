//! `quorumfs backup prune`: deletes generations on request. It works without the cluster, and without free
//! space.

use std::process::ExitCode;

use anyhow::ensure;
use quorumfs_backup::job::corruption::Corruption;
use quorumfs_backup::job::local::Store;
use quorumfs_backup::job::{connection, marker};
use quorumfs_backup::{Destination, Retention};
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::output::{operands, print_json, say, say_aside};
use serde_json::json;

use super::PruneArgs;

pub fn run(store: &Store, wanted: &PruneArgs, json: bool) -> anyhow::Result<ExitCode> {
    let mut job = store.get(&wanted.name)?;
    let destination = Destination::lock(&marker::find(&job)?.0)?;
    let names = if wanted.generation.is_empty() {
        destination.expired(wanted.keep.applied_to(job.retention))?
    } else {
        let mut older = destination.expired(Retention::newest(1))?;
        for name in &wanted.generation {
            ensure!(
                older.contains(name),
                "'{name}' is no generation, or is the newest, the newest complete or the newest without a half-restored part; `quorumfs backup list {}` shows them",
                operands([&wanted.name])
            );
        }
        older.retain(|name| wanted.generation.contains(name));
        older
    };
    let pruned = if wanted.dry_run {
        names.clone()
    } else {
        let corruption = Corruption::of(store, &job);
        let was_corrupt = !corruption.generations()?.is_empty();
        let needed = connection::connect(&mut job).map(|(_, contact)| contact.needed_generations);
        let needed = needed.inspect_err(|error| {
            say_aside!("cannot ask the cluster whether an unfinished restore needs a generation: {error:#}");
        });
        let pruned = destination.remove(&names, &needed.unwrap_or_default())?;
        corruption.forget(&pruned)?;
        if was_corrupt && let Err(error) = corruption.announce(&mut job) {
            say_aside!("the cluster hears of this with the next run: {error:#}");
        }
        pruned
    };
    if json {
        print_json(json!({"pruned": pruned, "dry_run": wanted.dry_run}));
    } else if names.is_empty() {
        say!("There is nothing to delete; --keep or --generation selects more.");
    } else {
        let verb = if wanted.dry_run { "Would delete" } else { "Deleted" };
        for name in &pruned {
            say!("{verb} {name}.");
        }
    }
    for name in names.iter().filter(|name| !pruned.contains(name)) {
        say_aside!(
            "{name} stays, because a restore or verification is reading it, or an unfinished restore needs it; try again afterwards"
        );
    }
    Ok(attention_if(pruned != names))
}
