//! The entries of a generation that a restore has selected, grouped by directory.
//!
//! They come from the manifest. If that is absent or corrupt, a temporary one is made from the tree and the
//! side file. Memory holds an offset and two hashes for each entry, and the path of each directory.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use anyhow::{Context as _, bail};
use quorumfs_api::transfer::{Details, SavedSettings, Version};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::say_aside;
use quorumfs_local::tree::{Directory, Entry, split};
use quorumfs_proto::FileKind;

use super::views::{Listing, Saved};
use crate::description::{Description, FILES, IN_FLIGHT, MANIFEST};
use crate::digest::{self, Digest};
use crate::generations::{Generation, generations};
use crate::local::{below, child, kind_of, open_own, shown};
use crate::manifest::{Backup, Record, UNKNOWN};
use crate::omissions::{Omissions, overlaps, rest_of};
use crate::{metadata, records, side_file};

/// A mount copies a range of up to this size instead of sharing it.
const UNSHARED_BYTES_MAX: u64 = 32 << 10;
pub(super) const MISSING: &str = "it is missing from the backup; try another generation";

pub(super) struct Source<'a> {
    pub(super) generation: &'a Generation,
    /// A stream has saved none.
    pub(super) settings: Option<SavedSettings>,
    /// The selected path.
    pub(super) top: Vec<u8>,
    pub(super) files: Directory,
    pub(super) has_manifest: bool,
    /// Parents sort before their subdirectories.
    listings: BTreeMap<Vec<u8>, Listing>,
    /// The number of faults that were named, and that no listed entry accounts for.
    pub(super) faults: u64,
    records: File,
    /// The directories that are not selected, and may be ancestors of the target.
    others: HashMap<Vec<u8>, u64>,
    /// The hashes of all listed paths, sorted once all are listed.
    paths: Vec<u64>,
    /// Likewise, the beginnings of the files' digests.
    digests: Vec<u64>,
    hasher: RandomState,
    side: SideFile,
}

impl<'a> Source<'a> {
    pub(super) fn open(generation: &'a Generation, top: &[u8]) -> anyhow::Result<Source<'a>> {
        let dir = &generation.path;
        let files = dir.join(FILES);
        // After an interrupted update, files may be newer than the manifest.
        let description = Description::of(dir)?.filter(|_| !dir.join(IN_FLIGHT).exists());
        let pulled = description.as_ref().and_then(|found| found.pulled.as_ref());
        let empty = |records: File| {
            anyhow::Ok(Source {
                generation,
                settings: None,
                top: top.to_vec(),
                files: Directory::open(&files).or_cannot("read", &files)?,
                has_manifest: false,
                listings: BTreeMap::new(),
                faults: 0,
                records,
                others: HashMap::new(),
                paths: Vec::new(),
                digests: Vec::new(),
                hasher: RandomState::new(),
                side: SideFile::default(),
            })
        };
        let listed = pulled.and_then(|pulled| {
            let mut source = empty(File::open(dir.join(MANIFEST)).ok()?).ok()?;
            source.has_manifest = source.read_manifest(&dir.join(MANIFEST)).ok()? == pulled.entries;
            Some(source).filter(|source| source.has_manifest && source.has_all_parents())
        });
        let source = match listed {
            Some(source) => source,
            None => {
                say_aside!(
                    "the backup has no intact manifest, so its files are restored as they are; some may be missing or corrupt \
                     without notice"
                );
                let mut source = empty(tempfile::tempfile().context("cannot create a temporary file")?)?;
                source.read_tree(&Backup::open(dir, description.as_ref()))?;
                source
            }
        };
        if !source.contains(top) {
            let others = generations(generation.destination()).unwrap_or_default();
            let has_it = |other: &&Generation| {
                !other.omissions.is_half_restored(top)
                    && below(&other.path.join(FILES), top).symlink_metadata().is_ok()
            };
            let remedy = match others.iter().rfind(has_it) {
                Some(Generation { name, .. }) => {
                    format!("the last generation that has it is {name}, so add --generation {name}")
                }
                None => format!("give a path relative to {}", files.display()),
            };
            bail!("the backup does not contain {}; {remedy}", shown(top));
        }
        let pulled = Description::of(dir)?.and_then(|description| description.pulled);
        Ok(Source {
            settings: pulled.map(|pulled| pulled.settings),
            ..source
        })
    }

    /// Returns the paths in or above the selection that the generation has in a half-restored state.
    pub(super) fn half_restored(&self) -> impl Iterator<Item = &Vec<u8>> {
        let paths = self.generation.omissions.half_restored.iter();
        paths.filter(|path| overlaps(path, &self.top))
    }

    fn sort(&mut self) {
        self.paths.sort_unstable();
        self.digests.sort_unstable();
    }

    pub(super) fn is_directory(&self) -> bool {
        self.listings.contains_key(&self.top) && self.listings[&self.top].own.is_some()
    }

    fn add(&mut self, offset: u64, record: Record) {
        let is_directory = record.version.kind == FileKind::Directory;
        if rest_of(&record.path, &self.top).is_none() {
            if is_directory {
                self.others.insert(record.path, offset);
            }
            return;
        }
        self.paths.push(self.hasher.hash_one(&record.path[..]));
        self.digests.extend(record.digest.as_ref().map(beginning_of));
        if is_directory {
            self.listings.entry(record.path).or_default().own = Some(offset);
        } else {
            let parent = split(&record.path).0.to_vec();
            self.listings.entry(parent).or_default().entries.push(offset);
        }
    }

    /// Returns the number of records.
    fn read_manifest(&mut self, path: &Path) -> io::Result<u64> {
        let mut count = 0;
        for next in records::read_all(path)? {
            let (offset, record) = next?;
            self.add(offset, record);
            count += 1;
        }
        self.sort();
        Ok(count)
    }

    fn has_all_parents(&self) -> bool {
        let mut selected = self
            .listings
            .iter()
            .filter(|(path, _)| rest_of(path, &self.top).is_some());
        selected.all(|(path, listing)| {
            listing.own.is_some() && (*path == self.top || self.listings.contains_key(split(path).0))
        })
    }

    /// Lists what the tree has, with the digests that the remains of a manifest have.
    fn read_tree(&mut self, backup: &Backup) -> anyhow::Result<()> {
        let side = backup.dir.join(side_file::NAME);
        self.side = SideFile::open(&side).or_cannot("read", &side)?;
        if self.side.corrupt_lines > 0 {
            self.fault(
                b"",
                "the side file has corrupt lines, so some metadata may be missing",
            );
        }
        let mut out = BufWriter::new(self.records.try_clone()?);
        let mut end = 0;
        let mut left = vec![self.top.clone()];
        while let Some(path) = left.pop() {
            let mut record = match self.describe_and_list(&path, &mut left) {
                Ok(Some(record)) => record,
                Ok(None) => continue,
                Err(error) => {
                    self.fault(&path, &format!("cannot read it in the backup: {error}"));
                    continue;
                }
            };
            record.digest = backup.at_path(&path).and_then(|known| known.digest);
            let encoded = records::encode(&record);
            out.write_all(&encoded).context("cannot write a temporary file")?;
            self.add(end, record);
            end += encoded.len() as u64;
        }
        out.flush().context("cannot write a temporary file")?;
        self.sort();
        for (_, record) in backup.records() {
            if rest_of(&record.path, &self.top).is_some() && !self.contains(&record.path) {
                self.fault(&record.path, MISSING);
            }
        }
        Ok(())
    }

    fn describe_and_list(&self, path: &[u8], left: &mut Vec<Vec<u8>>) -> io::Result<Option<Record>> {
        let record = self.describe(path)?;
        if record
            .as_ref()
            .is_some_and(|record| record.version.kind == FileKind::Directory)
        {
            let mut names = self.files.below(path)?.names()?;
            names.extend(self.side.special.get(path).into_iter().flatten().cloned());
            names.sort_unstable();
            names.dedup();
            left.extend(names.iter().map(|name| child(path, name)));
        }
        Ok(record)
    }

    /// Returns a record of the entry in the tree, without a digest.
    fn describe(&self, path: &[u8]) -> io::Result<Option<Record>> {
        let saved = self.side.get(path);
        let found = self.files.find(path)?;
        let (kind, details) = match (&found, saved) {
            (Some((place, found)), saved) => {
                let own = metadata::read(&Entry::open(place)?)?;
                let saved = saved.filter(|(kind, _)| *kind == kind_of(found));
                let target = own.target.clone();
                (
                    kind_of(found),
                    saved.map_or(own, |(_, saved)| Details { target, ..saved }),
                )
            }
            (None, Some((kind, details))) if is_special(kind) => (kind, details),
            (None, _) => return Ok(None),
        };
        let found = found.map(|(_, found)| found);
        let version = Version {
            inode: found.as_ref().map_or(0, |found| found.ino()),
            kind,
            size: found
                .as_ref()
                .filter(|found| found.is_file())
                .map_or(0, |found| found.len()),
            is_linked: found.is_some_and(|found| !found.is_dir() && found.nlink() > 1),
            content_version: 0,
            fingerprint: UNKNOWN,
        };
        Ok((kind != FileKind::Socket).then(|| Record {
            path: path.to_vec(),
            version,
            details,
            digest: None,
            is_stored: true,
        }))
    }

    fn fault(&mut self, path: &[u8], reason: &str) {
        self.faults += 1;
        say_aside!("{}: {reason}", shown(path));
    }
}

impl Saved for Source<'_> {
    type Tree = Directory;

    fn top(&self) -> &[u8] {
        &self.top
    }

    fn listings(&self) -> &BTreeMap<Vec<u8>, Listing> {
        &self.listings
    }

    fn record(&self, offset: u64) -> anyhow::Result<Record> {
        records::read_at(&self.records, offset).context("cannot read the backup's manifest; check its disk")
    }

    fn contains(&self, path: &[u8]) -> bool {
        self.paths.binary_search(&self.hasher.hash_one(path)).is_ok()
    }

    fn shared_digest(&self, record: &Record) -> Option<Digest> {
        let digest = record
            .digest
            .filter(|_| record.version.size > UNSHARED_BYTES_MAX)?;
        let first = self
            .digests
            .partition_point(|other| *other < beginning_of(&digest));
        (self.digests.get(first + 1) == Some(&beginning_of(&digest))).then_some(digest)
    }

    fn directory(&self, path: &[u8]) -> Option<Details> {
        let selected = self.listings.get(path).and_then(|listing| listing.own);
        let record = match selected.or(self.others.get(path).copied()) {
            Some(offset) => self.record(offset).ok(),
            None if self.has_manifest => None,
            None => self.describe(path).ok()?,
        };
        let record = record.filter(|record| record.version.kind == FileKind::Directory)?;
        Some(record.details)
    }

    fn read_digest(&self, path: &[u8]) -> io::Result<Digest> {
        digest::of_file(&open_own(&self.files.place(path)?)?)
    }

    fn files(&self) -> &Directory {
        &self.files
    }

    fn omissions(&self) -> &Omissions {
        &self.generation.omissions
    }

    fn settings(&self) -> Option<&SavedSettings> {
        self.settings.as_ref()
    }
}

fn beginning_of(digest: &Digest) -> u64 {
    u64::from_le_bytes(digest.as_chunks().0[0])
}

fn is_special(kind: FileKind) -> bool {
    ![FileKind::File, FileKind::Directory, FileKind::Symlink].contains(&kind)
}

/// The side file of a backup, with an index in memory.
#[derive(Default)]
struct SideFile {
    file: Option<File>,
    /// The offset and length of the last line for each hash of a path.
    lines: HashMap<u64, (u64, usize)>,
    hasher: RandomState,
    /// For each directory, the names of its special files, which may exist only here.
    special: HashMap<Vec<u8>, Vec<Vec<u8>>>,
    corrupt_lines: u64,
}

impl SideFile {
    fn open(path: &Path) -> io::Result<SideFile> {
        let mut side = SideFile::default();
        let mut offset = 0;
        let file = if_exists(File::open(path))?;
        for line in file.iter().flat_map(|file| BufReader::new(file).split(b'\n')) {
            let line = line?;
            match side_file::parse(&line) {
                Some((path, saved)) => {
                    side.lines
                        .insert(side.hasher.hash_one(&path[..]), (offset, line.len()));
                    if saved.is_some_and(|(kind, _)| is_special(kind)) {
                        let (parent, name) = split(&path);
                        side.special
                            .entry(parent.to_vec())
                            .or_default()
                            .push(name.to_vec());
                    }
                }
                None => side.corrupt_lines += u64::from(!line.is_empty()),
            }
            offset += line.len() as u64 + 1;
        }
        Ok(SideFile { file, ..side })
    }

    fn get(&self, path: &[u8]) -> Option<(FileKind, Details)> {
        let (offset, length) = *self.lines.get(&self.hasher.hash_one(path))?;
        let mut line = vec![0; length];
        self.file.as_ref()?.read_exact_at(&mut line, offset).ok()?;
        side_file::parse(&line).filter(|(found, _)| found == path)?.1
    }
}
