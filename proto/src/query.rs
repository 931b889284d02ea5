//! Queries read metadata. They change nothing and need no request id.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attributes::{Attributes, FileKind};
use crate::chunk::Extent;
use crate::durability::{Durability, WriteBackSettings};
use crate::ids::InodeNumber;
use crate::lock::FileLocks;
use crate::name::{Name, SymlinkTarget, XattrName};
use crate::path_lock::LockedPath;
use crate::quota::Quota;
use crate::snapshot::{DeletedEntries, SnapshotList, Version};

/// A query. The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Asks for the inode with this name: [`Reply::Attributes`].
    Lookup {
        /// Inode number of the directory.
        parent: InodeNumber,
        /// Name of the entry.
        name: Name,
    },
    /// Asks for the attributes of an inode: [`Reply::Attributes`].
    Attributes {
        /// Number of the inode.
        inode: InodeNumber,
    },
    /// Asks for the inode at this path (symbolic links are not followed): [`Reply::Attributes`].
    Resolve {
        /// The directory where the path begins.
        from: InodeNumber,
        /// The names, outermost first; empty means `from` itself.
        path: Vec<Name>,
    },
    /// Asks for entries of a directory in the order of their cookies: [`Reply::Entries`].
    ReadDirectory {
        /// Inode number of the directory.
        inode: InodeNumber,
        /// Entries after this cookie; 0 for the first.
        after: u64,
        /// Approximate size of the answer; at most [`crate::limits::DIRECTORY_REPLY_BYTES_MAX`].
        bytes_max: u32,
        /// Whether each entry comes with its attributes.
        detail: EntryDetail,
    },
    /// Asks for the target of a symbolic link: [`Reply::Target`].
    ReadLink {
        /// Inode number of the link.
        inode: InodeNumber,
    },
    /// Asks for the value of an extended attribute: [`Reply::XattrValue`].
    GetXattr {
        /// Number of the inode.
        inode: InodeNumber,
        /// The attribute's name.
        name: XattrName,
    },
    /// Asks for the names of all extended attributes: [`Reply::XattrNames`].
    ListXattrs {
        /// Number of the inode.
        inode: InodeNumber,
    },
    /// Asks for the extents of a file, and its attributes at the same moment: [`Reply::Extents`].
    Extents {
        /// Inode number of the file.
        inode: InodeNumber,
        /// Start of the range in the file. An extent that begins before it and ends after it is included, whole.
        from: u64,
        /// End of the range (exclusive).
        to: u64,
        /// Most extents in the answer; never more than [`crate::limits::EXTENTS_REPLY_MAX`].
        extents_max: u32,
    },
    /// Asks for the space and the counts of the cluster: [`Reply::Space`].
    Space,
    /// Asks for the locks on a file: [`Reply::Locks`].
    Locks {
        /// Inode number of the file.
        inode: InodeNumber,
    },
    /// Asks for the quotas towards which an inode counts, the innermost first; those of a directory begin with its own, if
    /// it has one: [`Reply::Quotas`].
    Quotas {
        /// Number of the inode.
        inode: InodeNumber,
    },
    /// Asks for the locks on a path and below it, and those that cover it from above: [`Reply::PathLocks`].
    PathLocks {
        /// Names from the root.
        path: Vec<Name>,
    },
    /// Asks about the snapshots. No lease covers the answer.
    Past(PastQuery),
    /// Asks for the durability of mounts that do not choose one: [`Reply::Durability`].
    Durability,
    /// Asks for the settings for deferred changes: [`Reply::WriteBack`].
    WriteBack,
}

/// A query about all snapshots. The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PastQuery {
    /// Asks which there are: [`Reply::Snapshots`].
    List,
    /// Asks what a path was in each: [`Reply::Versions`].
    Versions {
        /// Names from the root.
        path: Vec<Name>,
        /// So many of them lead to the outermost directory whose snapshots may be seen.
        depth_min: u16,
    },
    /// Asks for the names that this directory has lost: [`Reply::Deleted`].
    Deleted(InodeNumber),
}

/// The detail of the entries of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryDetail {
    /// Name, number and kind.
    Name,
    /// Name, number, kind and attributes.
    Attributes,
}

/// The answer to a [`Query`]; each query names its variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The attributes of the inode asked for.
    Attributes(Attributes),
    /// Entries of a directory.
    Entries(DirectoryPage),
    /// The target of a symbolic link.
    Target(SymlinkTarget),
    /// The value of an extended attribute.
    XattrValue(Bytes),
    /// The names of extended attributes.
    XattrNames(Vec<XattrName>),
    /// The extents of a file.
    Extents(ExtentsPage),
    /// Space and counts of the cluster.
    Space(Space),
    /// The locks on a file.
    Locks(FileLocks),
    /// Quotas, the innermost first.
    Quotas(Vec<Quota>),
    /// Locks on paths, those from above first; some may have ended.
    PathLocks(Vec<LockedPath>),
    /// All snapshots.
    Snapshots(SnapshotList),
    /// A path in each snapshot, the newest first.
    Versions(Vec<Version>),
    /// The names that a directory has lost.
    Deleted(DeletedEntries),
    /// The durability of mounts that do not choose one.
    Durability(Durability),
    /// The settings for deferred changes.
    WriteBack(WriteBackSettings),
}

impl Reply {
    /// Returns the attributes that it has of inodes which were found by their names.
    pub fn found(&self) -> impl Iterator<Item = &Attributes> {
        let (one, entries) = match self {
            Reply::Attributes(found) => (Some(found), &[][..]),
            Reply::Entries(page) => (None, &page.entries[..]),
            _ => (None, &[][..]),
        };
        let listed = entries.iter().filter_map(|entry| entry.attributes.as_ref());
        one.into_iter().chain(listed)
    }
}

/// Part of the entries of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryPage {
    /// The entries in the order of their cookies. Entries with equal cookies are never split between two pages.
    pub entries: Vec<DirectoryEntry>,
    /// Whether these entries are the last.
    pub end: bool,
}

/// Part of the extents of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentsPage {
    /// The attributes of the file at the same moment.
    pub attributes: Attributes,
    /// The extents by offset, without overlaps; gaps between them are holes.
    pub extents: Vec<Extent>,
    /// The offset up to which `extents` are complete.
    pub known_to: u64,
}

/// Takes the answer to a query of one type; the answer to another query is returned unchanged.
pub type TakeReply<A> = fn(Reply) -> Result<A, Box<Reply>>;

/// A query with the type of its answer, `A`.
#[derive(Clone, Debug)]
pub struct TypedQuery<A> {
    query: Query,
    take: TakeReply<A>,
}

impl<A> TypedQuery<A> {
    /// Returns the query in the form that is sent.
    pub fn query(&self) -> &Query {
        &self.query
    }

    /// Returns the query in the form that is sent, and the function that takes its answer.
    pub fn into_parts(self) -> (Query, TakeReply<A>) {
        (self.query, self.take)
    }
}

/// Pairs a query with the variant of [`Reply`] that it expects.
macro_rules! typed {
    ($variant:ident, $query:expr) => {
        TypedQuery {
            query: $query,
            take: |reply| match reply {
                Reply::$variant(value) => Ok(value),
                other => Err(Box::new(other)),
            },
        }
    };
}

impl Query {
    /// Returns the inode whose lease covers the answer: the one that is asked about, or the directory of a look-up. `None` if the
    /// answer is of many inodes, or of what no lease keeps true.
    pub fn subject(&self) -> Option<InodeNumber> {
        match self {
            Query::Lookup { parent: inode, .. }
            | Query::Attributes { inode }
            | Query::ReadDirectory { inode, .. }
            | Query::ReadLink { inode }
            | Query::GetXattr { inode, .. }
            | Query::ListXattrs { inode }
            | Query::Extents { inode, .. } => Some(*inode),
            _ => None,
        }
    }

    /// Asks for the durability of mounts that do not choose one.
    pub fn durability() -> TypedQuery<Durability> {
        typed!(Durability, Query::Durability)
    }

    /// Asks for the settings for deferred changes.
    pub fn write_back() -> TypedQuery<WriteBackSettings> {
        typed!(WriteBack, Query::WriteBack)
    }

    /// Asks for all snapshots.
    pub fn snapshots() -> TypedQuery<SnapshotList> {
        typed!(Snapshots, Query::Past(PastQuery::List))
    }

    /// Asks what `path` was in each snapshot; see [`PastQuery::Versions`].
    pub fn versions(path: Vec<Name>, depth_min: u16) -> TypedQuery<Vec<Version>> {
        typed!(Versions, Query::Past(PastQuery::Versions { path, depth_min }))
    }

    /// Asks for the names that `directory` has lost.
    pub fn deleted(directory: InodeNumber) -> TypedQuery<DeletedEntries> {
        typed!(Deleted, Query::Past(PastQuery::Deleted(directory)))
    }

    /// Asks for the attributes of the inode called `name` in `parent`.
    pub fn lookup(parent: InodeNumber, name: Name) -> TypedQuery<Attributes> {
        typed!(Attributes, Query::Lookup { parent, name })
    }

    /// Asks for the attributes of `inode`.
    pub fn attributes(inode: InodeNumber) -> TypedQuery<Attributes> {
        typed!(Attributes, Query::Attributes { inode })
    }

    /// Asks for the attributes of the inode at `path`, starting at `from`. Symbolic links are not followed.
    pub fn resolve(from: InodeNumber, path: Vec<Name>) -> TypedQuery<Attributes> {
        typed!(Attributes, Query::Resolve { from, path })
    }

    /// Asks for the entries of the directory `inode` after the cookie `after` (0 for the first), about `bytes_max`
    /// bytes of them.
    pub fn read_directory(
        inode: InodeNumber,
        after: u64,
        bytes_max: u32,
        detail: EntryDetail,
    ) -> TypedQuery<DirectoryPage> {
        typed!(
            Entries,
            Query::ReadDirectory {
                inode,
                after,
                bytes_max,
                detail,
            }
        )
    }

    /// Asks for the target of the symbolic link `inode`.
    pub fn read_link(inode: InodeNumber) -> TypedQuery<SymlinkTarget> {
        typed!(Target, Query::ReadLink { inode })
    }

    /// Asks for the value of an extended attribute of `inode`.
    pub fn xattr(inode: InodeNumber, name: XattrName) -> TypedQuery<Bytes> {
        typed!(XattrValue, Query::GetXattr { inode, name })
    }

    /// Asks for the names of all extended attributes of `inode`.
    pub fn xattr_names(inode: InodeNumber) -> TypedQuery<Vec<XattrName>> {
        typed!(XattrNames, Query::ListXattrs { inode })
    }

    /// Asks for the extents of the file `inode` between two offsets, at most `extents_max` of them.
    pub fn extents(inode: InodeNumber, from: u64, to: u64, extents_max: u32) -> TypedQuery<ExtentsPage> {
        typed!(
            Extents,
            Query::Extents {
                inode,
                from,
                to,
                extents_max,
            }
        )
    }

    /// Asks for the locks on the file `inode`.
    pub fn locks(inode: InodeNumber) -> TypedQuery<FileLocks> {
        typed!(Locks, Query::Locks { inode })
    }

    /// Asks for the quotas towards which `inode` counts.
    pub fn quotas(inode: InodeNumber) -> TypedQuery<Vec<Quota>> {
        typed!(Quotas, Query::Quotas { inode })
    }

    /// Asks for the locks that concern the path with these names from the root, or anything below it.
    pub fn path_locks(path: Vec<Name>) -> TypedQuery<Vec<LockedPath>> {
        typed!(PathLocks, Query::PathLocks { path })
    }

    /// Asks for the space and the counts of the cluster.
    pub fn space() -> TypedQuery<Space> {
        typed!(Space, Query::Space)
    }
}

/// An entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryEntry {
    /// Name of the entry.
    pub name: Name,
    /// The inode with that name.
    pub inode: InodeNumber,
    /// The kind of the inode.
    pub kind: FileKind,
    /// The position after which a listing continues: 3 to i64::MAX, the same as long as the entry exists.
    pub cookie: u64,
    /// The attributes, if the query asked for them.
    pub attributes: Option<Attributes>,
}

/// The numbers that statfs(2) returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// Bytes of content that the cluster can hold, each counted once.
    pub capacity_bytes: u64,
    /// Bytes of it that are free.
    pub available_bytes: u64,
    /// Inodes in use.
    pub inodes: u64,
}
