//! The table of last states.

use bytes::Bytes;
use quorumfs_proto::InodeNumber;

use crate::tables::{InodeRecord, LastState, rows};

rows! {
    /// The last states that differ from what the snapshots show.
    LastStates(InodeNumber, LastState),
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
