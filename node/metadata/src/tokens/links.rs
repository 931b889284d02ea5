//! The records of share links.
//!
//! From [`quorumfs_proto::level::LINKED_NAMES`] on, a link to a live inode has an [`Anchor`], which refers to
//! the [`LinkedName`] of the last name in its path. Removing that one row ends all links of the name.

use std::time::Duration;

use quorumfs_proto::permissions::Reader;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, SessionId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::identities::Provenance;

/// How long an editor may leave the name of a shared file empty.
const VACANCY_MAX: Duration = Duration::from_secs(5);

/// A share link. Its secret is a signature that every node can compute, so none is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The path when the link was created.
    pub path: Vec<Name>,
    /// The inode that had the path then; `None` for a link that serves whatever has the path.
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

/// Ties a link to a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Anchor {
    /// The directory that has the name.
    pub(crate) directory: InodeNumber,
    /// The [`LinkedName::since`] of that name. With another, it has only been shared again.
    pub(crate) since: u64,
    pub(crate) delivery: Delivery,
}

impl Anchor {
    /// Whether the link goes on, if its name has the record `linked`.
    pub(crate) fn holds(&self, linked: &LinkedName) -> bool {
        self.since == linked.since && (self.delivery == Delivery::Replacements || !linked.is_replaced)
    }
}

/// The files that a link delivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Delivery {
    /// Only the first, as its creator was told by an earlier release.
    OwnInode,
    /// Also those that replace it.
    Replacements,
}

/// A name that has links.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LinkedName {
    /// The log index at which it got the first.
    pub(crate) since: u64,
    /// The number of its anchors.
    pub(crate) links: u32,
    /// The inode that has the name, or had it before the vacancy.
    pub(crate) inode: InodeNumber,
    pub(crate) kind: FileKind,
    /// Whether another inode has ever taken the name.
    pub(crate) is_replaced: bool,
    pub(crate) vacancy: Option<Vacancy>,
    /// The rename that has given it to a private file, which its client perhaps may not read. The links end,
    /// unless that client opens the file at once: LibreOffice sets the mode only after its rename.
    pub(crate) withheld: Option<Act>,
}

/// Whether only its owner may read `file`.
pub(crate) fn is_private(file: &Attributes) -> bool {
    file.mode & 0o044 == 0
}

/// The state of a name whose file was renamed within its directory. It lasts until the name is used again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vacancy {
    /// The new name of the file.
    pub(crate) aside: Name,
    pub(crate) rename: Act,
}

/// The client and the times of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Act {
    pub(crate) editor: Editor,
    /// When its application saw it. A mount may commit operations together that were minutes apart.
    pub(crate) at: Timestamp,
    /// When the leader proposed it. Only the client vouches for `at`.
    pub(crate) logged: Timestamp,
}

impl Act {
    /// Whether `next` may belong to the same save.
    pub(crate) fn is_continued_by(&self, next: &Act) -> bool {
        // The clock of a new leader may be a little behind.
        let are_close = |one: Timestamp, other: Timestamp| {
            one.unix_ns().abs_diff(other.unix_ns()) <= VACANCY_MAX.as_nanos() as u64
        };
        self.editor == next.editor && are_close(self.at, next.at) && are_close(self.logged, next.logged)
    }
}

/// A client that changes names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Editor {
    /// A mount.
    Session(SessionId),
    /// See [`quorumfs_proto::command::Condition::OnBehalfOf`].
    WebDav(u64),
}
