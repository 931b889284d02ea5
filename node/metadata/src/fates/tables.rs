//! The rows of last states, and of the inodes that have succeeded others.

use bytes::Bytes;
use quorumfs_proto::InodeNumber;

use crate::tables::{InodePlace, InodeRecord, LastState, rows, rows_of_meta};

rows! {
    /// The last states that differ from what the snapshots show.
    LastStates(InodeNumber, LastState),
}

rows_of_meta! {
    /// For the `copy` of a last state, the inode that has this state.
    Predecessors(b"predecessor", InodeNumber, InodeNumber),
    /// For a file with earlier versions, the last name that it has left without leaving its directory.
    VacatedPlaces(b"vacated", InodeNumber, InodePlace),
}

impl LastState {
    pub(super) fn of(record: &InodeRecord, acl: Option<Bytes>) -> LastState {
        LastState {
            kind: record.attributes.kind,
            mode: record.attributes.mode,
            uid: record.attributes.uid,
            gid: record.attributes.gid,
            acl,
            directory: record.directory(),
            copy: None,
        }
    }
}
