//! Buffers the data of write requests until the filesystem can accept it.
//!
//! The mount must read a request to learn that it is a write, and from then on it owns the data. Blocking the
//! reading thread would stall all later requests and make the caller unkillable. So the first
//! [`WAITING_BYTES_MAX`] bytes wait in memory, and the rest spills to an unnamed file on a local disk.
//!
//! - Memory use is bounded for any number of writers, and no thread waits for space. Blocked writers cannot
//!   send more, so their number bounds the file, as does [`FILE_BYTES_MAX`].
//! - If the file is unavailable or full, the data stays in memory beyond the limit, and one warning is
//!   logged.
//! - A slot of the file belongs to one [`Payload`] until that payload is dropped.
//! - The file is opened before mounting and never on a FUSE filesystem, so this process never waits for its
//!   own mount.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Once};

use bytes::Bytes;
use nix::sys::statfs::{FsType, fstatfs};
use parking_lot::Mutex;
use quorumfs_proto::FsError;
use quorumfs_proto::chunk_buffer::copy_of;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum size of the payloads in memory: 1 MiB each for enough writers to saturate any connection.
pub const WAITING_BYTES_MAX: usize = 32 << 20;
/// Maximum size of the spill file, enough for thousands of concurrently blocked 1 MiB writes.
const FILE_BYTES_MAX: u64 = 8 << 30;
/// A write request contains at most one chunk.
const SLOT_BYTES: u64 = CHUNK_BYTES_MAX as u64;

/// Candidate directories for the spill file. Memory, network and FUSE filesystems are skipped.
const DIRECTORIES: [&str; 3] = ["/var/tmp", "/var/cache", "/tmp"];
const TMPFS: FsType = FsType(0x0102_1994);
const RAMFS: FsType = FsType(0x8584_58f6_u32 as _);
const FUSE: FsType = FsType(0x6573_5546);
const NFS: FsType = FsType(0x6969);
const CIFS: FsType = FsType(0xff53_4d42_u32 as _);

/// The payloads that are waiting.
#[derive(Debug)]
pub struct WaitingPayloads {
    memory: Arc<Semaphore>,
    file: Option<Arc<Slots>>,
    /// Whether the warning about exceeding the memory limit has been logged.
    reported: Once,
}

impl WaitingPayloads {
    pub fn new() -> WaitingPayloads {
        WaitingPayloads::bounded(
            WAITING_BYTES_MAX,
            DIRECTORIES
                .iter()
                .find_map(|directory| open(Path::new(directory))),
        )
    }

    fn bounded(memory_bytes_max: usize, file: Option<File>) -> WaitingPayloads {
        WaitingPayloads {
            memory: Arc::new(Semaphore::new(memory_bytes_max)),
            file: file.map(|file| {
                Arc::new(Slots {
                    file,
                    state: Mutex::default(),
                })
            }),
            reported: Once::new(),
        }
    }

    /// Stores a request's bytes; never waits for other requests.
    pub fn take(&self, data: &[u8]) -> Payload {
        let bytes = data.len() as u32;
        match Arc::clone(&self.memory).try_acquire_many_owned(bytes) {
            Ok(permit) => Payload::Memory(copy_of(data), Some(permit)),
            Err(_) => match self.store_in_file(data) {
                Ok(slot) => Payload::File(slot, bytes, Arc::clone(&self.memory)),
                Err(error) => {
                    self.reported.call_once(|| {
                        tracing::warn!(%error, "pending writes exceed their memory limit because they cannot spill to disk; check /var/tmp");
                    });
                    Payload::Memory(copy_of(data), None)
                }
            },
        }
    }

    fn store_in_file(&self, data: &[u8]) -> io::Result<Slot> {
        let slots = self.file.as_ref().ok_or_else(|| {
            io::Error::other(format!(
                "none of {} is writable and on a local disk",
                DIRECTORIES.join(", ")
            ))
        })?;
        let slot = Slots::take(slots)?;
        slots.file.write_all_at(data, slot.offset())?;
        Ok(slot)
    }
}

/// The bytes of one write request.
#[derive(Debug)]
pub enum Payload {
    /// In memory. The permit is missing if the payload exceeds the limit because it could not be spilled.
    Memory(Bytes, Option<OwnedSemaphorePermit>),
    /// In the spill file, with the length for which it needs permits.
    File(Slot, u32, Arc<Semaphore>),
}

impl Payload {
    /// Returns the data once it fits in memory, in order of arrival. It counts against the limit until the
    /// permit is dropped. Fails with [`FsError::Io`] if the spill file cannot be read.
    pub async fn bytes(self) -> Result<(Bytes, Option<OwnedSemaphorePermit>), FsError> {
        let (slot, length, memory) = match self {
            Payload::Memory(bytes, permit) => return Ok((bytes, permit)),
            Payload::File(slot, length, memory) => (slot, length, memory),
        };
        let permit = memory.acquire_many_owned(length).await.ok();
        let read = quorumfs_runtime::blocking(move || slot.read(length as usize)).await;
        match read.map_err(io::Error::other).flatten() {
            Ok(bytes) => Ok((bytes, permit)),
            Err(error) => {
                tracing::error!(%error, bytes = length, "a write failed because its data cannot be read back from the spill file");
                Err(FsError::Io)
            }
        }
    }
}

/// The spill file, divided into slots of one payload each.
#[derive(Debug)]
struct Slots {
    file: File,
    state: Mutex<Used>,
}

#[derive(Debug, Default)]
struct Used {
    /// The free slots below `end`.
    free: Vec<u64>,
    end: u64,
}

impl Slots {
    fn take(slots: &Arc<Slots>) -> io::Result<Slot> {
        let mut used = slots.state.lock();
        let number = match used.free.pop() {
            Some(number) => number,
            None if used.end < FILE_BYTES_MAX / SLOT_BYTES => {
                used.end += 1;
                used.end - 1
            }
            None => {
                return Err(io::Error::other(format!(
                    "the spill file has reached its limit of {FILE_BYTES_MAX} bytes"
                )));
            }
        };
        Ok(Slot {
            slots: Arc::clone(slots),
            number,
        })
    }
}

/// One slot of the file.
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    number: u64,
}

impl Slot {
    fn offset(&self) -> u64 {
        self.number * SLOT_BYTES
    }

    fn read(&self, length: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; length];
        self.slots.file.read_exact_at(&mut bytes, self.offset())?;
        Ok(Bytes::from(bytes))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut used = self.slots.state.lock();
        used.free.push(self.number);
        if used.free.len() as u64 == used.end {
            *used = Used::default();
            // Under the lock, so no write is in progress. If it fails, the file only keeps its size.
            let _ = self.slots.file.set_len(0);
        }
    }
}

/// Opens an unnamed file in `directory` if that directory is on a local disk.
fn open(directory: &Path) -> Option<File> {
    let file = tempfile::tempfile_in(directory).ok()?;
    let kind = fstatfs(&file).ok()?.filesystem_type();
    (![TMPFS, RAMFS, FUSE, NFS, CIFS].contains(&kind)).then_some(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    const MIB: usize = 1 << 20;

    fn payload(number: u8) -> Vec<u8> {
        vec![number; MIB]
    }

    #[tokio::test]
    async fn excess_payloads_spill_to_disk() {
        let payloads = WaitingPayloads::bounded(2 * MIB, Some(tempfile::tempfile().unwrap()));
        let file = Arc::clone(payloads.file.as_ref().unwrap());
        let mut waiting: Vec<Payload> = (0..5).map(|number| payloads.take(&payload(number))).collect();
        assert_eq!(file.state.lock().end, 3, "two in memory");
        let last = waiting.split_off(2);
        let mut held = Vec::new();
        for (number, payload_taken) in waiting.into_iter().enumerate() {
            let (bytes, permit) = payload_taken.bytes().await.unwrap();
            assert_eq!(bytes, payload(number as u8));
            held.push(permit);
        }
        let mut later = Vec::new();
        for payload_taken in last {
            let mut reading = Box::pin(payload_taken.bytes());
            assert!(reading.as_mut().now_or_never().is_none(), "there is no space");
            later.push(reading);
        }
        for (number, reading) in later.into_iter().enumerate() {
            drop(held.remove(0));
            let (bytes, permit) = reading.await.unwrap();
            assert_eq!(bytes, payload(number as u8 + 2));
            held.push(permit);
        }
        assert_eq!(file.state.lock().end, 0, "nothing waits on disk");
        assert_eq!(file.file.metadata().unwrap().len(), 0);
    }

    #[tokio::test]
    async fn a_dropped_payload_frees_its_slot() {
        let payloads = WaitingPayloads::bounded(MIB, Some(tempfile::tempfile().unwrap()));
        let file = Arc::clone(payloads.file.as_ref().unwrap());
        let first = payloads.take(&payload(1));
        let second = payloads.take(&payload(2));
        let third = payloads.take(&payload(3));
        drop(second);
        assert_eq!(file.state.lock().free, [0]);
        let fourth = payloads.take(&payload(4));
        drop(first);
        let (bytes, _permit) = third.bytes().await.unwrap();
        assert_eq!(bytes, payload(3));
        drop(fourth);
        assert_eq!(file.state.lock().end, 0);
    }

    #[tokio::test]
    async fn without_a_disk_nothing_is_lost() {
        let payloads = WaitingPayloads::bounded(MIB, None);
        let both = [payloads.take(&payload(1)), payloads.take(&payload(2))];
        for (taken, number) in both.into_iter().zip(1..) {
            assert_eq!(taken.bytes().await.unwrap().0, payload(number));
        }
    }
}
