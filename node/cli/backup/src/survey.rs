//! Compares a listing with the earlier backup. It writes the plan, which has every entry of the new backup,
//! and the list of the entries that must be fetched.
//!
//! The survey also rereads a part of the files that the new backup keeps, and distrusts those whose digests
//! differ.

use std::collections::{HashMap, HashSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use quorumfs_api::transfer::{Listed, Version};
use quorumfs_local::tree::{Entry, Place};
use quorumfs_proto::{FileKind, Name};
use serde::{Deserialize, Serialize};

use super::connection::Progress;
use super::description::Description;
use super::digest::Digest;
use super::local::{child, open_up};
use super::manifest::{Backup, Record};
use super::omissions::{Contents, Excluded, Omissions, rest_of};
use super::records::{self, Writer};
use super::reuse::Reusable;
use super::staging::Staging;
use super::{metadata, s3_list};

pub(super) const LISTING: &str = "listing";
pub(super) const PLAN: &str = "plan";
pub(super) const WANTED: &str = "wanted";
/// Every file is reread once in this many runs.
const VERIFICATION_RUNS: u64 = 30;
/// The files of a moved excluded directory are staged under numbers from here on, which no listing has.
const CARRIED: u64 = 1 << 63;
/// The maximum number of corrupt files that are looked for in the other generations.
pub(super) const CORRUPT_PATHS_MAX: usize = 1000;
/// A changed file of at most this size is fetched whole.
pub(super) const SMALL_BYTES_MAX: u64 = 64 << 10;

/// A step of the plan. A directory is followed by all its entries, and comes after its parent.
#[derive(Deserialize, Serialize)]
pub(super) enum Step {
    /// A directory's path and version, with its record if the earlier backup has that version.
    Directory(Vec<u8>, Version, Option<Record>),
    Subdirectory(Vec<u8>),
    /// An entry that the earlier backup has at the same path, with the local inode number if no other file
    /// may share it.
    Kept(Record, Option<u64>),
    /// An entry that comes from the staging directory.
    Staged(Vec<u8>, Version),
    /// Like `Staged`, for the earlier backup's copy of this very version.
    Unchanged(Vec<u8>, Version),
}

/// An entry to fetch.
#[derive(Deserialize, Serialize)]
pub(super) struct Wanted {
    pub(super) path: Vec<u8>,
    pub(super) version: Version,
    pub(super) earlier: Option<Candidate>,
}

/// An entry of the earlier backup that may have some of the wanted data.
#[derive(Deserialize, Serialize)]
pub(super) struct Candidate {
    pub(super) path: Vec<u8>,
    pub(super) size: u64,
    /// Present if the manifest knows the file as an earlier version of the same inode.
    pub(super) known: Option<(Version, Digest)>,
    /// Present if the entry is in this [`Reusable`] generation instead.
    pub(super) generation: Option<usize>,
}

/// The files to reread.
pub(super) struct Verification {
    pub(super) run: u64,
    /// The inodes that `backup verify` has found corrupt.
    pub(super) corrupt: HashSet<u64>,
    /// After an interrupted update in place, the time in seconds from which files may be newer than the
    /// manifest.
    pub(super) changed_since_s: Option<i64>,
}

#[derive(Default)]
pub(super) struct Findings {
    pub(super) verified: u64,
    /// The number of entries that differ from the manifest, and the first of them.
    pub(super) corrupt: u64,
    pub(super) corrupt_paths: Vec<Vec<u8>>,
    pub(super) omissions: Omissions,
}

/// The directories that had to be opened up, and their backup. Dropping this closes them again.
#[derive(Default)]
pub(super) struct OpenedUp(pub(super) Vec<(Vec<u8>, Permissions)>, PathBuf);

impl Drop for OpenedUp {
    fn drop(&mut self) {
        let backup = Backup::open(&self.1, None);
        for (path, permissions) in self.0.drain(..).rev() {
            if let Some((place, _)) = backup.locate(&path).filter(|(_, found)| found.is_dir()) {
                let _ = fs::set_permissions(place, permissions);
            }
        }
    }
}

pub(super) struct Survey<'a> {
    pub(super) earlier: &'a Backup,
    pub(super) before: Option<&'a Description>,
    /// Whether the inode numbers in the earlier backup are those of another filesystem.
    pub(super) is_other_filesystem: bool,
    /// The directories whose contents are omitted.
    pub(super) emptied: Vec<&'a [u8]>,
    pub(super) reusable: &'a Reusable,
    pub(super) staging: &'a Staging,
    pub(super) verification: &'a Verification,
    /// Present if the earlier backup is updated in place.
    pub(super) opened_up: Option<&'a mut OpenedUp>,
}

/// The state of a running survey.
struct Output {
    plan: Writer,
    wanted: Writer,
    findings: Findings,
    /// The inodes with several names that have been handled.
    linked: HashSet<u64>,
    /// The number of entries that excluded directories have kept.
    carried: u64,
    progress: Progress,
}

pub(super) fn joined(names: &[Name]) -> Vec<u8> {
    Vec::from_iter(names.iter().map(Name::as_bytes)).join(&b'/')
}

impl Survey<'_> {
    pub(super) fn run(mut self) -> io::Result<Findings> {
        let dir = &self.staging.dir;
        let mut out = Output {
            plan: Writer::create(&dir.join(PLAN))?,
            wanted: Writer::create(&dir.join(WANTED))?,
            findings: Findings::default(),
            linked: HashSet::new(),
            carried: 0,
            progress: Progress::new("verified", None),
        };
        let mut current = None;
        let mut knows_purged = false;
        out.findings.omissions.is_exhaustive = true;
        for listed in records::read_all(&dir.join(LISTING))? {
            let listed = listed?.1;
            if let Listed::Purged(Some(paths)) = &listed {
                paths
                    .iter()
                    .for_each(|path| out.findings.omissions.add(&joined(path)));
                knows_purged = true;
            }
            let Listed::Entries {
                path,
                directory,
                is_excluded,
                entries,
            } = listed
            else {
                continue;
            };
            let path = joined(&path);
            let emptied = self.emptied.iter().find_map(|top| rest_of(&path, top));
            if emptied.is_some_and(|rest| !rest.is_empty()) {
                continue;
            }
            let is_emptied = emptied.is_some();
            if current.as_ref() != Some(&path) {
                self.directory(&path, directory, &mut out)?;
                if is_emptied {
                    out.findings.omissions.add(&path);
                } else if is_excluded {
                    self.keep_excluded(&path, &directory, &mut out)?;
                }
            }
            let entries = if is_excluded || is_emptied {
                Vec::new()
            } else {
                entries
            };
            for (name, version) in entries {
                let path = child(&path, name.as_bytes());
                if version.kind == FileKind::Directory {
                    out.plan.push(&Step::Subdirectory(path))?;
                } else {
                    let step = self.entry(path, version, &mut out)?;
                    out.plan.push(&step)?;
                }
            }
            current = Some(path);
        }
        out.findings.omissions.is_exhaustive &= knows_purged;
        out.plan.finish()?;
        out.wanted.finish()?;
        Ok(out.findings)
    }

    fn records_of(&self, version: &Version) -> Vec<Record> {
        if self.is_other_filesystem {
            return Vec::new();
        }
        self.earlier.of_inode(version)
    }

    /// Returns the place of the earlier backup's directory at `path`, which can then be read.
    fn enter(&mut self, path: &[u8]) -> io::Result<Option<Place>> {
        let Some((place, found)) = self.earlier.locate(path).filter(|(_, found)| found.is_dir()) else {
            return Ok(None);
        };
        if let Some(opened_up) = &mut self.opened_up
            && !self.staging.abilities.owners
            && let Some(permissions) = open_up(&place, &found)?
        {
            opened_up.0.push((path.to_vec(), permissions));
            opened_up.1.clone_from(&self.earlier.dir);
        }
        Ok(Some(place))
    }

    fn directory(&mut self, path: &[u8], version: Version, out: &mut Output) -> io::Result<()> {
        if self.opened_up.is_some() {
            self.enter(path)?;
        }
        let known = self
            .earlier
            .of_inode(&version)
            .into_iter()
            .find(|record| record.version == version);
        if known.is_none() && !self.staging.has(&version)? {
            let path = path.to_vec();
            let earlier = None;
            out.wanted.push(&Wanted {
                path,
                version,
                earlier,
            })?;
        }
        out.plan.push(&Step::Directory(path.to_vec(), version, known))
    }

    /// Plans an entry that is not a directory.
    fn entry(&self, path: Vec<u8>, version: Version, out: &mut Output) -> io::Result<Step> {
        if version.is_linked && !out.linked.insert(version.inode) {
            return Ok(Step::Staged(path, version));
        }
        let mut records = self.records_of(&version);
        records.sort_by_key(|record| (record.version != version, record.path != path));
        let (mut intact, mut corrupt) = (None, None);
        for record in records {
            match self.earlier.locate(&record.path) {
                Some((place, found)) if self.is_intact(&record, &place, &found, out) => {
                    intact = Some((record, place, found));
                    break;
                }
                _ => corrupt = corrupt.or(Some(record.path)),
            }
        }
        let earlier = match intact {
            Some((record, place, found))
                if record.version == version && self.has_details(&record, &place, &found)? =>
            {
                if record.path == path && !version.is_linked {
                    return Ok(Step::Kept(record, Some(found.ino())));
                }
                self.staging.adopt(version.inode, &place, record)?;
                return Ok(Step::Unchanged(path, version));
            }
            Some((record, ..)) => Some(Candidate {
                known: record.digest.map(|digest| (record.version, digest)),
                size: record.version.size,
                path: record.path,
                generation: None,
            }),
            None => {
                if let Some(corrupt) = &corrupt {
                    self.note_corrupt(corrupt, &version, &mut out.findings)?;
                }
                let mut paths = corrupt.into_iter().chain([path.clone()]);
                let newest = paths.find_map(|path| {
                    let (_, found) = self.earlier.locate(&path).filter(|(_, found)| found.is_file())?;
                    let size = found.len();
                    let known = None;
                    (version.kind == FileKind::File).then_some(Candidate {
                        path,
                        size,
                        known,
                        generation: None,
                    })
                });
                let size = version.size;
                let needs_older =
                    size > SMALL_BYTES_MAX && newest.as_ref().is_none_or(|newest| newest.size != size);
                match needs_older
                    .then(|| self.reusable.with_size(&path, size))
                    .flatten()
                {
                    None => newest,
                    generation => Some(Candidate {
                        path: path.clone(),
                        size,
                        known: None,
                        generation,
                    }),
                }
            }
        };
        if !self.staging.has(&version)? {
            let path = path.clone();
            out.wanted.push(&Wanted {
                path,
                version,
                earlier,
            })?;
        }
        Ok(Step::Staged(path, version))
    }

    fn note_corrupt(&self, path: &[u8], version: &Version, findings: &mut Findings) -> io::Result<()> {
        if version.kind != FileKind::File {
            return Ok(());
        }
        // An interrupted run may have staged the corrupt file itself.
        self.staging.forget(version.inode)?;
        // After an interrupted update, a difference is no sign of corruption.
        if self.verification.changed_since_s.is_none() {
            if findings.corrupt_paths.len() < CORRUPT_PATHS_MAX {
                findings.corrupt_paths.push(path.to_vec());
            }
            findings.corrupt += 1;
        }
        Ok(())
    }

    fn may_be_newer(&self, found: &fs::Metadata) -> bool {
        self.verification
            .changed_since_s
            .is_some_and(|since_s| found.ctime() >= since_s)
    }

    fn has_details(&self, record: &Record, place: &Path, found: &fs::Metadata) -> io::Result<bool> {
        Ok(!self.may_be_newer(found)
            || (found.is_file()
                && self
                    .staging
                    .abilities
                    .is_at(&record.details, &Entry::open(place)?)?))
    }

    fn is_intact(&self, record: &Record, place: &Path, found: &fs::Metadata, out: &mut Output) -> bool {
        let inode = record.version.inode;
        let Verification { run, corrupt, .. } = self.verification;
        let is_due = inode % VERIFICATION_RUNS == run % VERIFICATION_RUNS || corrupt.contains(&inode);
        if !record.matches(found) {
            return false;
        }
        if !found.is_file() {
            return !corrupt.contains(&inode);
        }
        if !is_due && !self.may_be_newer(found) {
            return true;
        }
        out.findings.verified += 1;
        out.progress.add(found.len());
        record.has_data_at(place) && !(is_due && is_altered(record, place))
    }

    /// Plans to keep the last copy of an excluded directory, wherever it was, and notes the age of that copy.
    fn keep_excluded(&mut self, top: &[u8], version: &Version, out: &mut Output) -> io::Result<()> {
        let known = self
            .records_of(version)
            .into_iter()
            .min_by_key(|record| record.path != top);
        // A backup without a manifest knows no inodes.
        let is_unknown = || {
            let record = self.earlier.at_path(top);
            !self.is_other_filesystem && record.is_none_or(|record| record.version.inode == 0)
        };
        let from = known
            .map(|record| record.path)
            .or_else(|| is_unknown().then(|| top.to_vec()));
        let carried = out.carried;
        if let Some(from) = &from {
            self.carry(from, top, out)?;
        }
        let excluded = match from.zip(self.before) {
            Some((from, before)) if out.carried > carried => {
                before
                    .omissions(&self.earlier.dir)
                    .carried(&from, top, &before.snapshot.time)
            }
            _ => vec![Excluded {
                path: top.to_vec(),
                contents: if out.carried > carried {
                    Contents::UnknownAge
                } else {
                    Contents::Empty
                },
            }],
        };
        excluded
            .iter()
            .for_each(|one| out.progress.warn(&one.to_string()));
        out.findings.omissions.excluded.extend(excluded);
        Ok(())
    }

    /// Plans to have the contents of the earlier backup's directory `from` in `to`.
    fn carry(&mut self, from: &[u8], to: &[u8], out: &mut Output) -> io::Result<()> {
        // A backup without a manifest has its S3 metadata only in the list.
        let mut s3_values = HashMap::new();
        if self.earlier.at_path(from).is_none() {
            for line in s3_list::lines(&self.earlier.dir.join(s3_list::COMPLETE))? {
                let line = line?;
                let (path, value) = s3_list::parse(&line);
                if path.starts_with(from) {
                    s3_values.insert(path, String::from_utf8_lossy(value).into_owned());
                }
            }
        }
        let mut left = vec![(from.to_vec(), to.to_vec(), None::<Record>)];
        while let Some((old, new, record)) = left.pop() {
            let Some(place) = self.enter(&old)? else {
                continue;
            };
            if let Some(record) = record {
                out.plan
                    .push(&Step::Directory(new.clone(), record.version, Some(record)))?;
            }
            for entry in place.read_dir()? {
                let entry = entry?;
                let [old, new] = [&old, &new].map(|parent| child(parent, entry.file_name().as_bytes()));
                let Some(mut record) = self.earlier.describe(&old)? else {
                    continue;
                };
                record.details.s3 = record.details.s3.or(s3_values.remove(&old));
                out.carried += 1;
                if record.version.kind == FileKind::Directory {
                    out.plan.push(&Step::Subdirectory(new.clone()))?;
                    left.push((old, new, Some(record)));
                } else if old == new {
                    out.plan.push(&Step::Kept(record, None))?;
                } else {
                    let mut staged = record.version;
                    staged.inode = if staged.is_linked {
                        CARRIED | staged.inode
                    } else {
                        u64::MAX - out.carried
                    };
                    self.staging.adopt(staged.inode, &entry.path(), record)?;
                    out.plan.push(&Step::Unchanged(new, staged))?;
                }
            }
        }
        Ok(())
    }
}

/// Whether the entry at `place` has lost metadata that it once had.
pub(super) fn is_altered(record: &Record, place: &Path) -> bool {
    (record.is_stored
        && !Entry::open(place)
            .and_then(|entry| metadata::is_stored(&record.details, &entry))
            .unwrap_or(false))
        || (record.version.kind == FileKind::Symlink && !has_target(record, place))
}

/// Whether the symbolic link at `place` has the target of `record`.
fn has_target(record: &Record, place: &Path) -> bool {
    match place.read_link() {
        Ok(target) => target.as_os_str().as_bytes() == record.details.target,
        // sshfs withholds targets that may lead out of its mount. A restore takes them from the manifest.
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}
