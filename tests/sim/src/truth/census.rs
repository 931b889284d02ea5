//! Finds the replicas on a simulated disk that would survive a power failure at this moment.
//!
//! It reads segments as `node/docs/internals/formats.md` describes them, and must not use the node's code or
//! ask a node. It finds the chunks that consist of one [value](crate::content), as each file of the
//! [user](super::user) does.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_machines::{DurableFile, Volume};

use super::logs::LogFile;
use crate::content;

const PAGE_BYTES: u64 = 4096;
const HEADER_BYTES: usize = 80;
const ALIGNED_PAYLOAD_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Replica {
    value: u32,
    payload_offset: u64,
    length: u64,
}

/// A byte in the middle of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The inode number of the segment.
    pub file: u64,
    pub offset: u64,
}

#[derive(Default)]
struct Segment {
    version: u64,
    replicas: Vec<Replica>,
    /// Its node has renamed it after a read error, and does not serve it.
    is_quarantined: bool,
}

/// The intact, durable replicas on one disk.
#[derive(Default)]
pub struct Census {
    /// The version of the volume at the last update.
    version: Option<[u64; 3]>,
    /// Keyed by inode number.
    segments: BTreeMap<u64, Segment>,
    logs: BTreeMap<u64, LogFile>,
    /// The values that have been in a segment.
    ever_stored: BTreeSet<u32>,
}

impl Census {
    /// Reads the segments that have changed, and returns whether the replicas have.
    pub fn update(&mut self, volume: &Volume) -> bool {
        let version = Some(volume.version());
        if std::mem::replace(&mut self.version, version) == version {
            return false;
        }
        let mut present = Vec::new();
        let mut has_changed = false;
        let is_root = volume.path().parent().is_none();
        volume.inspect(|file| {
            let name = file.path.file_name().unwrap_or_default();
            if name.as_encoded_bytes().ends_with(b".wal") {
                present.push(file.number);
                return self.logs.entry(file.number).or_default().update(&file);
            }
            let is_quarantined = name.as_encoded_bytes().starts_with(b"unreadable-segment-");
            if !is_quarantined && !name.as_encoded_bytes().starts_with(b"segment-") {
                return;
            }
            present.push(file.number);
            let segment = self.segments.entry(file.number).or_default();
            has_changed |= std::mem::replace(&mut segment.is_quarantined, is_quarantined) != is_quarantined;
            if segment.version != file.version() {
                let replicas = scan(&file, &segment.replicas);
                assert!(
                    replicas.is_empty() || !is_root || file.path.starts_with(crate::nodes::DATA_DIRECTORY),
                    "{} fills the root filesystem in place of an unmounted disk",
                    file.path.display()
                );
                has_changed |= replicas != segment.replicas;
                self.ever_stored
                    .extend(replicas.iter().map(|replica| replica.value));
                *segment = Segment {
                    version: file.version(),
                    replicas,
                    is_quarantined,
                };
            }
        });
        has_changed |= present.len() < self.segments.len() + self.logs.len();
        self.logs.retain(|number, _| present.contains(number));
        self.segments.retain(|number, _| present.contains(number));
        has_changed
    }

    /// Returns the replicas in the segments that are in use, with the inode numbers of those.
    fn replicas(&self) -> impl Iterator<Item = (u64, &Replica)> {
        let used = self
            .segments
            .iter()
            .filter(|(_, segment)| !segment.is_quarantined);
        used.flat_map(|(file, segment)| segment.replicas.iter().map(|replica| (*file, replica)))
    }

    pub fn values(&self) -> impl Iterator<Item = u32> {
        self.replicas().map(|(_, replica)| replica.value)
    }

    /// Returns all values whose bytes exist, even if only in a quarantined segment or in the log.
    pub fn kept_values(&self) -> impl Iterator<Item = u32> {
        let replicas = self.segments.values().flat_map(|segment| &segment.replicas);
        replicas.map(|replica| replica.value).chain(self.logged_values())
    }

    /// Returns a place in each replica of `value`, unless it is so short that it shares that page with other
    /// records.
    pub fn places(&self, value: u32) -> Vec<Place> {
        let replicas = self
            .replicas()
            .filter(|(_, replica)| replica.value == value && replica.length > 2 * PAGE_BYTES);
        Vec::from_iter(replicas.map(|(file, replica)| Place {
            file,
            offset: replica.payload_offset + replica.length / 2,
        }))
    }

    /// Returns the inline data that the log keeps for the chunk store. Once a node has stored it, the log
    /// entry no longer counts.
    pub fn logged_values(&self) -> impl Iterator<Item = u32> {
        let values = self.logs.values().flat_map(|log| &log.values).copied();
        values.filter(|value| !self.ever_stored.contains(value))
    }

    /// Corrupts the replicas of `value`.
    pub fn corrupt(&mut self, volume: &Volume, value: u32) {
        for (number, segment) in &mut self.segments {
            for replica in segment.replicas.extract_if(.., |replica| replica.value == value) {
                volume.corrupt(*number, replica.payload_offset + replica.length / 2);
            }
        }
    }
}

fn number_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..].as_chunks().0[0])
}

/// Returns the replicas in a segment. The payloads of the `known` ones are not compared again.
fn scan(file: &DurableFile<'_>, known: &[Replica]) -> Vec<Replica> {
    let mut replicas = Vec::new();
    let mut next = 0;
    let mut header = [0; HEADER_BYTES];
    while let Some(start) = file.next_data(next) {
        next = start + 8;
        let is_record = file.read(start, &mut header) == HEADER_BYTES
            && (header.starts_with(b"QFSlive1") || header.starts_with(b"QFSdead1"))
            && u64::from(number_at(&header, 36)) * 8 == start;
        if !is_record {
            continue;
        }
        let length = u64::from(number_at(&header, 32));
        let alignment = if length < ALIGNED_PAYLOAD_BYTES {
            1
        } else {
            PAGE_BYTES
        };
        let payload_offset =
            (start + HEADER_BYTES as u64 + 4 * length.div_ceil(PAGE_BYTES)).next_multiple_of(alignment);
        next = (payload_offset + length).next_multiple_of(8);
        let mut first = [0; 8];
        file.read(payload_offset, &mut first);
        let replica = Replica {
            value: number_at(&first, 0),
            payload_offset,
            length,
        };
        let is_intact = || {
            let mut payload = vec![0; length as usize];
            file.read(payload_offset, &mut payload);
            length >= 8 && payload == content::of(replica.value, payload.len())
        };
        if header.starts_with(b"QFSlive1")
            && u64::from(number_at(&first, 4)) == length
            && file.is_durable(start..payload_offset + length)
            && (known.contains(&replica) || is_intact())
        {
            replicas.push(replica);
        }
    }
    replicas
}
