//! Salvages partly unreadable segments: copies their readable records to other segments, and quarantines the
//! files.
//!
//! A quarantined file is renamed but kept, so that its bad sectors are not reused. Unreadable records are
//! missing from the index, so recovery fetches their chunks from other nodes. A file is quarantined only
//! after its readable records are durable elsewhere. If that fails, the next startup tries again.
//!
//! The scan gives up after too many unreadable pages, and a disk may read a page later that it cannot read
//! now. So quarantined files are searched again for the chunks that no node has.
//!
//! The errors EIO, EUCLEAN, EBADMSG, ENODATA, EILSEQ and EREMOTEIO mean that the medium does not have the
//! data. Quarantined files stay until an administrator removes them, and `/repair/status` lists them. A chunk
//! directory that cannot be listed in five attempts is renamed to `unreadable-content-N` and replaced by an
//! empty one; if there is no other node to fetch the data from, the node refuses to start instead.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use quorumfs_blocks::is_medium_error;
use quorumfs_proto::ChunkId;

use super::error::{ContentError, cannot};
use super::quarantine::{Unreadable, quarantined_segments, set_aside};
use super::record::Mark;
use super::scan::{Readable, UNREADABLE_PAGES_MAX, intact_record, readable_records};
use super::store::{ContentStore, OpenReport};

/// The result of copying the readable records of a file.
#[derive(Default)]
struct Salvaged {
    readable: Readable,
    chunks: u64,
    lost_records: u64,
}

impl ContentStore {
    /// Searches the quarantined files for the `lost` chunks, and stores those that are readable now. Returns
    /// their number. Blocks.
    pub fn salvage_again(&self, lost: &BTreeSet<ChunkId>) -> Result<u64, ContentError> {
        let mut chunks = 0;
        for (path, salt) in quarantined_segments(self.directory()) {
            chunks += self.copy_readable(&path, salt, &|id| lost.contains(&id))?.chunks;
        }
        Ok(chunks)
    }

    /// Stores the readable records of the file at `path` that are `wanted` and missing, and flushes them.
    fn copy_readable(
        &self,
        path: &Path,
        salt: u64,
        wanted: &dyn Fn(ChunkId) -> bool,
    ) -> Result<Salvaged, ContentError> {
        let mut done = Salvaged::default();
        let (file_bytes, file) = match File::open(path).and_then(|file| Ok((file.metadata()?.len(), file))) {
            Ok(opened) => opened,
            Err(source) if is_medium_error(&source) => return Ok(done),
            Err(source) => return Err(ContentError::io("open", path, source)),
        };
        done.readable = readable_records(&file, salt, file_bytes, UNREADABLE_PAGES_MAX)
            .map_err(cannot("scan a segment in", self.directory()))?;
        for header in &done.readable.records {
            if header.mark == Mark::Dead || self.contains(header.id) || !wanted(header.id) {
                continue;
            }
            self.writer.fault.count_step();
            if let Ok(Some((_, chunk))) = intact_record(&file, header.layout, salt) {
                self.append(&chunk)?;
                done.chunks += 1;
            } else {
                done.lost_records += 1;
            }
        }
        self.sync()?;
        Ok(done)
    }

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
        let Salvaged {
            readable,
            chunks,
            lost_records,
        } = self.copy_readable(path, salt, &|_| true)?;
        let aside = set_aside(path)?;
        self.writer.flush_directory()?;

        report.unreadable_segments += 1;
        report.partly_read_segments += u64::from(readable.gave_up_at.is_some());
        tracing::error!(
            %error,
            chunks,
            lost_records,
            unreadable_pages = readable.unreadable_pages,
            set_aside = %aside.display(),
            "a segment of the chunk store is partly unreadable; its readable chunks were copied, the others are fetched from \
             other nodes. The disk is failing; keep the file until no chunk is missing"
        );
        Ok(())
    }
}
