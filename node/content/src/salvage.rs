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
use std::path::Path;

use quorumfs_blocks::is_medium_error;

use super::error::{ContentError, cannot};
use super::quarantine::{Unreadable, set_aside};
use super::record::Mark;
use super::scan::{Readable, UNREADABLE_PAGES_MAX, intact_record, readable_records};
use super::store::{ContentStore, OpenReport};

impl ContentStore {
    /// Copies the readable records of each of `unreadable`, and quarantines the files. Blocks.
    pub(super) fn salvage_all(
        &self,
        unreadable: Vec<Unreadable>,
        report: &mut OpenReport,
    ) -> Result<(), ContentError> {
        for Unreadable { path, salt, error } in unreadable {
            match self.salvage(&path, salt, &error, report) {
                Ok(()) => {}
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
        Ok(())
    }

    /// Salvages the segment at `path`, which could not be opened because of `error`.
    fn salvage(
        &self,
        path: &Path,
        salt: u64,
        error: &ContentError,
        report: &mut OpenReport,
    ) -> Result<(), ContentError> {
        let mut readable = Readable::default();
        let (mut chunks, mut lost_records) = (0u64, 0u64);
        match File::open(path).and_then(|file| Ok((file.metadata()?.len(), file))) {
            Ok((file_bytes, file)) => {
                readable = readable_records(&file, salt, file_bytes, UNREADABLE_PAGES_MAX)
                    .map_err(cannot("scan a segment in", self.directory()))?;
                for header in &readable.records {
                    if header.mark == Mark::Dead || self.contains(header.id) {
                        continue;
                    }
                    if let Ok(Some((_, chunk))) = intact_record(&file, header.layout, salt) {
                        self.append(&chunk)?;
                        chunks += 1;
                    } else {
                        lost_records += 1;
                    }
                }
                self.sync()?;
            }
            Err(source) if is_medium_error(&source) => {}
            Err(source) => return Err(ContentError::io("open", path, source)),
        }
        let aside = set_aside(path)?;
        self.writer.flush_directory()?;

        report.unreadable_segments += 1;
        report.partly_read_segments += u64::from(readable.gave_up_at.is_some());
        let advice = match readable.gave_up_at {
            None => String::from("all of it was read: remove the file"),
            Some(offset) => format!(
                "it was not read beyond offset {offset}, where readable chunks may be: keep \
                 the file until no chunk is missing"
            ),
        };
        tracing::error!(
            %error,
            chunks,
            lost_records,
            unreadable_pages = readable.unreadable_pages,
            set_aside = %aside.display(),
            "a segment of the chunk store is partly unreadable; its readable chunks were copied, the others are fetched from \
             other nodes. The disk is failing; {advice}"
        );
        Ok(())
    }
}
