//! The encoding of keys: their parts in order, with numbers big-endian, so that keys sort like their parts.
//!
//! A part of variable length has no terminator, so it must be the last.

use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{ChunkId, InodeNumber, Lane, MachineId, MountId, Name, SessionId, XattrName};

use crate::tokens::TokenId;

/// A key that is being encoded. Only a long path needs an allocation.
pub(crate) type KeyBytes = smallvec::SmallVec<u8, 512>;

/// A key, or a part of one.
pub(crate) trait Key {
    /// Appends the encoding to `out`.
    fn write(&self, out: &mut KeyBytes);

    /// Decodes a value from the beginning of `rest`, and removes its bytes.
    fn read(rest: &mut &[u8]) -> Option<Self>
    where
        Self: Sized;

    /// Returns the encoding.
    fn to_key(&self) -> Vec<u8> {
        let mut out = KeyBytes::new();
        self.write(&mut out);
        out.to_vec()
    }
}

macro_rules! integer_keys {
    ($($integer:ty),+) => {$(
        impl Key for $integer {
            fn write(&self, out: &mut KeyBytes) {
                out.extend_from_slice_copy(&self.to_be_bytes());
            }

            fn read(rest: &mut &[u8]) -> Option<Self> {
                let (bytes, after) = rest.split_first_chunk()?;
                *rest = after;
                Some(Self::from_be_bytes(*bytes))
            }
        }
    )+};
}

integer_keys!(u16, u32, u64);

/// Implements [`Key`] for structs whose encoding is that of their fields, in the given order.
macro_rules! struct_keys {
    ($($key:ty { $($field:tt),+ },)+) => {$(
        impl Key for $key {
            fn write(&self, out: &mut KeyBytes) {
                $(self.$field.write(out);)+
            }

            fn read(rest: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Key::read(rest)?),+ })
            }
        }
    )+};
}

struct_keys! {
    InodeNumber { 0 },
    Lane { 0 },
    MachineId { 0 },
    MountId { 0 },
    SessionId { 0 },
    SnapshotId { 0 },
    TokenId { 0 },
    ChunkId { session, counter },
    super::DirentKey { directory, cookie, name },
    super::OmissionKey { directory, index },
}

impl Key for () {
    fn write(&self, _: &mut KeyBytes) {}

    fn read(_: &mut &[u8]) -> Option<()> {
        Some(())
    }
}

impl<A: Key, B: Key> Key for (A, B) {
    fn write(&self, out: &mut KeyBytes) {
        self.0.write(out);
        self.1.write(out);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        Some((A::read(rest)?, B::read(rest)?))
    }
}

/// A key that is encoded already, as the bound of a range.
impl Key for [u8] {
    fn write(&self, out: &mut KeyBytes) {
        out.extend_from_slice_copy(self);
    }
}

impl Key for Vec<u8> {
    fn write(&self, out: &mut KeyBytes) {
        out.extend_from_slice_copy(self);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        Some(std::mem::take(rest).to_vec())
    }
}

impl Key for String {
    fn write(&self, out: &mut KeyBytes) {
        out.extend_from_slice_copy(self.as_bytes());
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        String::from_utf8(Vec::<u8>::read(rest)?).ok()
    }
}

impl Key for Name {
    fn write(&self, out: &mut KeyBytes) {
        out.extend_from_slice_copy(self.as_bytes());
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        Name::new(Vec::<u8>::read(rest)?).ok()
    }
}

impl Key for XattrName {
    fn write(&self, out: &mut KeyBytes) {
        out.extend_from_slice_copy(self.as_bytes());
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        XattrName::new(Vec::<u8>::read(rest)?).ok()
    }
}

/// An absolute path with a trailing slash.
impl Key for Vec<Name> {
    fn write(&self, out: &mut KeyBytes) {
        out.push(b'/');
        for name in self {
            name.write(out);
            out.push(b'/');
        }
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        let names = std::mem::take(rest)
            .strip_prefix(b"/")?
            .split_inclusive(|byte| *byte == b'/');
        names
            .map(|name| Name::read(&mut name.strip_suffix(b"/")?))
            .collect()
    }
}

/// Returns the inode with which the key of a row begins.
pub(crate) fn owner(mut key: &[u8]) -> Option<InodeNumber> {
    InodeNumber::read(&mut key)
}
