//! The destination of a backup job: dated generations, each a complete backup directory, which share
//! unchanged files by hard links.
//!
//! Invariants: a generation appears and disappears by one rename, and never changes in between. Its name
//! comes from this machine's clock, and sorts after all earlier ones even if that clock is wrong. A reader
//! has a shared lock on the backup's directory, and whoever removes or updates that has an exclusive one.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use jiff::{SignedDuration, Timestamp};
use quorumfs_api_client::Node;
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::say_aside;
use serde::Serialize;

use super::description::{
    COMPLETE, Description, FILES, IN_FLIGHT, LATEST, MANIFEST, NAME_FORMAT, is_plain_backup, time_of,
};
use super::local::{below, create_private_dirs, has_own_filesystem, is_disk_full, open_up, remove};
use super::omissions::Omissions;
use super::pull::{self, CORRUPT, Listing, Outcome, Places, Pull, STAGING};
use super::retention::Retention;
use super::reuse::Reusable;
use super::unpack::{Removal, STAGING_PREFIX};
use super::{s3_list, side_file};

/// The directories of a generation that is being built, adopted or removed.
const INCOMING: &str = ".incoming";
const ADOPTING: &str = ".adopting";
const REMOVING: &str = ".removing";

/// One dated backup in a job's destination, or a plain backup directory.
#[derive(Serialize)]
pub struct Generation {
    /// The name that `backup list` shows.
    pub name: String,
    /// The backup directory.
    pub path: PathBuf,
    /// The snapshot's name and time.
    pub snapshot: String,
    /// When its snapshot was taken.
    pub time: String,
    /// The ID of the filesystem that was backed up, if it is recorded.
    pub filesystem: Option<String>,
    /// The directory in the cluster that it mirrors.
    pub directory: String,
    /// Unknown for a backup without a manifest.
    pub files: Option<u64>,
    /// The total size of the files, if it is recorded.
    pub bytes: Option<u64>,
    /// The number of entries that were left out.
    pub skipped: u64,
    /// Whether the transfer has finished, and skipped nothing.
    pub is_complete: bool,
    /// What it lacks, or has only as an older copy.
    pub omissions: Omissions,
    /// The lock that [`find`] takes.
    #[serde(skip)]
    _pin: Option<File>,
}

impl Generation {
    fn read(path: &Path) -> anyhow::Result<Generation> {
        let path = path.canonicalize().or_cannot("read", path)?;
        let description =
            Description::of(&path)?.with_context(|| format!("{} has no {COMPLETE}", path.display()))?;
        let is_finished = !path.join(IN_FLIGHT).exists();
        let mut omissions = description.omissions(&path);
        omissions.is_exhaustive &= is_finished;
        let Description {
            snapshot,
            filesystem,
            pulled,
            ..
        } = description;
        let skipped = pulled.as_ref().map_or(0, |pulled| pulled.skipped);
        Ok(Generation {
            name: path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            snapshot: snapshot.name,
            time: snapshot.time,
            filesystem,
            files: pulled.as_ref().map(|pulled| pulled.files),
            bytes: pulled.as_ref().map(|pulled| pulled.bytes),
            directory: pulled.map(|pulled| pulled.directory).unwrap_or_default(),
            skipped,
            is_complete: skipped == 0 && is_finished,
            omissions,
            _pin: None,
            path,
        })
    }

    /// Returns the directory to which runs of this backup write.
    pub fn destination(&self) -> &Path {
        match self.path.parent() {
            Some(parent) if time_of(&self.name).is_some() => parent,
            _ => &self.path,
        }
    }
}

/// Returns the names of the generations in `dir`, oldest first.
fn names_in(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in dir.read_dir().or_cannot("read", dir)? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_str().filter(|name| time_of(name).is_some())
            && entry.file_type()?.is_dir()
        {
            names.push(name.to_string());
        }
    }
    names.sort();
    Ok(names)
}

/// Returns the names of the generation at `path` and of those that share one of its files at `paths`.
pub(super) fn sharing(path: &Path, paths: &[Vec<u8>]) -> anyhow::Result<Vec<String>> {
    let inode = |generation: &Path, file: &[u8]| {
        let found = below(&generation.join(FILES), file).symlink_metadata();
        found.ok().filter(fs::Metadata::is_file).map(|found| found.ino())
    };
    let dir = path.parent().unwrap_or(path);
    let mut names = names_in(dir)?;
    names.retain(|name| {
        let other = dir.join(name);
        let is_shared =
            |file: &Vec<u8>| inode(path, file).is_some_and(|own| inode(&other, file) == Some(own));
        other == path || paths.iter().any(is_shared)
    });
    Ok(names)
}

/// Returns the generations in `dir`, oldest first. One whose description is corrupt is left out, with a
/// warning.
pub fn generations(dir: &Path) -> anyhow::Result<Vec<Generation>> {
    let read = |name: &String| {
        Generation::read(&dir.join(name))
            .inspect_err(|error| say_aside!("{error:#}"))
            .ok()
    };
    Ok(names_in(dir)?.iter().filter_map(read).collect())
}

/// Returns the newest generation in `dir`, which may also be a single backup, without locking it.
pub fn newest(dir: &Path) -> anyhow::Result<Generation> {
    match generations(dir)?.pop() {
        None if is_plain_backup(dir) => Generation::read(dir),
        newest => newest.with_context(|| {
            format!(
                "{} contains no backup; check that its disk is mounted, or wait for its first run to finish",
                dir.display()
            )
        }),
    }
}

/// Returns the generation `name` in `dir`, or the newest. `dir` may also be a single backup. While the result
/// lives, the backup is neither pruned nor updated.
pub fn find(dir: &Path, name: Option<&str>) -> anyhow::Result<Generation> {
    let choose = || match name {
        Some(LATEST) | None => newest(dir),
        Some(name) => {
            let found = generations(dir)?
                .into_iter()
                .find(|generation| generation.name == name);
            found.with_context(|| {
                format!(
                    "{} has no generation '{name}'; `quorumfs backup list` shows them",
                    dir.display()
                )
            })
        }
    };
    let pin = |Generation { path, .. }| {
        let pin = lock(&path, File::try_lock_shared)?.with_context(|| {
            format!(
                "{} is being updated or deleted; try again when that has finished",
                path.display()
            )
        })?;
        // The backup may have changed or gone before it was locked.
        anyhow::Ok(Generation {
            _pin: Some(pin),
            ..Generation::read(&path)?
        })
    };
    // A run may have replaced the newest generation meanwhile.
    pin(choose()?).or_else(|_| pin(choose()?))
}

/// Locks the directory `dir`, unless another process prevents that. Linux keeps the locks of a directory in
/// memory, so this also works on a read-only disk.
fn lock(dir: &Path, attempt: fn(&File) -> Result<(), TryLockError>) -> anyhow::Result<Option<File>> {
    let opened = File::open(dir).or_cannot("open", dir)?;
    match attempt(&opened) {
        Ok(()) => Ok(Some(opened)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error).or_cannot("lock", dir),
    }
}

/// A destination that this process has locked.
pub struct Destination {
    dir: PathBuf,
    locked: File,
}

impl Destination {
    /// Opens the destination `dir`, and locks it while the result lives.
    pub fn lock(dir: &Path) -> anyhow::Result<Destination> {
        let dir = dir.canonicalize().or_cannot("open", dir)?;
        match lock(&dir, File::try_lock)? {
            Some(locked) => Ok(Destination { dir, locked }),
            None => bail!(
                "another backup is running in {}, or a restore is reading it",
                dir.display()
            ),
        }
    }

    /// Turns the backup that `snapshot send --to` or `receive` has written here into a generation, or
    /// finishes doing so.
    pub fn adopt(&self) -> anyhow::Result<Option<Generation>> {
        let dir = &self.dir;
        let adopting = self.dir.join(ADOPTING);
        // The first run resumes an interrupted `snapshot send --to`.
        let staging = dir.join(STAGING);
        let resumed = dir.join(INCOMING).join(STAGING);
        if staging.try_exists()? {
            create_private_dirs(&dir.join(INCOMING))?;
            remove(&resumed)
                .and_then(|()| fs::rename(&staging, resumed))
                .or_cannot("move", &staging)?;
        }
        if !is_plain_backup(dir) && !adopting.try_exists()? {
            return Ok(None);
        }
        ensure!(
            !has_own_filesystem(dir),
            "{} is a mount point, but generations must share one filesystem; mount its disk at a directory above, with `files` and \
             `{COMPLETE}` in it",
            dir.join(FILES).display()
        );
        create_private_dirs(&adopting)?;
        let mut names = Vec::from(
            [
                FILES,
                MANIFEST,
                side_file::NAME,
                s3_list::COMPLETE,
                s3_list::IN_FLIGHT,
            ]
            .map(String::from),
        );
        // An interrupted stream may have left the only copies of replaced files there.
        let others = dir
            .read_dir()?
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        names.extend(others.filter(|name| name.starts_with(STAGING_PREFIX)));
        for name in names.iter().map(String::as_str).chain([IN_FLIGHT, COMPLETE]) {
            let (from, to) = (dir.join(name), adopting.join(name));
            if let Some(found) = if_exists(from.symlink_metadata())? {
                // Moving a directory needs write permission on it.
                let closed = if found.is_dir() {
                    open_up(&from, &found)?
                } else {
                    None
                };
                fs::rename(&from, &to).or_cannot("move", &from)?;
                closed.map_or(Ok(()), |permissions| fs::set_permissions(&to, permissions))?;
            }
        }
        File::open(&adopting)?.sync_all()?;
        self.publish(&adopting).map(Some)
    }

    /// Pulls a snapshot into a new generation, which is durable and published when this returns.
    pub fn receive(&self, node: &Node, pull: &Pull) -> anyhow::Result<(Generation, Outcome)> {
        let incoming = self.dir.join(INCOMING);
        let receive = || {
            if self.dir.join(ADOPTING).try_exists()? {
                self.adopt()?;
            }
            // A run that was interrupted at its very end has a complete generation, and no staging directory
            // to resume from.
            if incoming.join(COMPLETE).try_exists()? {
                pull::remove_leftovers(&incoming)?;
                self.publish(&incoming)?;
            }
            remove(&incoming.join(FILES)).or_cannot("remove", &incoming.join(FILES))?;
            create_private_dirs(&incoming)?;
            let mut all = generations(&self.dir)?;
            let reusable = Reusable::of(all.iter().map(|one| (one.path.as_path(), one.time.as_str())));
            let newest = all.pop().map(|newest| newest.path);
            let places = Places {
                earlier: &newest.unwrap_or_else(|| incoming.join("none")),
                new: &incoming,
                top: &self.dir,
                reusable: &reusable,
            };
            let mut outcome = pull::run(Listing::begin(node, pull)?, pull, &places, Removal::Last)?;
            if let Some(paths) = &outcome.corrupt_paths {
                outcome.corrupt_generations = sharing(places.earlier, paths)?;
            }
            let generation = self.publish(&incoming)?;
            remove(&self.dir.join(CORRUPT))?;
            anyhow::Ok((generation, outcome))
        };
        receive().map_err(|error| {
            if is_disk_full(&error) {
                // Another job may need the space. If this fails, the next run resumes.
                if !incoming.join(COMPLETE).exists() {
                    let _ = remove(&incoming);
                }
                let dir = self.dir.display();
                return error.context(format!(
                    "the disk of {dir} is full; free some space, or delete old generations with `quorumfs backup prune`"
                ));
            }
            error
        })
    }

    fn publish(&self, built: &Path) -> anyhow::Result<Generation> {
        let after = names_in(&self.dir)?.last().and_then(|name| time_of(name));
        let after = after
            .map(|time| time.checked_add(SignedDuration::from_secs(1)))
            .transpose()?;
        let name = Timestamp::now()
            .max(after.unwrap_or_default())
            .strftime(NAME_FORMAT)
            .to_string();
        fs::rename(built, self.dir.join(&name)).or_cannot("publish", built)?;
        // The link is a convenience, which some filesystems cannot have.
        let link = self.dir.join(format!(".{LATEST}"));
        let _ = remove(&link)
            .and_then(|()| std::os::unix::fs::symlink(&name, &link))
            .and_then(|()| fs::rename(&link, self.dir.join(LATEST)));
        self.locked.sync_all()?;
        Generation::read(&self.dir.join(name))
    }

    /// Returns the generations that `policy` does not keep. The newest complete one always stays, and so does
    /// the newest complete one that has nothing half restored.
    pub fn expired(&self, policy: Retention) -> anyhow::Result<Vec<String>> {
        let names = names_in(&self.dir)?;
        let mut times = Vec::new();
        let mut spared = [None; 2];
        for name in &names {
            let found = Generation::read(&self.dir.join(name)).ok();
            if let Some(found) = found.as_ref().filter(|found| found.is_complete) {
                let is_unmarked = found.omissions.half_restored.is_empty();
                spared = [Some(name), if is_unmarked { Some(name) } else { spared[1] }];
            }
            // A description that cannot be read must not cost a generation its place.
            let time = found.and_then(|found| found.time.parse().ok());
            // Nor must a cluster whose clock runs ahead use up the weeks and months.
            times.push(time.into_iter().chain(time_of(name)).min().unwrap_or_default());
        }
        let all = names.iter().zip(policy.keeps(&times));
        let expired = all.filter(|(name, is_kept)| !is_kept && !spared.contains(&Some(*name)));
        Ok(expired.map(|(name, _)| name.clone()).collect())
    }

    /// Removes the generations `names`, except those that are being read or are `needed` by an unfinished
    /// restore. Returns the removed ones.
    pub fn remove(&self, names: &[String], needed: &[String]) -> anyhow::Result<Vec<String>> {
        let removing = self.dir.join(REMOVING);
        remove(&removing).or_cannot("remove", &removing)?;
        let mut removed = Vec::new();
        for name in names.iter().filter(|name| !needed.contains(name)) {
            let generation = self.dir.join(name);
            let Some(_lock) = lock(&generation, File::try_lock)? else {
                continue;
            };
            fs::rename(&generation, &removing).or_cannot("remove", &generation)?;
            self.locked.sync_all()?;
            remove(&removing).or_cannot("remove", &removing)?;
            removed.push(name.clone());
        }
        Ok(removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(destination: &Destination, skipped: u64) -> String {
        add_at(destination, skipped, "")
    }

    fn add_at(destination: &Destination, skipped: u64, time: &str) -> String {
        let built = destination.dir.join(INCOMING);
        fs::create_dir(&built).unwrap();
        let description = serde_json::json!({"format": 1, "snapshot": {"name": "s", "time": time}, "pulled": {"skipped": skipped}});
        fs::write(built.join(COMPLETE), description.to_string()).unwrap();
        destination.publish(&built).unwrap().name
    }

    fn prune(destination: &Destination, keep: u32) -> Vec<String> {
        let policy = Retention {
            keep,
            keep_weekly: 0,
            keep_monthly: 0,
        };
        destination
            .remove(&destination.expired(policy).unwrap(), &[])
            .unwrap()
    }

    #[test]
    fn pruning_spares_newest_complete() {
        let dir = tempfile::tempdir().unwrap();
        let destination = Destination::lock(dir.path()).unwrap();
        let names = [0, 0, 1, 1, 1].map(|skipped| add(&destination, skipped));
        assert_eq!(prune(&destination, 2), [names[0].clone(), names[2].clone()]);
        assert_eq!(find(dir.path(), None).unwrap().name, names[4]);
    }

    #[test]
    fn future_times_displace_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let destination = Destination::lock(dir.path()).unwrap();
        let names = [2001, 2901, 2902, 2903, 2904]
            .map(|year| add_at(&destination, 0, &format!("{year}-01-01T00:00:00Z")));
        let policy = serde_json::from_str(r#"{"keep": 1, "keep_monthly": 3}"#).unwrap();
        assert!(!destination.expired(policy).unwrap().contains(&names[0]));
    }

    #[test]
    fn pruning_waits_for_readers() {
        let dir = tempfile::tempdir().unwrap();
        let destination = Destination::lock(dir.path()).unwrap();
        let names = [0, 0].map(|skipped| add(&destination, skipped));
        let readers = [0, 1].map(|_| find(dir.path(), Some(&names[0])).unwrap());
        assert!(prune(&destination, 1).is_empty());
        drop(readers);
        assert_eq!(prune(&destination, 1), names[..1]);
    }

    #[test]
    fn names_ascend_despite_the_clock() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("2999-12-31T235959Z")).unwrap();
        assert_eq!(
            add(&Destination::lock(dir.path()).unwrap(), 0),
            "3000-01-01T000000Z"
        );
    }
}
