//! `quorumfs history` on a client, from the `.snapshots` directories of a mount.
//!
//! A mount does not tell when a snapshot was taken, but the inode numbers in snapshots give their order.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use quorumfs_api::time::rfc3339;
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::joined_mounts::{JoinedMount, locate};
use quorumfs_local::local_time::shown;
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{print, print_json, printable, say, say_aside, table};
use quorumfs_proto::InodeNumber;
use quorumfs_proto::snapshot::SnapshotId;
use serde::Serialize;
use serde_json::json;

/// An entry in a snapshot.
#[derive(Serialize)]
struct Version {
    /// The local path at which it can be read.
    path: String,
    mtime: String,
    /// `None` for a directory.
    size: Option<u64>,
    is_present: bool,
}

/// Prints the versions of the local `path`, and the entries that were deleted from it.
pub fn show(path: &str, json: bool) -> anyhow::Result<()> {
    let (mount, path) = locate(path.as_ref())?;
    let present = if_there(path.symlink_metadata()).or_cannot("read", &path)?;
    let mut search = Search::default();
    let found = search.versions(&mount, &path)?;
    let deleted = match &present {
        Some(present) if present.is_dir() => search.deleted(&path, &found).or_cannot("list", &path)?,
        _ => Vec::new(),
    };
    if search.was_denied {
        say_aside!("this user may not read some snapshots, which are left out");
    }
    ensure!(
        present.is_some() || !found.is_empty(),
        "no snapshot contains {}; `quorumfs history DIRECTORY` lists deleted entries",
        path.display()
    );
    let describe = |(path, entry): (PathBuf, Metadata)| Version {
        path: path.to_string_lossy().into(),
        mtime: entry
            .modified()
            .map(|time| rfc3339(time.into()))
            .unwrap_or_default(),
        size: (!entry.is_dir()).then_some(entry.len()),
        is_present: !entry.is_dir()
            && present
                .as_ref()
                .is_some_and(|present| is_unchanged(present, &entry)),
    };
    let [versions, deleted] = [found, deleted].map(|list| Vec::from_iter(list.into_iter().map(describe)));
    if json {
        print_json(json!({"exists": present.is_some(), "versions": versions, "deleted": deleted}));
    } else if versions.is_empty() {
        say!("No snapshot contains this path yet.");
    } else {
        print(&listing("VERSION", &versions));
        if !deleted.is_empty() {
            print(&format!("\n{}", listing("DELETED OR MOVED", &deleted)));
        }
        say!("\nTo recover one of these, copy it with `cp -a`.");
    }
    Ok(())
}

fn listing(heading: &'static str, versions: &[Version]) -> String {
    let rows = versions.iter().rev().map(|version| {
        [
            shown(&version.mtime),
            version
                .size
                .map_or("directory".into(), |size| bytesize::ByteSize(size).to_string()),
            printable(&version.path) + if version.is_present { "  (current)" } else { "" },
        ]
    });
    table(
        2,
        [Left("MODIFIED", 19), Right("SIZE", 13), Left(heading, 0)],
        rows,
    )
}

#[derive(Default)]
struct Search {
    was_denied: bool,
}

impl Search {
    /// Returns the versions of `path`, newest first.
    fn versions(&mut self, mount: &JoinedMount, path: &Path) -> anyhow::Result<Vec<(PathBuf, Metadata)>> {
        let list_name = mount
            .snapshots_name
            .as_ref()
            .context("the mount hides snapshots; remove its option nosnapdir")?;
        let mut found = BTreeMap::new();
        let mut seen = BTreeSet::new();
        // The nearest directory follows renames. Those above it also know the time before it was created.
        for directory in path
            .ancestors()
            .take_while(|above| above.starts_with(&mount.directory))
        {
            let list = directory.join(list_name);
            if directory.is_symlink() {
                continue;
            }
            for name in self
                .readable(names_in(&list))
                .or_cannot("list", &list)?
                .unwrap_or_default()
            {
                let mut version = list.join(&name);
                version.extend(path.strip_prefix(directory)?);
                if seen.insert(name)
                    && let Some(entry) = self
                        .readable(version.symlink_metadata())
                        .or_cannot("read", &version)?
                    && let Some(snapshot) = InodeNumber(entry.ino()).snapshot()
                {
                    found.insert(snapshot, (version, entry));
                }
            }
        }
        if let Some(directory) = path.parent().filter(|above| above.starts_with(&mount.directory)) {
            let list = directory.join(list_name);
            self.follow_renames(path, &list, &mut found)
                .or_cannot("search", &list)?;
        }
        let mut found = Vec::from_iter(found.into_values().rev());
        found.dedup_by(|(_, older), (_, newer)| !older.is_dir() && is_unchanged(older, newer));
        Ok(found)
    }

    /// Adds the versions that the file at `path` has under other names in `list`, the snapshots of its
    /// directory. Like the nodes, it stays with a name while that exists, and otherwise with the inode.
    fn follow_renames(
        &mut self,
        path: &Path,
        list: &Path,
        found: &mut BTreeMap<SnapshotId, (PathBuf, Metadata)>,
    ) -> io::Result<()> {
        let file_of = |entry: &Metadata| (!entry.is_dir()).then(|| InodeNumber(entry.ino()).in_present());
        let mut directories = BTreeMap::new();
        for name in self.readable(names_in(list))?.unwrap_or_default() {
            let directory = list.join(name);
            if let Some(entry) = self.readable(directory.symlink_metadata())?
                && let Some(snapshot) = InodeNumber(entry.ino()).snapshot()
            {
                directories.insert(snapshot, directory);
            }
        }
        let mut file = if_there(path.symlink_metadata())?.as_ref().and_then(file_of);
        let mut former_name: Option<OsString> = None;
        for (snapshot, directory) in directories.into_iter().rev() {
            if let Some((_, entry)) = found.get(&snapshot) {
                (file, former_name) = (file_of(entry), None);
                continue;
            }
            let Some(inode) = file else { continue };
            let is_there = |name: &OsString| directory.join(name).symlink_metadata().is_ok();
            if !former_name.as_ref().is_some_and(is_there) {
                former_name = self.readable(name_of(inode, &directory))?.flatten();
            }
            // Without the name, this snapshot is older than the file, and so are the remaining ones.
            file = None;
            if let Some(version) = former_name.as_ref().map(|name| directory.join(name))
                && let Some(entry) = self.readable(version.symlink_metadata())?
                && !entry.is_dir()
            {
                file = file_of(&entry);
                found.insert(snapshot, (version, entry));
            }
        }
        Ok(())
    }

    /// Returns the newest version of each name that is in one of the `versions` of `directory`, but is gone
    /// now.
    fn deleted(
        &mut self,
        directory: &Path,
        versions: &[(PathBuf, Metadata)],
    ) -> io::Result<Vec<(PathBuf, Metadata)>> {
        let mut seen = names_in(directory)?;
        let mut deleted = Vec::new();
        let mut versions = Vec::from_iter(versions.iter().filter(|(_, entry)| entry.is_dir()));
        versions.dedup_by(|(_, older), (_, newer)| is_unchanged(older, newer));
        for (version, _) in versions {
            for name in self.readable(names_in(version))?.unwrap_or_default() {
                let path = version.join(&name);
                if seen.insert(name) {
                    deleted.extend(self.readable(path.symlink_metadata())?.map(|entry| (path, entry)));
                }
            }
        }
        Ok(deleted)
    }

    fn readable<T>(&mut self, result: io::Result<T>) -> io::Result<Option<T>> {
        if result
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
        {
            self.was_denied = true;
            return Ok(None);
        }
        if_there(result)
    }
}

/// An entry is stale if its snapshot has just expired.
fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result.as_ref().map_err(io::Error::kind) {
        Err(ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::StaleNetworkFileHandle) => Ok(None),
        _ => result.map(Some),
    }
}

fn names_in(directory: &Path) -> io::Result<BTreeSet<OsString>> {
    fs::read_dir(directory)?
        .map(|entry| Ok(entry?.file_name()))
        .collect()
}

/// Returns a name that the live `inode` has in `directory`, which is in a snapshot.
fn name_of(inode: InodeNumber, directory: &Path) -> io::Result<Option<OsString>> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if InodeNumber(entry.ino()).in_present() == inode {
            return Ok(Some(entry.file_name()));
        }
    }
    Ok(None)
}

fn is_unchanged(one: &Metadata, other: &Metadata) -> bool {
    let state = |of: &Metadata| {
        (
            InodeNumber(of.ino()).in_present(),
            of.ctime(),
            of.ctime_nsec(),
            of.len(),
        )
    };
    state(one) == state(other)
}
