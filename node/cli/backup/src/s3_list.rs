//! Maintains the list of a backup's S3 metadata. Each line has a percent-encoded path, a space, and a value
//! that only nodes decode.
//!
//! Extended attributes would be too small: a value may have 600 KiB, and ext4 stores 4 KiB per file.
//!
//! Invariant: an entry's line is written before the entry, and old lines stay until the end of the stream. An
//! interrupted backup therefore has the metadata of both snapshots.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, BufWriter, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use quorumfs_local::file_errors::if_exists;

pub(super) const COMPLETE: &str = "s3-metadata";
/// The lines of the stream that is being received, after those of its interrupted attempts.
pub(super) const IN_FLIGHT: &str = "s3-metadata.receiving";
const MERGED: &str = "s3-metadata.new";
const IN_PATH: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// The changes that one stream makes to the list.
pub(super) struct S3List {
    dir: PathBuf,
    /// The file [`IN_FLIGHT`], and the offset at which this attempt's lines begin.
    added: Option<(File, u64)>,
    /// The paths whose old lines are outdated, each with whether the lines below it stay. `None` if there is
    /// no old list.
    outdated: Option<HashMap<Vec<u8>, bool>>,
}

impl S3List {
    pub(super) fn new(dir: &Path) -> io::Result<S3List> {
        Ok(S3List {
            dir: dir.to_path_buf(),
            added: None,
            outdated: dir.join(COMPLETE).try_exists()?.then(HashMap::new),
        })
    }

    /// Notes that the stream replaces or removes its path `path`. Only a directory that stays one keeps its
    /// contents.
    pub(super) fn note(&mut self, path: &[u8], keeps_contents: bool, value: Option<&str>) -> io::Result<()> {
        let Some(path) = path.strip_prefix(b"files/") else {
            return Ok(());
        };
        let path = path.strip_suffix(b"/").unwrap_or(path);
        if let Some(outdated) = &mut self.outdated {
            *outdated.entry(path.to_vec()).or_insert(true) &= keeps_contents;
        }
        let Some(value) = value else {
            return Ok(());
        };
        let (file, _) = match &mut self.added {
            Some(added) => added,
            absent => {
                let mut file = open_private(&self.dir.join(IN_FLIGHT))?;
                // An interrupted attempt may have ended within a line.
                file.write_all(b"\n")?;
                let start = file.metadata()?.len();
                absent.insert((file, start))
            }
        };
        file.write_all(line(path, value).as_bytes())
    }

    /// Replaces the list. Repeating the stream after this gives the same list.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        let complete = self.dir.join(COMPLETE);
        let merged = self.dir.join(MERGED);
        if_exists(fs::remove_file(&merged))?;
        if self.added.is_some() || self.outdated.is_some() {
            let mut out = BufWriter::new(open_private(&merged)?);
            for line in lines(&complete)? {
                let line = line?;
                if !self.is_outdated(&parse(&line).0) {
                    out.write_all(&line)?;
                    out.write_all(b"\n")?;
                }
            }
            if let Some((mut added, start)) = self.added.take() {
                added.seek(SeekFrom::Start(start))?;
                io::copy(&mut added, &mut out)?;
            }
            out.into_inner()?.sync_all()?;
            fs::rename(merged, complete)?;
            File::open(&self.dir)?.sync_all()?;
        }
        if_exists(fs::remove_file(self.dir.join(IN_FLIGHT))).map(drop)
    }

    fn is_outdated(&self, path: &[u8]) -> bool {
        self.outdated.as_ref().is_some_and(|outdated| {
            outdated.contains_key(path)
                || (0..path.len()).any(|end| path[end] == b'/' && outdated.get(&path[..end]) == Some(&false))
        })
    }
}

/// Returns the lists of the backup in `dir`, newest first. They need not exist.
pub fn lists_in(dir: &Path) -> [PathBuf; 2] {
    [IN_FLIGHT, COMPLETE].map(|name| dir.join(name))
}

/// Returns the lines of a list that are not empty.
pub fn lines(list: &Path) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>> + use<>> {
    let file = if_exists(File::open(list))?;
    let lines = file
        .into_iter()
        .flat_map(|file| BufReader::new(file).split(b'\n'));
    Ok(lines.filter(|line| !line.as_ref().is_ok_and(Vec::is_empty)))
}

pub(super) fn line(path: &[u8], value: &str) -> String {
    format!(
        "{} {}\n",
        percent_encode(path, IN_PATH),
        percent_encode(value.as_bytes(), CONTROLS)
    )
}

/// Returns the path and the value of a line.
pub fn parse(line: &[u8]) -> (Vec<u8>, &[u8]) {
    let mut fields = line.splitn(2, |byte| *byte == b' ');
    let path = percent_decode(fields.next().unwrap_or_default()).collect();
    (path, fields.next().unwrap_or_default())
}

/// Opens a list for appending. User metadata may contain keys, so only the owner can read it.
fn open_private(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_follows_the_files_through_an_interruption() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let mut list = S3List::new(dir.path()).unwrap();
        for path in ["files/a/b c", "files/a/changed", "files/d/e", "files/de"] {
            list.note(path.as_bytes(), false, Some("old")).unwrap();
        }
        list.finish().unwrap();

        let mut interrupted = S3List::new(dir.path()).unwrap();
        interrupted.note(b"files/purged", false, Some("new")).unwrap();
        let mut list = S3List::new(dir.path()).unwrap();
        list.note(b"files/a", true, None).unwrap();
        list.note(b"files/a/changed", false, None).unwrap();
        list.note(b"files/d", false, None).unwrap();
        list.note(b"files/d", true, Some("new")).unwrap();
        assert_eq!(read(IN_FLIGHT), "\npurged new\n\nd new\n");
        list.finish().unwrap();
        assert_eq!(read(COMPLETE), "a/b%20c old\nde old\nd new\n");
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }
}
