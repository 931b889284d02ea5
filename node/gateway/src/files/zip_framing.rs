//! Produces the bytes that surround the files of an uncompressed ZIP archive. The caller sends the files'
//! data without copying it.
//!
//! Invariants:
//! - Only [`ZipFraming::finish`] returns the index (the central directory), without which readers reject an
//!   archive.
//! - The index stays in memory until then. Its size is limited for each archive, and by the node's memory
//!   budget.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::io::{self, Write};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use jiff::tz::Offset;
use parking_lot::Mutex;
use quorumfs_proto::{Attributes, FileKind};
use zip::write::{FullFileOptions, StreamWriter};
use zip::{CompressionMethod, DateTime, ZIP64_BYTES_THR, ZipWriter};

use super::budget::Reservation;

/// The maximum memory of one archive's index: about 170,000 entries with paths of 80 bytes.
const INDEX_BYTES_MAX: usize = 128 << 20;
/// An upper bound on the memory of an entry, without its path: its record and its encoding, in vectors that
/// may be half empty.
const ENTRY_BYTES: usize = 512;
/// The extra field that has the modification time in UTC. The standard field has no time zone, and a
/// precision of 2 s.
const EXTENDED_TIMESTAMP: u16 = 0x5455;

/// An archive that is being written.
pub(crate) struct ZipFraming {
    writer: ZipWriter<StreamWriter<Output>>,
    output: Output,
    memory: Reservation,
    index_bytes: usize,
    /// The names with a percent sign, which may stem from [`portable`] or from a user.
    ambiguous: HashSet<String>,
}

/// Keeps what is written during [`Output::capture`]. It discards the rest: file data, and the index that a
/// dropped writer emits.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Option<Vec<u8>>>>);

impl Output {
    fn capture<T>(&self, write: impl FnOnce() -> zip::result::ZipResult<T>) -> anyhow::Result<Vec<u8>> {
        *self.0.lock() = Some(Vec::new());
        let result = write();
        let captured = self.0.lock().take();
        result?;
        Ok(captured.unwrap_or_default())
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(captured) = &mut *self.0.lock() {
            captured.extend_from_slice(bytes);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The end of an archive, which keeps its share of the budget until it has been sent.
struct Index {
    bytes: Vec<u8>,
    _memory: Reservation,
}

impl AsRef<[u8]> for Index {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ZipFraming {
    /// Begins an archive whose index grows `memory`.
    pub(crate) fn new(memory: Reservation) -> ZipFraming {
        let output = Output::default();
        ZipFraming {
            writer: ZipWriter::new_stream(output.clone()),
            output,
            memory,
            index_bytes: 0,
            ambiguous: HashSet::new(),
        }
    }

    /// Returns the bytes that end the previous entry and begin this one. `target` is that of a symbolic link.
    pub(crate) fn head(
        &mut self,
        path: &[u8],
        of: &Attributes,
        target: Option<&[u8]>,
    ) -> anyhow::Result<Bytes> {
        let mut name = portable(path);
        if name.contains('%') {
            while !self.ambiguous.insert(name.clone()) {
                name.push('~');
            }
            self.reserve(ENTRY_BYTES / 8 + name.len())?;
        }
        self.reserve(ENTRY_BYTES + 3 * name.len())?;
        let seconds = of.mtime.seconds.clamp(0, u32::MAX.into());
        let civil = Offset::UTC.to_datetime(jiff::Timestamp::from_second(seconds)?);
        let mut options = FullFileOptions::default()
            .compression_method(CompressionMethod::Stored)
            .unix_permissions(of.mode.into())
            .last_modified_time(DateTime::try_from(civil).unwrap_or_default())
            .large_file(of.kind == FileKind::File && of.size >= ZIP64_BYTES_THR);
        // The first byte says that only the modification time follows.
        let time = [&[1][..], &(seconds as u32).to_le_bytes()].concat();
        options.add_extra_field(EXTENDED_TIMESTAMP, time, false)?;
        let head = self.output.capture(|| match target {
            Some(target) => self.writer.add_symlink(name, portable(target), options),
            None if of.kind == FileKind::Directory => self.writer.add_directory(name, options),
            None => self.writer.start_file(name, options),
        });
        Ok(head?.into())
    }

    /// Adds `data`, which the caller sends, to the size and the checksum of the current file.
    pub(crate) fn count(&mut self, data: &[u8]) -> io::Result<()> {
        self.writer.write_all(data)
    }

    /// Returns the end of the archive.
    pub(crate) fn finish(self) -> anyhow::Result<Bytes> {
        let bytes = self.output.capture(|| self.writer.finish())?;
        Ok(Bytes::from_owner(Index {
            bytes,
            _memory: self.memory,
        }))
    }

    /// Never waits, because the other archives may be arbitrarily slow, or be waiting too.
    fn reserve(&mut self, bytes: usize) -> anyhow::Result<()> {
        ensure!(
            self.index_bytes + bytes <= INDEX_BYTES_MAX,
            "the directory has too many entries for a ZIP archive; download it as tar"
        );
        self.memory
            .grow_to(self.index_bytes + bytes)
            .context("there is no memory for the index of a ZIP archive; try again later, or use tar")?;
        self.index_bytes += bytes;
        Ok(())
    }
}

/// Percent-encodes the bytes that are not UTF-8, and backslashes, at which Windows would split a name.
fn portable(path: &[u8]) -> String {
    let mut text = String::new();
    for chunk in path.utf8_chunks() {
        text += &chunk.valid().replace('\\', "%5C");
        for byte in chunk.invalid() {
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}
