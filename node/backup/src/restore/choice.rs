//! Chooses the generation of a restore that names none.
//!
//! Invariant: a repetition gets the generation of its first attempt, whatever has been backed up since.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use quorumfs_api::restores::UnfinishedRestore;
use quorumfs_local::output::complain;
use quorumfs_local::tree::split;

use super::Restore;
use crate::description::LATEST;
use crate::generations::{Generation, find, generations};
use crate::local::shown;
use crate::omissions::decoded;

/// Returns the generation `name` in `dir`. Without a name, returns the one that an `unfinished` restore with
/// these options has begun, or else the newest in which the selected part is not half restored.
pub fn choose(
    dir: &Path,
    name: Option<&str>,
    options: &Restore,
    unfinished: &[UnfinishedRestore],
) -> anyhow::Result<Generation> {
    if name.is_some_and(|name| name != LATEST) {
        return find(dir, name);
    }
    let all = generations(dir)?;
    let is_begun = |one: &&Generation| {
        unfinished
            .iter()
            .any(|earlier| is_repetition(earlier, one, options))
    };
    if let Some(Generation { name, .. }) = all.iter().rfind(is_begun) {
        complain!(
            "continuing the unfinished restore from the generation {name}; --generation chooses another"
        );
        return find(dir, Some(name));
    }
    match all
        .iter()
        .rposition(|one| !one.omissions.is_half_restored(options.top()))
    {
        Some(index) if index + 1 < all.len() => {
            let name = &all[index].name;
            complain!(
                "using the generation {name}, because the newer ones were taken while a restore of {} was unfinished",
                shown(options.top())
            );
            find(dir, Some(name))
        }
        _ => find(dir, None),
    }
}

fn is_repetition(earlier: &UnfinishedRestore, generation: &Generation, options: &Restore) -> bool {
    let Ok(to) = options.place_in_cluster(generation) else {
        return false;
    };
    let to = to.as_os_str().as_bytes();
    let path = decoded(&earlier.path);
    // A file goes into its target if that is a directory.
    let is_same_place = path == to || split(&path) == (to, split(options.top()).1);
    is_same_place
        && earlier.attempt.generation == generation.name
        && decoded(&earlier.attempt.only) == options.top()
}
