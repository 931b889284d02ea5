//! Salvages partly unreadable segments: copies their readable records to other segments, and quarantines the files.
//!
//! A quarantined file is renamed but kept, so that its bad sectors are not reused. Unreadable records are missing from the index,
//! so recovery fetches their chunks from other nodes. A file is quarantined only after its readable records are durable
//! elsewhere. If that fails, the next startup tries again.
//!
//! No readable record is lost, with one exception: the scan gives up after too many unreadable pages. The rest of such a file may
//! hold readable records, so it must be kept until other nodes have its chunks.
//!
//! The errors EIO, EUCLEAN, EBADMSG, ENODATA, EILSEQ and EREMOTEIO mean that the medium does not have the data. Quarantined files
//! stay until an administrator removes them, and `/repair/status` lists them. A chunk directory that cannot be listed in five
//! attempts is renamed to `unreadable-content-N` and replaced by an empty one; if there is no other node to fetch the data from, the
//! node refuses to start instead.

use std::fs::File;
use std::path::{Path, PathBuf};

use super::error::ContentError;
use super::quarantine::{Quarantine, Unreadable, set_aside};
use super::record::Mark;
use super::scan::{Tolerance, UNREADABLE_PAGES_MAX, intact_record, readable_records};
use super::store::ContentStore;

/// The result of salvaging one segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Salvaged {
    /// Chunks that were copied.
    pub(super) chunks: u64,
    /// Records that were found, but are partly unreadable or fail their checksums.
    pub(super) lost_records: u64,
    /// Pages that could not be read.
    pub(super) unreadable_pages: u64,
    /// Offset from which the file was not read, because of too many unreadable pages.
    pub(super) unread_from: Option<u64>,
}

impl ContentStore {
    /// Whether the filesystem was found to be read-only. Only a store on its own disk can be in this state.
    pub fn is_read_only(&self) -> bool {
        self.writer.fault.is_read_only()
    }

    /// Like [`ContentStore::is_read_only`], but first tries to open the marker for writing. If the filesystem is read-only, the marker
    /// is dropped from the page cache, so that reading it tests the device. Blocks.
    pub fn detect_read_only(&self) -> bool {
        self.writer.fault.detect_read_only()
    }

    /// Copies the readable records of each of `unreadable`, and quarantines the files. Blocks.
    pub(super) fn salvage_all(&self, unreadable: Vec<Unreadable>) -> Result<Quarantine, ContentError> {
        let mut set_aside = Quarantine::default();
        for Unreadable { path, salt, error } in unreadable {
            match self.salvage(&path, salt) {
                Ok((salvaged, aside)) => {
                    set_aside.files += 1;
                    set_aside.partly_read += u64::from(salvaged.unread_from.is_some());
                    let advice = match salvaged.unread_from {
                        None => String::from("all of it was read: remove the file"),
                        Some(offset) => format!(
                            "it was not read beyond offset {offset}, where readable chunks may be: keep \
                             the file until no chunk is missing"
                        ),
                    };
                    tracing::error!(
                        %error,
                        chunks = salvaged.chunks,
                        lost_records = salvaged.lost_records,
                        unreadable_pages = salvaged.unreadable_pages,
                        set_aside = %aside.display(),
                        "a segment of the chunk store is partly unreadable; its readable chunks were copied, the others are fetched from \
                         other nodes. The disk is failing; {advice}"
                    );
                }
                Err(failed @ ContentError::Fatal { .. }) => return Err(failed),
                Err(failed) => tracing::error!(
                    %error,
                    %failed,
                    path = %path.display(),
                    "a segment of the chunk store is partly unreadable, and its readable chunks cannot be copied; it is not used, and tried \
                     again at the next start"
                ),
            }
        }
        Ok(set_aside)
    }

    fn salvage(&self, path: &Path, salt: u64) -> Result<(Salvaged, PathBuf), ContentError> {
        let mut salvaged = Salvaged::default();
        match File::open(path).and_then(|file| Ok((file.metadata()?.len(), file))) {
            Ok((file_bytes, file)) => self.copy_readable(&file, file_bytes, salt, &mut salvaged)?,
            Err(source) => {
                let failed = ContentError::io("open", path, source);
                if !failed.is_corruption() {
                    return Err(failed);
                }
            }
        }
        let aside = set_aside(path)?;
        self.writer
            .fault
            .flush_directory(&self.writer.folder, &self.writer.directory)?;
        Ok((salvaged, aside))
    }

    /// Writes the live, intact records of `file` to the active segment; they are on disk when this returns.
    fn copy_readable(
        &self,
        file: &File,
        file_bytes: u64,
        salt: u64,
        salvaged: &mut Salvaged,
    ) -> Result<(), ContentError> {
        let mut tolerance = Tolerance::pages(UNREADABLE_PAGES_MAX);
        let records = readable_records(file, salt, file_bytes, &mut tolerance)
            .map_err(|source| ContentError::io("scan a segment in", &self.writer.directory, source))?;
        salvaged.unreadable_pages = tolerance.unreadable_pages();
        salvaged.unread_from = tolerance.gave_up_at();
        for header in records {
            if header.mark == Mark::Dead || self.contains(header.id) {
                continue;
            }
            match intact_record(file, &header, salt) {
                Some(chunk) => {
                    self.append(&chunk)?;
                    salvaged.chunks += 1;
                }
                None => salvaged.lost_records += 1,
            }
        }
        self.sync()
    }
}
