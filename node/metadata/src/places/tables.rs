//! The rows of places, besides the one in each inode's record.

use bytes::Bytes;
use quorumfs_proto::InodeNumber;

use crate::tables::{rows, rows_of_meta};

/// A directory and a cookie, which begin the key of an entry.
pub(crate) type Slot = (InodeNumber, u64);

rows! {
    /// The places of hard links that are not in their file's record: (file, slot).
    FurtherPlaces((InodeNumber, Slot), ()),
}

rows_of_meta! {
    /// The key of the last entry that the filling has visited, or `None` once it is complete. Absent before
    /// it begins.
    PlacesFilled(b"places", (), Option<Bytes>),
}
