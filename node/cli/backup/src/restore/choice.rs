//! Chooses the generation of a restore that names none.
//!
//! Invariant: a repetition gets the generation of its first attempt, whatever has been backed up since.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::ensure;
use quorumfs_api::restores::UnfinishedRestore;
use quorumfs_api_client::Node;
use quorumfs_local::output::say_aside;
use quorumfs_local::tree::split;

use super::Restore;
use super::attempt::unfinished_restores;
use crate::description::LATEST;
use crate::generations::{Generation, find, generations};
use crate::local::shown;
use crate::omissions::decoded;

/// Returns the generation `name` in `dir`. Without a name, returns the one that an unfinished restore has
/// `begun`, or else the newest in which the selected part is not half restored.
pub fn choose(
    dir: &Path,
    name: Option<&str>,
    options: &Restore,
    begun: Option<String>,
) -> anyhow::Result<Generation> {
    if name.is_some_and(|name| name != LATEST) {
        return find(dir, name);
    }
    let all = generations(dir)?;
    // If `dir` is a single backup, the user has chosen it.
    if let Some(name) = begun.filter(|_| !all.is_empty()) {
        ensure!(
            all.iter().any(|one| one.name == name),
            "an earlier attempt began with the generation {name}, which {} does not have; choose another with \
             --generation, from those that `quorumfs backup list` shows",
            dir.display()
        );
        say_aside!(
            "continuing the unfinished restore from the generation {name}; --generation chooses another"
        );
        return find(dir, Some(&name));
    }
    match all
        .iter()
        .rposition(|one| !one.omissions.is_half_restored(options.top()))
    {
        Some(index) if index + 1 < all.len() => {
            let name = &all[index].name;
            say_aside!(
                "using the generation {name}, because the newer ones were taken while a restore of {} was unfinished",
                shown(options.top())
            );
            find(dir, Some(name))
        }
        _ => find(dir, None),
    }
}

/// Returns the name of the generation with which the cluster of `node` has begun this restore from `dir`.
pub fn begun_in_cluster(node: &Node, dir: &Path, options: &Restore) -> anyhow::Result<Option<String>> {
    let all = generations(dir)?;
    let mut unfinished = unfinished_restores(node)?.into_iter();
    let found = unfinished.find(|earlier| {
        let own = all.iter().find(|one| one.name == earlier.attempt.generation);
        own.or(all.last())
            .is_some_and(|generation| is_repetition(earlier, generation, options))
    });
    Ok(found.map(|earlier| earlier.attempt.generation))
}

fn is_repetition(earlier: &UnfinishedRestore, generation: &Generation, options: &Restore) -> bool {
    let Ok(to) = options.place_in_cluster(generation) else {
        return false;
    };
    let to = to.as_os_str().as_bytes();
    let path = decoded(&earlier.path);
    // A file goes into its target if that is a directory.
    let is_same_place = path == to || split(&path) == (to, split(options.top()).1);
    is_same_place && decoded(&earlier.attempt.only) == options.top()
}
