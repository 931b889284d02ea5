//! Writes the lists beside `files`: the manifest, the side file and the S3 metadata.
//!
//! Invariant: the earlier lists stay until [`publish_lists`].

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use quorumfs_local::output::say_aside;
use quorumfs_proto::FileKind;

use crate::description::MANIFEST;
use crate::local::{remove, shown};
use crate::manifest::Record;
use crate::records::Writer;
use crate::{s3_list, side_file};

/// The lists are written under [`draft_of`] these names.
const LISTS: [&str; 3] = [MANIFEST, side_file::NAME, s3_list::COMPLETE];

fn draft_of(dir: &Path, list: &str) -> PathBuf {
    dir.join(format!("{list}.new"))
}

/// Replaces the lists in `dir` with their drafts. An empty list is left out.
pub(crate) fn publish_lists(dir: &Path) -> io::Result<()> {
    for list in LISTS {
        let draft = draft_of(dir, list);
        let place = dir.join(list);
        if draft.metadata()?.len() == 0 {
            remove(&draft).and(remove(&place))?;
        } else {
            fs::rename(draft, place)?;
        }
    }
    Ok(())
}

#[derive(Default)]
pub(crate) struct Totals {
    pub(crate) entries: u64,
    pub(crate) files: u64,
    pub(crate) bytes: u64,
    /// The entries that are left out with everything below them, because the disk cannot have their names.
    pub(crate) rejected: Vec<Vec<u8>>,
}

pub(super) struct Lists {
    manifest: Writer,
    side_file: Writer,
    s3_list: Writer,
    totals: Totals,
    has_warned: bool,
}

impl Lists {
    pub(super) fn create(dir: &Path) -> io::Result<Lists> {
        let [manifest, side_file, s3_list] = LISTS.map(|list| Writer::create(&draft_of(dir, list)));
        Ok(Lists {
            manifest: manifest?,
            side_file: side_file?,
            s3_list: s3_list?,
            totals: Totals::default(),
            has_warned: false,
        })
    }

    pub(super) fn add(&mut self, record: &Record) -> io::Result<()> {
        self.totals.entries += 1;
        self.totals.files += u64::from(record.version.kind != FileKind::Directory);
        self.totals.bytes = self.totals.bytes.saturating_add(record.version.size);
        if !record.is_stored {
            let line = side_file::line(&record.path, Some((record.version.kind, &record.details)));
            self.side_file.push_bytes(&line)?;
        }
        if let Some(value) = &record.details.s3
            && !record.path.is_empty()
        {
            self.s3_list
                .push_bytes(s3_list::line(&record.path, value).as_bytes())?;
        }
        self.manifest.push(record)
    }

    pub(super) fn add_rejected(&mut self, path: &[u8], reason: &io::Error) {
        if self.totals.rejected.len() < super::NAMED_MAX {
            say_aside!(
                "skipped {}, because the backup's disk rejects it ({reason}); rename it",
                shown(path)
            );
        }
        self.totals.rejected.push(path.to_vec());
    }

    /// Mentions the side file, once in a run.
    pub(super) fn warn_unless_stored(&mut self, record: &Record) {
        if !record.is_stored && !std::mem::replace(&mut self.has_warned, true) {
            side_file::mention(&shown(&record.path));
        }
    }

    pub(super) fn finish(self) -> io::Result<Totals> {
        for list in [self.manifest, self.side_file, self.s3_list] {
            list.finish()?;
        }
        Ok(self.totals)
    }
}
