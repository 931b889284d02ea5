//! The records of share links.

use quorumfs_proto::permissions::Reader;
use quorumfs_proto::{InodeNumber, Name, Timestamp};
use serde::{Deserialize, Serialize};

use crate::identities::Provenance;

/// A share link. Its secret is a signature that every node can compute, so none is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The path when the link was created.
    pub path: Vec<Name>,
    /// The shared inode; `None` for a link that serves whatever has the path.
    pub inode: Option<InodeNumber>,
    /// Who could list the shared directory when the link was created.
    pub readers: Vec<Reader>,
    /// The time of the command that created the link.
    pub created: Timestamp,
    /// The expiry time.
    pub expires: Timestamp,
    /// The credential that has created it, preceded by that one's creators.
    pub provenance: Provenance,
    /// The hash of its password as a PHC string, if it has one.
    pub password: Option<String>,
    /// For an upload link, the number of bytes that it still accepts.
    pub upload_bytes_left: Option<u64>,
    /// When it was last recorded as used.
    pub last_use: Option<Timestamp>,
}
