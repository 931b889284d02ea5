//! Queries read metadata. They change nothing and need no request ID.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attributes::{Attributes, FileKind};
use crate::chunk::Extent;
use crate::durability::{Durability, WriteBackSettings};
use crate::fate::Fate;
use crate::ids::{InodeNumber, SessionId};
use crate::journal::{JournalPage, JournalQuery};
use crate::key_listing::{KeyPage, KeyQuery, KeyReader};
use crate::lock::FileLocks;
use crate::name::{Name, SymlinkTarget, XattrName};
use crate::object::{ObjectDetail, ObjectLookup};
use crate::omission::{OmissionList, PurgePreview};
use crate::path_lock::LockedPath;
use crate::quota::Quota;
use crate::settings::ClusterSettings;
use crate::snapshot::{DeletedEntries, FormerVersion, SnapshotDetails, SnapshotId, SnapshotList, Version};

/// A query. The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Requests the inode with this name: [`Reply::Attributes`].
    Lookup {
        /// Inode number of the directory.
        parent: InodeNumber,
        /// Name of the entry.
        name: Name,
    },
    /// Requests the attributes of an inode: [`Reply::Attributes`].
    Attributes {
        /// The inode number.
        inode: InodeNumber,
    },
    /// Requests the inode at this path (symbolic links are not followed): [`Reply::Attributes`].
    Resolve {
        /// The directory where the path begins.
        from: InodeNumber,
        /// The names, outermost first; empty means `from` itself.
        path: Vec<Name>,
    },
    /// Requests entries of a directory in the order of their cookies: [`Reply::Entries`].
    ReadDirectory {
        /// Inode number of the directory.
        inode: InodeNumber,
        /// Entries after this cookie; 0 for the first.
        after: u64,
        /// Approximate size of the reply; at most [`crate::limits::DIRECTORY_REPLY_BYTES_MAX`].
        bytes_max: u32,
        /// Whether each entry comes with its attributes.
        detail: EntryDetail,
    },
    /// Requests the target of a symbolic link: [`Reply::Target`].
    ReadLink {
        /// Inode number of the link.
        inode: InodeNumber,
    },
    /// Requests the value of an extended attribute: [`Reply::XattrValue`].
    GetXattr {
        /// The inode number.
        inode: InodeNumber,
        /// The attribute's name.
        name: XattrName,
    },
    /// Requests the names of all extended attributes: [`Reply::XattrNames`].
    ListXattrs {
        /// The inode number.
        inode: InodeNumber,
    },
    /// Requests the extents of a file, and its attributes at the same moment: [`Reply::Extents`].
    Extents {
        /// Inode number of the file.
        inode: InodeNumber,
        /// The start of the range. An extent that spans this offset is returned in full.
        from: u64,
        /// End of the range (exclusive).
        to: u64,
        /// Maximum number of extents in the reply; never more than [`crate::limits::EXTENTS_REPLY_MAX`].
        extents_max: u32,
    },
    /// Requests the space and the counts of the cluster: [`Reply::Space`].
    Space,
    /// Requests the locks on a file: [`Reply::Locks`].
    Locks {
        /// Inode number of the file.
        inode: InodeNumber,
    },
    /// Requests the quotas that apply to an inode, innermost first, including a directory's own quota:
    /// [`Reply::Quotas`].
    Quotas {
        /// The inode number.
        inode: InodeNumber,
    },
    /// Requests the locks on a path and below it, and those that cover it from above: [`Reply::PathLocks`].
    PathLocks {
        /// The path, as components from the root.
        path: Vec<Name>,
    },
    /// A query across snapshots. No lease covers the reply.
    Past(PastQuery),
    /// Requests the durability of mounts that do not choose one: [`Reply::Durability`].
    Durability,
    /// Requests the settings for deferred changes: [`Reply::WriteBack`].
    WriteBack,
    /// Requests an explanation of ENOSPC, for a log: [`Reply::SpaceAdvice`].
    SpaceAdvice,
    /// Follows a path as far as it exists, from [`crate::level::OBJECTS`] on: [`Reply::Object`]. Symbolic
    /// links are not followed.
    Object {
        /// The inode where the path begins.
        from: InodeNumber,
        /// The names, outermost first; empty means `from` itself.
        path: Vec<Name>,
        /// The optional fields of the reply.
        detail: ObjectDetail,
    },
    /// Requests S3 keys in order, from [`crate::level::OBJECTS`] on: [`Reply::Keys`].
    ListKeys(Box<KeyQuery>),
    /// Like [`Query::Attributes`], for a caller that has a file handle and no name. A deferred removal needs
    /// no write lease on its file, so the leader first has other mounts commit their deferred changes. No
    /// lease covers the reply.
    Identify {
        /// The inode number.
        inode: InodeNumber,
    },
    /// Requests whether mounts may defer rewrites: [`Reply::DefersRewrites`].
    DefersRewrites,
    /// Requests up to [`PREFETCH_REQUESTS_MAX`] things ahead of their use, from a leader that has announced
    /// this query: [`Reply::Prefetched`].
    Prefetch(Vec<PrefetchRequest>),
    /// Requests all settings of the cluster: [`Reply::Settings`].
    Settings,
    /// Like [`Query::ListKeys`], without what the reader may not see. From [`crate::level::ACTORS`] on.
    ListKeysFor(Box<KeyQuery>, KeyReader),
    /// Has the leader ask the mounts whether they write or lock one of up to [`FILES_ASKED_MAX`] files:
    /// [`Reply::FileUser`]. From [`crate::level::RESTORES`] on.
    FileUser(Vec<InodeNumber>),
    /// Requests the entries of a directory that have one of up to [`NAMES_ASKED_MAX`] names, with their
    /// attributes: [`Reply::Entries`]. From [`crate::level::SUBTREES`] on.
    LookupAll(InodeNumber, Vec<Name>),
    /// Requests whether a range of a file has only data that the file had in an earlier version:
    /// [`Reply::Unchanged`]. After an overwrite elsewhere in the file, holes and
    /// compacted data may count as changed. The version must be from [`crate::level::GROWING_FILES`] on.
    Unchanged {
        /// The file.
        inode: InodeNumber,
        /// The earlier content version.
        version: u64,
        /// The range.
        range: std::ops::Range<u64>,
    },
    /// Requests what has become of an inode in a snapshot, from [`crate::level::PLACES`] on: [`Reply::Fate`].
    /// No lease covers the reply.
    Fate {
        /// The inode in the snapshot.
        inode: InodeNumber,
        /// The directory in which the snapshot has it; `None` if its place is of no interest.
        directory: Option<InodeNumber>,
    },
    /// Requests a page of the journal, from [`crate::level::JOURNAL`] on: [`Reply::Journal`]. Only nodes may
    /// send it. It neither grants nor recalls leases.
    Journal(Box<JournalQuery>),
}

/// Maximum number of names in a [`Query::LookupAll`].
pub const NAMES_ASKED_MAX: usize = 512;

/// Maximum number of files in a [`Query::FileUser`].
pub const FILES_ASKED_MAX: usize = 2048;

/// A mount that would lose data or a lock if a file were removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileUser {
    /// The mount's session.
    pub session: SessionId,
    /// The mount's host and mount point.
    pub location: String,
    /// The file; `None` if the mount does not respond.
    pub file: Option<InodeNumber>,
}

/// A query about all snapshots. The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PastQuery {
    /// Lists the snapshots: [`Reply::Snapshots`].
    List,
    /// Looks up a path in every snapshot: [`Reply::Versions`].
    Versions {
        /// The path, as components from the root.
        path: Vec<Name>,
        /// The depth along `path` of the outermost directory whose snapshots the caller may see.
        depth_min: u16,
    },
    /// Lists the deleted entries of this directory that snapshots still contain: [`Reply::Deleted`].
    Deleted(InodeNumber),
    /// Lists the omissions of a snapshot, or with `None` the exclusions that are in force:
    /// [`Reply::Omissions`].
    Omissions(Option<SnapshotId>),
    /// Previews the purge of a path: [`Reply::Purge`].
    Purge(Vec<Name>),
    /// Requests locks, settings and space, from [`crate::level::SPACE`] on: [`Reply::SnapshotDetails`].
    Details,
    /// Follows the file at a path through its renames, into the snapshots in which [`PastQuery::Versions`]
    /// finds nothing. From [`crate::level::PLACES`] on: [`Reply::Renamed`].
    Renamed {
        /// As for `Versions`.
        path: Vec<Name>,
        /// As for `Versions`.
        depth_min: u16,
    },
}

/// The detail of the entries of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryDetail {
    /// Name, number and kind.
    Name,
    /// Name, number, kind and attributes.
    Attributes,
}

/// The reply to a [`Query`]. Each query documents the variant that it returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The attributes of the requested inode.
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
    /// Quotas, innermost first.
    Quotas(Vec<Quota>),
    /// Path locks, starting with those on ancestors. The list may include expired locks.
    PathLocks(Vec<LockedPath>),
    /// All snapshots.
    Snapshots(SnapshotList),
    /// A path in each snapshot, newest first.
    Versions(Vec<Version>),
    /// The deleted entries of a directory.
    Deleted(DeletedEntries),
    /// The durability of mounts that do not choose one.
    Durability(Durability),
    /// The settings for deferred changes.
    WriteBack(WriteBackSettings),
    /// Sentences that say how much space snapshots hold, and how to free it.
    SpaceAdvice(String),
    /// Excluded directories and purged names.
    Omissions(OmissionList),
    /// The effect that a purge would have.
    Purge(PurgePreview),
    /// The locks, settings and space of snapshots.
    SnapshotDetails(SnapshotDetails),
    /// The inodes on a path, with what S3 has recorded about them.
    Object(Box<ObjectLookup>),
    /// S3 keys in order.
    Keys(KeyPage),
    /// Whether mounts may defer rewrites.
    DefersRewrites(bool),
    /// The reply to each prefetch request, in order; `None` for a refusal.
    Prefetched(Vec<Option<PrefetchReply>>),
    /// The settings of the cluster.
    Settings(ClusterSettings),
    /// A user of one of the files, if there is any.
    FileUser(Option<FileUser>),
    /// Whether the range is unchanged.
    Unchanged(bool),
    /// The fate of an inode; `None` if it is unknown, or outside the scope of the sender's mount token.
    Fate(Option<Box<Fate>>),
    /// The versions of a file under other paths, newest first.
    Renamed(Vec<FormerVersion>),
    /// A page of the journal.
    Journal(Box<JournalPage>),
}

impl Reply {
    /// Returns all extents in the reply, in order.
    pub fn extents(&self) -> Vec<Extent> {
        match self {
            Reply::Extents(page) => page.extents.clone(),
            Reply::Prefetched(replies) => {
                let extents = replies.iter().flat_map(|reply| match reply {
                    Some(PrefetchReply::Extents(page)) => &page.extents[..],
                    _ => &[],
                });
                extents.copied().collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the attributes contained in a lookup reply or a directory listing.
    pub fn found(&self) -> impl Iterator<Item = &Attributes> {
        let (one, entries) = match self {
            Reply::Attributes(found) => (Some(found), &[][..]),
            Reply::Entries(page) => (None, &page.entries[..]),
            _ => (None, &[][..]),
        };
        let listed = entries.iter().filter_map(|entry| entry.attributes.as_ref());
        let on_path = match self {
            Reply::Object(lookup) => Some(lookup.attributes()),
            _ => None,
        };
        let fate = match self {
            Reply::Fate(fate) => fate.as_deref(),
            _ => None,
        };
        let guards = fate.into_iter().flat_map(Fate::live_attributes);
        let found = one.into_iter().chain(listed).chain(guards);
        found.chain(on_path.into_iter().flatten())
    }
}

/// Part of the entries of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryPage {
    /// The entries in the order of their cookies. Entries with equal cookies are never split between two
    /// pages.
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

/// Extracts the expected value from a reply. A reply of another variant is returned as the error.
pub type TakeReply<A> = fn(Reply) -> Result<A, Box<Reply>>;

/// A query with the type of its reply, `A`.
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

    /// Returns the untyped query, and the function that extracts the value from its reply.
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
    /// Returns the inode whose lease covers the reply: the queried inode, or the directory of a lookup.
    /// Returns `None` if the reply depends on many inodes or on state that leases do not cover.
    pub fn subject(&self) -> Option<InodeNumber> {
        match self {
            Query::Lookup { parent: inode, .. }
            | Query::LookupAll(inode, _)
            | Query::Attributes { inode }
            | Query::ReadDirectory { inode, .. }
            | Query::ReadLink { inode }
            | Query::GetXattr { inode, .. }
            | Query::ListXattrs { inode }
            | Query::Extents { inode, .. } => Some(*inode),
            _ => None,
        }
    }

    /// Requests the durability of mounts that do not choose one.
    pub fn durability() -> TypedQuery<Durability> {
        typed!(Durability, Query::Durability)
    }

    /// Requests the settings for deferred changes.
    pub fn write_back() -> TypedQuery<WriteBackSettings> {
        typed!(WriteBack, Query::WriteBack)
    }

    /// Requests whether mounts may defer rewrites.
    pub fn defers_rewrites() -> TypedQuery<bool> {
        typed!(DefersRewrites, Query::DefersRewrites)
    }

    /// Requests a mount that writes or locks one of `files`.
    pub fn file_user(files: Vec<InodeNumber>) -> TypedQuery<Option<FileUser>> {
        typed!(FileUser, Query::FileUser(files))
    }

    /// Requests whether `range` of a file is as in its content `version`.
    pub fn unchanged(inode: InodeNumber, version: u64, range: std::ops::Range<u64>) -> TypedQuery<bool> {
        typed!(
            Unchanged,
            Query::Unchanged {
                inode,
                version,
                range
            }
        )
    }

    /// Requests all settings of the cluster.
    pub fn settings() -> TypedQuery<ClusterSettings> {
        typed!(Settings, Query::Settings)
    }

    /// Requests an explanation of ENOSPC.
    pub fn space_advice() -> TypedQuery<String> {
        typed!(SpaceAdvice, Query::SpaceAdvice)
    }

    /// Requests all snapshots.
    pub fn snapshots() -> TypedQuery<SnapshotList> {
        typed!(Snapshots, Query::Past(PastQuery::List))
    }

    /// Requests the locks, settings and space of snapshots.
    pub fn snapshot_details() -> TypedQuery<SnapshotDetails> {
        typed!(SnapshotDetails, Query::Past(PastQuery::Details))
    }

    /// Looks up `path` in every snapshot; see [`PastQuery::Versions`].
    pub fn versions(path: Vec<Name>, depth_min: u16) -> TypedQuery<Vec<Version>> {
        typed!(Versions, Query::Past(PastQuery::Versions { path, depth_min }))
    }

    /// Follows the file at `path` through its renames; see [`PastQuery::Renamed`].
    pub fn renamed(path: Vec<Name>, depth_min: u16) -> TypedQuery<Vec<FormerVersion>> {
        typed!(Renamed, Query::Past(PastQuery::Renamed { path, depth_min }))
    }

    /// Requests what has become of `inode`, which is in `directory` in its snapshot.
    pub fn fate(inode: InodeNumber, directory: Option<InodeNumber>) -> TypedQuery<Option<Box<Fate>>> {
        typed!(Fate, Query::Fate { inode, directory })
    }

    /// Requests a page of the journal.
    pub fn journal(query: JournalQuery) -> TypedQuery<Box<JournalPage>> {
        typed!(Journal, Query::Journal(Box::new(query)))
    }

    /// Requests the deleted entries of `directory` that snapshots still contain.
    pub fn deleted(directory: InodeNumber) -> TypedQuery<DeletedEntries> {
        typed!(Deleted, Query::Past(PastQuery::Deleted(directory)))
    }

    /// Requests the omissions of `snapshot`, or with `None` the exclusions that are in force.
    pub fn omissions(snapshot: Option<SnapshotId>) -> TypedQuery<OmissionList> {
        typed!(Omissions, Query::Past(PastQuery::Omissions(snapshot)))
    }

    /// Requests the effect that purging `path` would have.
    pub fn purge_preview(path: Vec<Name>) -> TypedQuery<PurgePreview> {
        typed!(Purge, Query::Past(PastQuery::Purge(path)))
    }

    /// Requests the attributes of the inode called `name` in `parent`.
    pub fn lookup(parent: InodeNumber, name: Name) -> TypedQuery<Attributes> {
        typed!(Attributes, Query::Lookup { parent, name })
    }

    /// Requests the attributes of `inode`.
    pub fn attributes(inode: InodeNumber) -> TypedQuery<Attributes> {
        typed!(Attributes, Query::Attributes { inode })
    }

    /// Requests the attributes of `inode`, including a removal that another mount has deferred.
    pub fn identify(inode: InodeNumber) -> TypedQuery<Attributes> {
        typed!(Attributes, Query::Identify { inode })
    }

    /// Requests the attributes of the inode at `path`, starting at `from`. Symbolic links are not followed.
    pub fn resolve(from: InodeNumber, path: Vec<Name>) -> TypedQuery<Attributes> {
        typed!(Attributes, Query::Resolve { from, path })
    }

    /// Follows `path` from `from` as far as it exists, and requests what S3 has recorded about its end.
    pub fn object(from: InodeNumber, path: Vec<Name>, detail: ObjectDetail) -> TypedQuery<Box<ObjectLookup>> {
        typed!(Object, Query::Object { from, path, detail })
    }

    /// Requests the entries of the directory `inode` after the cookie `after` (0 for the first), about
    /// `bytes_max` bytes of them.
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

    /// Requests the entries of `directory` that have one of these `names`.
    pub fn lookup_all(directory: InodeNumber, names: Vec<Name>) -> TypedQuery<DirectoryPage> {
        typed!(Entries, Query::LookupAll(directory, names))
    }

    /// Requests S3 keys in order: those that `reader` may see, or else all.
    pub fn list_keys(query: KeyQuery, reader: Option<KeyReader>) -> TypedQuery<KeyPage> {
        match reader {
            Some(reader) => typed!(Keys, Query::ListKeysFor(Box::new(query), reader)),
            None => typed!(Keys, Query::ListKeys(Box::new(query))),
        }
    }

    /// Requests the target of the symbolic link `inode`.
    pub fn read_link(inode: InodeNumber) -> TypedQuery<SymlinkTarget> {
        typed!(Target, Query::ReadLink { inode })
    }

    /// Requests the value of an extended attribute of `inode`.
    pub fn xattr(inode: InodeNumber, name: XattrName) -> TypedQuery<Bytes> {
        typed!(XattrValue, Query::GetXattr { inode, name })
    }

    /// Requests the names of all extended attributes of `inode`.
    pub fn xattr_names(inode: InodeNumber) -> TypedQuery<Vec<XattrName>> {
        typed!(XattrNames, Query::ListXattrs { inode })
    }

    /// Requests the extents of the file `inode` between two offsets, at most `extents_max` of them.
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

    /// Requests the locks on the file `inode`.
    pub fn locks(inode: InodeNumber) -> TypedQuery<FileLocks> {
        typed!(Locks, Query::Locks { inode })
    }

    /// Requests the quotas towards which `inode` counts.
    pub fn quotas(inode: InodeNumber) -> TypedQuery<Vec<Quota>> {
        typed!(Quotas, Query::Quotas { inode })
    }

    /// Requests the locks that apply to `path`, which is relative to the root, or to anything below it.
    pub fn path_locks(path: Vec<Name>) -> TypedQuery<Vec<LockedPath>> {
        typed!(PathLocks, Query::PathLocks { path })
    }

    /// Requests the space and the counts of the cluster.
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
    /// The attributes, if the query requested them.
    pub attributes: Option<Attributes>,
}

impl DirectoryEntry {
    /// Returns the approximate size that counts towards the `bytes_max` of a listing with this `detail`.
    pub fn reply_bytes(&self, detail: EntryDetail) -> usize {
        let fixed_bytes = match detail {
            EntryDetail::Name => 24,
            EntryDetail::Attributes => 128,
        };
        fixed_bytes + self.name.as_bytes().len()
    }
}

/// The numbers that statfs(2) returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// The cluster's capacity for file data, not counting replicas.
    pub capacity_bytes: u64,
    /// The unused part of the capacity.
    pub available_bytes: u64,
    /// Inodes in use.
    pub inodes: u64,
}

/// Maximum number of prefetch requests in one query.
pub const PREFETCH_REQUESTS_MAX: usize = 512;

/// A request for something that an application will probably need next. The leader refuses it instead of
/// waiting for another session's deferred changes or reporting an error, and a lease covers everything that
/// it returns.
///
/// The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PrefetchRequest {
    /// Requests a page of entries with their attributes: [`PrefetchReply::Listing`].
    Listing {
        /// Inode number of the directory.
        inode: InodeNumber,
        /// Entries after this cookie; 0 for the first.
        after: u64,
        /// Approximate size of the page.
        bytes_max: u32,
    },
    /// Requests the first extents of a file: [`PrefetchReply::Extents`].
    Extents(InodeNumber),
    /// Requests a write lease, which comes with the response's other leases if it is granted:
    /// [`PrefetchReply::Attributes`].
    WriteLease {
        /// The file or directory.
        inode: InodeNumber,
        /// The directory that no other session may be using: that of a file, or else `inode` itself.
        directory: InodeNumber,
    },
}

impl PrefetchRequest {
    /// Returns the inode that the request is about.
    pub fn inode(self) -> InodeNumber {
        let (PrefetchRequest::Listing { inode, .. }
        | PrefetchRequest::Extents(inode)
        | PrefetchRequest::WriteLease { inode, .. }) = self;
        inode
    }
}

/// The reply to a [`PrefetchRequest`] that was not refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PrefetchReply {
    /// A directory and its entries. An entry that cannot be leased has no attributes.
    Listing(Attributes, DirectoryPage),
    /// The first extents of a file.
    Extents(ExtentsPage),
    /// The attributes of an inode.
    Attributes(Attributes),
}

impl PrefetchReply {
    /// Returns the attributes of the inode that the request was about.
    pub fn attributes(&self) -> &Attributes {
        let (PrefetchReply::Listing(attributes, _)
        | PrefetchReply::Extents(ExtentsPage { attributes, .. })
        | PrefetchReply::Attributes(attributes)) = self;
        attributes
    }
}
