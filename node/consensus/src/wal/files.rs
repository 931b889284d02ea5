//! The files of the log: `<sequence>.wal` in one directory, without gaps, and a `reserve`.
//!
//! Invariants:
//! - Only the file with the highest sequence is written to; the others were flushed completely. The final
//!   length of a file is in the [`Start`] record of the next.
//! - A file is used only when its `Start` and its name are on stable storage.
//! - Opening writes the tail of the last file again and flushes it: bytes that a crashed process left in the
//!   page cache are not known to be on disk, and an fsync after a failed one proves nothing. It then begins a
//!   new file. On a full disk it continues in the last one instead, so that a start needs no space.
//! - The reserve is a preallocated file of the same size. When the disk is full it becomes the next log file,
//!   so that commands that free space can still be committed. Later files are small, so that purging one
//!   frees enough space for the next. A part of the disk is left to the metadata, because nothing is purged
//!   until the metadata is flushed. Only a log of one file, which has nothing to purge, may take some of it.
//!
//! A file is preallocated with `fallocate`, or is sparse if the filesystem does not support that. When the
//! writer moves on, it truncates the old file to its used length. The reserve is created as `reserve.new`.
//! The file that is created at startup may use the last free space of the disk.
//!
//! Opening modifies nothing until the whole log has been read. It first checks each file for signs of a newer
//! version. A last file without an intact `Start` was being created, and is removed; if it contains a later
//! batch header, it is corrupt instead. The scan decodes only the ID of an entry, unless the entry is short
//! enough to be a change of the feature level. The log does not open if a file is missing, if a file ends
//! before the length in the next `Start`, or if there is a gap between the purge mark and the first entry.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorumfs_blocks::disk::reserve::FLUSH_MARGIN_BYTES;
use quorumfs_blocks::disk::{Disk, QUOTA_RESERVE_BYTES, within_quota};
use quorumfs_proto::codec;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use serde::{Deserialize, Serialize};

use super::WalError;
use super::frame::{self, BatchWriter, Kind, Scan};
use super::memory::{Appended, EntryLocation, FileInfo, LogMemory};
use crate::types::{LogId, Vote, unknown_feature_level};

/// The first record of each file. It carries over the state of the earlier files, which may be purged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Start {
    /// The length of the previous file.
    pub previous_bytes: u64,
    /// The last vote of the node.
    pub vote: Option<Vote>,
    /// Entries up to this one were purged.
    pub purged: Option<LogId>,
    /// Entries up to this one are committed.
    pub committed: Option<LogId>,
}

impl Start {
    pub fn of(memory: &LogMemory, previous_bytes: u64) -> Start {
        Start {
            previous_bytes,
            vote: memory.vote,
            purged: memory.purged,
            committed: memory.committed,
        }
    }
}

/// The `Start` record is within this many bytes from the beginning of a file.
const START_BYTES_MAX: u64 = 4096;
/// Maximum size of an entry that raises the feature level.
const LEVEL_ENTRY_BYTES_MAX: usize = 64;

/// Size of new files once the reserve is used up and the disk has no space for a full-size file.
const SMALL_FILE_BYTES: u64 = 4 << 20;
/// On a full disk, the last file is continued if it has this much room, which suffices for an election and
/// many sessions.
const CONTINUED_BYTES_MIN: u64 = 64 << 10;
/// Bytes that growth of the log leaves free on the disk for the metadata …
const LEFT_BYTES_MAX: u64 = 64 << 20;
/// … but at most the disk's capacity divided by this number.
const LEFT_PART_OF_CAPACITY: u64 = 32;
/// Under a quota less is left, because the chunk store leaves less too.
const LEFT_BYTES_UNDER_QUOTA: u64 = QUOTA_RESERVE_BYTES / 3;

/// The purpose of a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Growth of the log: some of the disk is left free.
    Growth,
    /// Opening the log: the file may take the last space of the disk.
    Opening,
    /// Growth while a vote waits behind earlier entries. Until the vote is written, openraft neither purges
    /// nor installs a snapshot, so nothing would free space. The file may take the last space too, and is as
    /// small as possible.
    Vote,
}

/// The directory of the log.
#[derive(Clone, Debug)]
pub struct WalDirectory {
    path: PathBuf,
    file_bytes: u64,
}

/// A file that is being written.
#[derive(Debug)]
pub struct OpenFile {
    pub sequence: u64,
    /// Open for reading and writing.
    pub file: Arc<File>,
    /// Position of the next batch.
    pub offset: u64,
    /// Number of allocated bytes.
    pub capacity_bytes: u64,
}

impl OpenFile {
    /// Returns the file's information before it has entries.
    pub fn begun(&self) -> FileInfo {
        FileInfo {
            file: self.file.clone(),
            bytes: self.offset,
            last_index: None,
            entries: 0,
        }
    }
}

/// Disables copy-on-write for new files in `directory` on btrfs. The tail of the log is overwritten
/// repeatedly, and with copy-on-write each overwrite needs new space, so a full disk could not even record a
/// purge. Filesystems without the flag reject it, which is ignored.
fn keep_blocks_in_place(directory: &Path) {
    let Ok(folder) = File::open(directory) else { return };
    if let Ok(flags) = ioctl_getflags(&folder) {
        let _ = ioctl_setflags(&folder, flags | IFlags::NOCOW);
    }
}

impl WalDirectory {
    /// Creates the directory if it does not exist.
    pub fn new(path: &Path, file_bytes: u64) -> Result<WalDirectory, WalError> {
        std::fs::create_dir_all(path).map_err(io_error("create directory", path))?;
        keep_blocks_in_place(path);
        Ok(WalDirectory {
            path: path.to_path_buf(),
            file_bytes,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn file_path(&self, sequence: u64) -> PathBuf {
        self.path.join(format!("{sequence:016x}.wal"))
    }

    fn reserve_path(&self) -> PathBuf {
        self.path.join("reserve")
    }

    /// Makes the names of files durable.
    pub fn sync(&self) -> Result<(), WalError> {
        File::open(&self.path)
            .and_then(|directory| directory.sync_all().map_err(io::Error::other))
            .map_err(io_error("flush directory", &self.path))
    }

    /// Creates file `sequence` with space for at least `bytes_min` after its start.
    ///
    /// # Errors
    /// `ErrorKind::StorageFull` if the disk is full and the reserve is used up.
    pub fn create(
        &self,
        sequence: u64,
        start: &Start,
        bytes_min: u64,
        purpose: Purpose,
    ) -> Result<OpenFile, WalError> {
        let path = self.file_path(sequence);
        let mut batch = BatchWriter::new(sequence, 0, Vec::new());
        batch.encode(Kind::Start, start);
        let batch = batch.finish();
        let needed_bytes = batch.len() as u64 + bytes_min;
        let (file, capacity_bytes) = self
            .allocate_some(&path, needed_bytes, purpose)
            .map_err(io_error("create log file", &path))?;
        if let Err(error) = within_quota(|| file.write_all_at(&batch, 0)) {
            // Preallocation does not guarantee space on some filesystems (ZFS), so the disk may still be
            // full; a later attempt starts again.
            let _ = std::fs::remove_file(&path);
            return Err(io_error("write log file", &path)(error));
        }
        // A failed flush is not retried, whatever the cause. It must not be reported as a full disk, for
        // which writers wait.
        let flushed = file.sync_all().map_err(io::Error::other);
        flushed.map_err(io_error("flush log file", &path))?;
        self.sync()?;
        Ok(OpenFile {
            sequence,
            file: Arc::new(file),
            offset: batch.len() as u64,
            capacity_bytes,
        })
    }

    /// Creates a file at `path`, or moves the reserve there. Returns it with its size, at least
    /// `needed_bytes`.
    fn allocate_some(&self, path: &Path, needed_bytes: u64, purpose: Purpose) -> io::Result<(File, u64)> {
        let is_full = |result: &io::Result<File>| {
            let error = result.as_ref().err();
            error.is_some_and(|error| error.kind() == ErrorKind::StorageFull)
        };
        let whole_bytes = self.file_bytes.max(needed_bytes);
        if purpose == Purpose::Growth {
            Disk::of(&self.path)?.prepare_growth(whole_bytes);
        }
        let whole = self.allocate_leaving_space(path, whole_bytes);
        if !is_full(&whole) {
            return Ok((whole?, whole_bytes));
        }
        if needed_bytes <= self.file_bytes
            && within_quota(|| std::fs::rename(self.reserve_path(), path)).is_ok()
        {
            let reserve = OpenOptions::new().read(true).write(true).open(path)?;
            return Ok((reserve, self.file_bytes));
        }
        let small_bytes = if purpose == Purpose::Vote {
            needed_bytes + CONTINUED_BYTES_MIN
        } else {
            SMALL_FILE_BYTES.min(self.file_bytes).max(needed_bytes)
        };
        let small = match purpose {
            Purpose::Growth if !self.must_take_metadata_space(small_bytes)? => {
                self.allocate_leaving_space(path, small_bytes)
            }
            Purpose::Growth | Purpose::Opening | Purpose::Vote => {
                allocate(&Disk::of(&self.path)?, path, small_bytes)
            }
        };
        Ok((small?, small_bytes))
    }

    /// Whether a file of `bytes` may use the part of the disk that is left to the metadata. If the log has
    /// only one file, no purge can make space for the next, and waiting would keep out all deletions. That
    /// one file can be purged soon afterwards, provided that a flush still fits.
    fn must_take_metadata_space(&self, bytes: u64) -> io::Result<bool> {
        let available_bytes = Disk::of(&self.path)?.space()?.available_bytes;
        Ok(available_bytes >= bytes + FLUSH_MARGIN_BYTES
            && self.sequences().is_ok_and(|sequences| sequences.len() == 1))
    }

    fn allocate_leaving_space(&self, path: &Path, bytes: u64) -> io::Result<File> {
        let disk = Disk::of(&self.path)?;
        if lacks_space(&disk, bytes) {
            return Err(ErrorKind::StorageFull.into());
        }
        allocate(&disk, path, bytes)
    }

    /// Removes file `sequence` durably: if a later file were gone and an earlier one not, opening would fail.
    pub fn remove(&self, sequence: u64) -> Result<(), WalError> {
        let path = self.file_path(sequence);
        within_quota(|| std::fs::remove_file(&path)).map_err(io_error("remove log file", &path))?;
        self.sync()
    }

    /// Whether the reserve exists; creates it if there is space. Called by one thread at a time.
    pub fn ensure_reserve(&self) -> bool {
        let path = self.reserve_path();
        if std::fs::metadata(&path).is_ok_and(|found| found.len() == self.file_bytes) {
            return true;
        }
        let unfinished = self.path.join("reserve.new");
        let made = match std::fs::remove_file(&unfinished) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => self.allocate_leaving_space(&unfinished, self.file_bytes),
        };
        let made = made
            .and_then(|file| file.sync_all())
            .and_then(|()| std::fs::rename(&unfinished, &path));
        made.is_ok() && self.sync().is_ok()
    }

    fn sequences(&self) -> Result<Vec<u64>, WalError> {
        let listing = || -> io::Result<Vec<u64>> {
            let mut found = Vec::new();
            for item in std::fs::read_dir(&self.path)? {
                let name = item?.file_name();
                let Some(digits) = name.to_str().and_then(|name| name.strip_suffix(".wal")) else {
                    continue;
                };
                if digits.len() == 16
                    && let Ok(sequence) = u64::from_str_radix(digits, 16)
                {
                    found.push(sequence);
                }
            }
            found.sort_unstable();
            Ok(found)
        };
        listing().map_err(io_error("list directory", &self.path))
    }

    /// Returns the `Start` record of file `sequence`, if it is intact.
    fn start_of(&self, sequence: u64) -> Result<Option<Start>, WalError> {
        let path = self.file_path(sequence);
        let mut bytes = Vec::new();
        read_front(&path, START_BYTES_MAX, &mut bytes)?;
        let found = frame::scan(&bytes, sequence);
        match found.records.first() {
            Some(record) if record.kind == Kind::Start => codec::decode(record.payload(&bytes))
                .map(Some)
                .map_err(|error| undecodable(&path, error)),
            _ => Ok(None),
        }
    }

    /// Rejects a file written by a newer version, which would otherwise look like an unfinished file.
    fn require_known_version(&self, sequence: u64) -> Result<(), WalError> {
        let path = self.file_path(sequence);
        let mut bytes = Vec::new();
        read_front(&path, START_BYTES_MAX, &mut bytes)?;
        match frame::other_version(&bytes) {
            Some(version) => Err(unknown(&path, format!("format {version}"))),
            None => Ok(()),
        }
    }

    /// Returns the log at `path`, which is empty if there is none. Changes nothing.
    pub fn inspect(path: &Path) -> Result<LogMemory, WalError> {
        let mut memory = LogMemory::new(0);
        if path.exists() {
            let path = path.to_path_buf();
            WalDirectory { path, file_bytes: 0 }.read(&mut memory)?;
        }
        Ok(memory)
    }

    /// Reads all files into `memory`, and returns the file to write. Nothing is changed unless all can be
    /// read.
    pub fn recover(&self, memory: &mut LogMemory) -> Result<OpenFile, WalError> {
        let Ending { tail, unfinished } = self.read(memory)?;
        if let Some(sequence) = unfinished {
            let path = self.file_path(sequence);
            tracing::warn!(file = %path.display(), "removed a log file whose creation was interrupted when the node stopped");
            self.remove(sequence)?;
        }
        if let Some(tail) = &tail {
            let path = self.file_path(tail.sequence);
            let last = tail.rewrite(&path)?;
            let is_full = Disk::of(&self.path).is_ok_and(|disk| lacks_space(&disk, self.file_bytes));
            if is_full && last.capacity_bytes >= last.offset + CONTINUED_BYTES_MIN {
                return Ok(last);
            }
            last.file
                .set_len(tail.end)
                .map_err(io_error("truncate log file", &path))?;
            last.file.sync_all().map_err(io_error("flush log file", &path))?;
        }
        let start = Start::of(memory, tail.as_ref().map_or(0, |tail| tail.end));
        let sequence = tail.as_ref().map_or(1, |tail| tail.sequence + 1);
        let open = match (self.create(sequence, &start, 0, Purpose::Opening), tail) {
            // The writer waits for space, as it does when the disk fills up later.
            (Err(WalError::Io { error, .. }), Some(tail)) if error.kind() == ErrorKind::StorageFull => {
                return Tail {
                    torn_bytes: 0,
                    ..tail
                }
                .rewrite(&self.file_path(sequence - 1));
            }
            (created, _) => created?,
        };
        memory.files.insert(sequence, open.begun());
        Ok(open)
    }

    /// Reads all files into `memory`.
    fn read(&self, memory: &mut LogMemory) -> Result<Ending, WalError> {
        let mut sequences = self.sequences()?;
        let mut ending = Ending::default();
        for &sequence in &sequences {
            self.require_known_version(sequence)?;
        }
        if let Some(&last) = sequences.last()
            && self.start_of(last)?.is_none()
        {
            // The file's creation was interrupted, unless it contains later batches.
            let path = self.file_path(last);
            let bytes = std::fs::read(&path).map_err(io_error("read log file", &path))?;
            if let Some(offset) = frame::scan(&bytes, last).corrupt_below_watermark {
                return Err(corrupt(&path, offset));
            }
            ending.unfinished = sequences.pop();
        }
        for pair in sequences.windows(2) {
            if pair[1] != pair[0] + 1 {
                return Err(WalError::Missing {
                    file: self.file_path(pair[0] + 1),
                });
            }
        }
        // Reuse one buffer, because allocating memory costs more than reading into it.
        let mut bytes = Vec::new();
        for (at, &sequence) in sequences.iter().enumerate() {
            let sealed_bytes = match sequences.get(at + 1) {
                None => None,
                Some(&next) => match self.start_of(next)? {
                    Some(start) => Some(start.previous_bytes),
                    None => return Err(corrupt(&self.file_path(next), 0)),
                },
            };
            let path = self.file_path(sequence);
            read_front(&path, sealed_bytes.unwrap_or(u64::MAX), &mut bytes)?;
            ending.tail = Some(self.replay_file(sequence, &bytes, sealed_bytes, memory)?);
        }
        if let Some(hole) = memory.missing_entry() {
            return Err(WalError::Inconsistent {
                file: self.file_path(sequences.first().copied().unwrap_or(1)),
                reason: format!("entry {hole} is missing and was not purged"),
            });
        }
        Ok(ending)
    }

    /// Replays the `bytes` of file `sequence`, which ends at `sealed_bytes` if it is not the last.
    fn replay_file(
        &self,
        sequence: u64,
        bytes: &[u8],
        sealed_bytes: Option<u64>,
        memory: &mut LogMemory,
    ) -> Result<Tail, WalError> {
        let path = self.file_path(sequence);
        let file = File::open(&path).map_err(io_error("open log file", &path))?;
        let found = frame::scan(bytes, sequence);
        if let Some(kind) = found.unknown_kind {
            return Err(unknown(&path, format!("records of kind {kind}")));
        }
        if let Some(offset) = found.corrupt_below_watermark {
            return Err(corrupt(&path, offset));
        }
        if sealed_bytes.is_some_and(|sealed| found.end as u64 != sealed) {
            return Err(corrupt(&path, found.end));
        }
        memory.files.insert(
            sequence,
            FileInfo {
                file: Arc::new(file),
                bytes: found.end as u64,
                last_index: None,
                entries: 0,
            },
        );
        for record in &found.records {
            let place = EntryLocation {
                file: sequence,
                at: record.place.start as u64,
                bytes: record.place.len() as u32,
            };
            replay(&path, record.kind, record.payload(bytes), place, memory)?;
        }
        Ok(Tail::of(sequence, bytes, &found))
    }
}

fn replay(
    path: &Path,
    kind: Kind,
    payload: &[u8],
    place: EntryLocation,
    memory: &mut LogMemory,
) -> Result<(), WalError> {
    let unreadable = |error| undecodable(path, error);
    match kind {
        Kind::Start => {
            let start: Start = codec::decode(payload).map_err(unreadable)?;
            memory.vote = start.vote;
            memory.committed = start.committed;
            if let Some(purged) = start.purged {
                memory.purge(purged);
            }
        }
        Kind::Entry => {
            // Decode only short entries. Nearly all entries were applied long ago, and decoding them would
            // dominate startup.
            if payload.len() <= LEVEL_ENTRY_BYTES_MAX
                && let Some(level) = unknown_feature_level(&codec::decode(payload).map_err(unreadable)?)
            {
                // The commands that follow would look like corruption.
                return Err(unknown(path, format!("feature level {level}")));
            }
            let log_id = codec::decode_first(payload).map_err(unreadable)?;
            let appended = memory.append(Appended::Found(log_id, place));
            appended.map_err(|reason| inconsistent(path, reason))?;
        }
        Kind::Vote => memory.vote = Some(codec::decode(payload).map_err(unreadable)?),
        Kind::Truncate => memory.truncate_after(codec::decode(payload).map_err(unreadable)?),
        Kind::Purge => memory.purge(codec::decode(payload).map_err(unreadable)?),
        Kind::Committed => memory.committed = Some(codec::decode(payload).map_err(unreadable)?),
    }
    Ok(())
}

/// The end of the log as found at startup.
#[derive(Default)]
struct Ending {
    /// The end of the last valid file.
    tail: Option<Tail>,
    /// A file after it whose creation was interrupted.
    unfinished: Option<u64>,
}

/// The end of a file.
struct Tail {
    sequence: u64,
    last_batch: Vec<u8>,
    end: u64,
    /// The number of bytes after the end that may be part of a further batch.
    torn_bytes: usize,
}

impl Tail {
    fn of(sequence: u64, bytes: &[u8], found: &Scan) -> Tail {
        // Most of a preallocated file may follow, so it is compared by pages.
        static ZEROS: [u8; 4096] = [0; 4096];
        let rest = &bytes[found.end..];
        let last_written = rest
            .chunks(ZEROS.len())
            .rposition(|page| !ZEROS.starts_with(page));
        Tail {
            sequence,
            last_batch: bytes[found.last_batch..found.end].to_vec(),
            end: found.end as u64,
            torn_bytes: last_written.map_or(0, |page| rest.len().min((page + 1) * ZEROS.len())),
        }
    }

    /// Makes the last file durable, and returns it: bytes that were read may never have reached the disk. The
    /// last batch is written again (the earlier ones were flushed before it was begun), a torn part is
    /// zeroed, and the file is flushed.
    fn rewrite(&self, path: &Path) -> Result<OpenFile, WalError> {
        if self.torn_bytes > 0 {
            tracing::warn!(file = %path.display(), offset = self.end, "the log ended in a torn write, which was truncated");
        }
        let file = OpenOptions::new().read(true).write(true).open(path);
        let file = file.map_err(io_error("open log file", path))?;
        let mut bytes = self.last_batch.clone();
        bytes.resize(bytes.len() + self.torn_bytes, 0);
        within_quota(|| file.write_all_at(&bytes, self.end - self.last_batch.len() as u64))
            .map_err(io_error("rewrite log file", path))?;
        file.sync_data().map_err(io_error("flush log file", path))?;
        let found = file.metadata().map_err(io_error("inspect log file", path))?;
        Ok(OpenFile {
            sequence: self.sequence,
            file: Arc::new(file),
            offset: self.end,
            capacity_bytes: found.len(),
        })
    }
}

/// Reads up to `bytes_max` bytes from the start of a file into `bytes`.
fn read_front(path: &Path, bytes_max: u64, bytes: &mut Vec<u8>) -> Result<(), WalError> {
    let read = File::open(path).and_then(|file| {
        let length = file.metadata()?.len().min(bytes_max);
        bytes.resize(length as usize, 0);
        file.read_exact_at(bytes, 0)
    });
    read.map_err(io_error("read log file", path))
}

/// Whether a file of `bytes` would take the space that is left to the metadata. If that is unknown, a failed
/// write tells.
fn lacks_space(disk: &Disk, bytes: u64) -> bool {
    disk.space().is_ok_and(|space| {
        let left_bytes = if space.is_under_quota {
            LEFT_BYTES_UNDER_QUOTA
        } else {
            (space.capacity_bytes / LEFT_PART_OF_CAPACITY).min(LEFT_BYTES_MAX)
        };
        space.available_bytes < bytes + left_bytes
    })
}

/// Creates a file with `bytes` allocated; removes it again if there is no space.
fn allocate(disk: &Disk, path: &Path, bytes: u64) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true).mode(0o600);
    let file = within_quota(|| options.open(path))?;
    if let Err(error) = disk.allocate(&file, bytes) {
        let _ = within_quota(|| std::fs::remove_file(path));
        return Err(error);
    }
    Ok(file)
}

pub fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> WalError {
    let path = path.to_path_buf();
    move |error| WalError::Io { doing, path, error }
}

fn corrupt(file: &Path, offset: usize) -> WalError {
    WalError::CorruptBelowWatermark {
        file: file.to_path_buf(),
        offset: offset as u64,
    }
}

fn unknown(file: &Path, reason: String) -> WalError {
    WalError::UnknownVersion {
        file: file.to_path_buf(),
        reason,
    }
}

fn undecodable(file: &Path, error: codec::DecodeError) -> WalError {
    match error {
        codec::DecodeError::UnknownVersion { found } => unknown(file, format!("encoding {found}")),
        other => inconsistent(file, other),
    }
}

fn inconsistent(file: &Path, reason: impl ToString) -> WalError {
    WalError::Inconsistent {
        file: file.to_path_buf(),
        reason: reason.to_string(),
    }
}
