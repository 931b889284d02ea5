//! The labels of the metrics: operation kinds, origins, refusal reasons and HTTP endpoints.
//!
//! Each label is an enum, so that its counter can be found by index.

use quorumfs_proto::{ClientResponse, Operation, Query, Refusal};

/// Defines an enum with a label and a description for each variant, and a list of all variants in index
/// order.
macro_rules! kinds {
    ($(#[$about:meta])* $kind:ident { $($variant:ident $name:literal $meaning:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $kind {
            $(#[doc = $meaning] $variant,)*
        }

        impl $kind {
            /// All values, by index.
            pub const ALL: [$kind; [$($name),*].len()] = [$($kind::$variant),*];

            /// Returns the name in reports.
            pub fn name(self) -> &'static str {
                match self {
                    $($kind::$variant => $name,)*
                }
            }

            /// Returns the human-readable description.
            pub fn meaning(self) -> &'static str {
                match self {
                    $($kind::$variant => $meaning,)*
                }
            }
        }
    };
}

kinds! {
    /// Operations on files. A command may have several; each is recorded with the duration of the whole
    /// command.
    OperationKind {
        Create "create" "files created by name, or opened because they existed",
        CreateUnlinked "create_unlinked" "files created without a name (REST uploads in progress), and ranges of inode numbers that mounts reserve",
        Mkdir "mkdir" "directories created",
        Symlink "symlink" "symbolic links created",
        Mknod "mknod" "named pipes, sockets and devices created",
        Link "link" "hard links created, including completed REST uploads",
        Delete "delete" "files unlinked, and directory trees deleted (WebDAV)",
        Rmdir "rmdir" "directories removed",
        Rename "rename" "names moved",
        SetAttributes "setattr" "attributes or sizes changed",
        Write "write" "writes to files; bytes: the length written",
        Append "append" "extents added at the end of files",
        Allocate "allocate" "holes punched, or space allocated",
        CopyRange "copy_range" "ranges cloned from other files",
        Accessed "accessed" "batches of access time updates",
        SetXattr "setxattr" "extended attributes set",
        RemoveXattr "removexattr" "extended attributes removed",
        Release "release" "unlinked files released",
        Lookup "lookup" "names and paths looked up",
        GetAttributes "getattr" "attribute queries",
        List "list" "pages of directory listings",
        ReadLink "readlink" "symbolic links read",
        GetXattr "getxattr" "extended attributes read",
        ListXattrs "listxattr" "extended attributes listed",
        Extents "extents" "extents of files looked up (on open)",
        Space "statfs" "free space and quota queries",
        Lock "lock" "locks taken, released and transferred; excludes locks that a mount handles locally as a file's only user",
        GetLocks "getlocks" "lock queries",
        SetQuota "setquota" "quotas of directories set and removed",
        Snapshot "snapshot" "snapshots made and deleted on request, and schedules set",
        Versions "versions" "lists of snapshots, of earlier versions, of deleted names and of changes",
        Setting "setting" "durability settings read or changed",
        Read "read" "ranges of chunks read; bytes: the data sent",
        PutChunk "put_chunk" "chunks received; bytes: their payload, each once",
        Session "session" "sessions opened, kept alive, closed",
    }
}

kinds! {
    /// Reasons why a call was refused without being executed.
    RefusalKind {
        NotLeader "not_leader" "this node is not the leader",
        Unavailable "unavailable" "the cluster cannot commit now",
        PutAgain "put_again" "chunks are not known to be on a quorum, and must be put again",
        UnknownSession "unknown_session" "the session is not known or has ended",
        StaleSequence "stale_sequence" "a later call on the same lane was already committed",
        Invalid "invalid" "the call is out of bounds",
        NeverDecided "never_decided" "the session ended before the call was committed",
    }
}

kinds! {
    /// The HTTP endpoints, by method and first part of the path.
    Endpoint {
        Upload "upload" "files stored",
        Download "download" "files read",
        Delete "delete" "files removed",
        List "list" "files listed",
        Status "status" "the node's status",
        Metrics "metrics" "metrics",
        Health "health" "health",
        Recovery "recovery" "recovery",
        Repair "repair" "repair",
        S3 "s3" "all requests on the S3 port",
        Other "other" "all other requests",
    }
}

impl OperationKind {
    /// Returns the kind of an operation; `None` for markers and preconditions, which only qualify other
    /// operations.
    pub fn of_operation(operation: &Operation) -> Option<OperationKind> {
        use quorumfs_proto::command::NewKind;
        Some(match operation {
            Operation::Create { inode, .. } => match inode.kind {
                NewKind::File => OperationKind::Create,
                NewKind::Directory => OperationKind::Mkdir,
                NewKind::Symlink(_) => OperationKind::Symlink,
                NewKind::Fifo | NewKind::Socket | NewKind::CharacterDevice(_) | NewKind::BlockDevice(_) => {
                    OperationKind::Mknod
                }
            },
            Operation::CreateDetached { inode, .. } if inode.kind == NewKind::Directory => {
                OperationKind::Mkdir
            }
            Operation::CreateDetached { .. }
            | Operation::CreateUnlinked { .. }
            | Operation::ReserveInodes { .. } => OperationKind::CreateUnlinked,
            Operation::Link { .. } => OperationKind::Link,
            Operation::Unlink { .. } | Operation::Remove { .. } => OperationKind::Delete,
            Operation::RemoveDirectory { .. } => OperationKind::Rmdir,
            Operation::Rename { .. } => OperationKind::Rename,
            Operation::SetAttributes { .. } => OperationKind::SetAttributes,
            Operation::Write { .. } | Operation::ReplaceContent { .. } => OperationKind::Write,
            Operation::Append { .. } => OperationKind::Append,
            Operation::SetXattr { .. } | Operation::SetObject { .. } => OperationKind::SetXattr,
            Operation::RemoveXattr { .. } => OperationKind::RemoveXattr,
            Operation::ReleaseUnlinked { .. } | Operation::Resume(_) => OperationKind::Release,
            Operation::Locks { .. }
            | Operation::ReclaimLocks { .. }
            | Operation::ReclaimSharedLocks { .. }
            | Operation::LockPath { .. } => OperationKind::Lock,
            Operation::Allocate { .. } => OperationKind::Allocate,
            Operation::CopyRange { .. } => OperationKind::CopyRange,
            Operation::Accessed { .. } => OperationKind::Accessed,
            Operation::SortNames(_) => OperationKind::List,
            Operation::SetQuota { .. } => OperationKind::SetQuota,
            Operation::SetDurability(_)
            | Operation::SetWriteBack { .. }
            | Operation::RebindScopes(_)
            | Operation::RebindPublicBuckets(_)
            | Operation::EndScope(_)
            | Operation::SetPublic { .. }
            | Operation::ChangeSetting(..)
            | Operation::SetDefersRewrites(_) => OperationKind::Setting,
            Operation::Snapshot(_) | Operation::AdministerSnapshots(_) | Operation::Withdraw(_) => {
                OperationKind::Snapshot
            }
            Operation::Deferred { .. }
            | Operation::DeferredWriteV1 { .. }
            | Operation::DeferredAccess { .. }
            | Operation::DeferredCreation { .. }
            | Operation::DeferredPermissions { .. }
            | Operation::DeferredRemoval { .. }
            | Operation::DeferredRemovalV1 { .. }
            | Operation::DeferredWrite { .. }
            | Operation::RecordWriteLeases { .. }
            | Operation::Require(_) => {
                return None;
            }
        })
    }

    /// Returns the kind of a query.
    pub fn of_query(query: &Query) -> OperationKind {
        match query {
            Query::Lookup { .. } | Query::Resolve { .. } | Query::Object { .. } => OperationKind::Lookup,
            Query::Attributes { .. } | Query::Identify { .. } => OperationKind::GetAttributes,
            Query::ReadDirectory { .. }
            | Query::ListKeys(_)
            | Query::ListKeysFor(..)
            | Query::LookupAll(..)
            | Query::Prefetch(_) => OperationKind::List,
            Query::ReadLink { .. } => OperationKind::ReadLink,
            Query::GetXattr { .. } => OperationKind::GetXattr,
            Query::ListXattrs { .. } => OperationKind::ListXattrs,
            Query::Extents { .. } | Query::Unchanged { .. } => OperationKind::Extents,
            Query::Durability | Query::WriteBack | Query::DefersRewrites | Query::Settings => {
                OperationKind::Setting
            }
            Query::Past(_) | Query::Fate { .. } | Query::Journal(_) => OperationKind::Versions,
            Query::Space | Query::SpaceAdvice | Query::Quotas { .. } => OperationKind::Space,
            Query::Locks { .. } | Query::PathLocks { .. } | Query::FileUser(_) => OperationKind::GetLocks,
        }
    }
}

impl RefusalKind {
    /// Returns the kind of a refusal; `None` for other replies.
    pub fn of_reply(reply: &ClientResponse) -> Option<RefusalKind> {
        let ClientResponse::Refused(refusal) = reply else {
            return None;
        };
        Some(match refusal {
            Refusal::NotLeader { .. } => RefusalKind::NotLeader,
            Refusal::Unavailable { .. } => RefusalKind::Unavailable,
            Refusal::PutAgain { .. } => RefusalKind::PutAgain,
            Refusal::UnknownSession => RefusalKind::UnknownSession,
            Refusal::StaleSequence => RefusalKind::StaleSequence,
            Refusal::Invalid { .. } => RefusalKind::Invalid,
            Refusal::NeverDecided => RefusalKind::NeverDecided,
        })
    }
}

impl Endpoint {
    /// Returns the endpoint of a request.
    pub fn of_request(method: &str, path: &str) -> Endpoint {
        let first = path.trim_start_matches('/').split('/').next().unwrap_or_default();
        match (first, method) {
            ("upload", "POST" | "PUT") | ("dav", "PUT") => Endpoint::Upload,
            ("upload" | "dav", "DELETE") => Endpoint::Delete,
            ("upload" | "download" | "archive" | "dav" | "shared", "GET" | "HEAD") => Endpoint::Download,
            ("files", _) | ("dav", "PROPFIND") => Endpoint::List,
            ("status", _) => Endpoint::Status,
            ("metrics", _) => Endpoint::Metrics,
            ("health" | "healthz" | "readyz", _) => Endpoint::Health,
            ("recovery", _) => Endpoint::Recovery,
            ("repair", _) => Endpoint::Repair,
            _ => Endpoint::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorumfs_api::metrics::Origin;
    use std::collections::BTreeSet;

    #[test]
    fn lists_match_their_enums() {
        for (index, kind) in OperationKind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, index);
        }
        for (index, kind) in RefusalKind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, index);
        }
        for (index, endpoint) in Endpoint::ALL.into_iter().enumerate() {
            assert_eq!(endpoint as usize, index);
        }
        for (index, origin) in Origin::ALL.into_iter().enumerate() {
            assert_eq!(origin as usize, index);
        }
        let names: BTreeSet<&str> = OperationKind::ALL.iter().map(|kind| kind.name()).collect();
        assert_eq!(names.len(), OperationKind::ALL.len());
    }

    #[test]
    fn requests_and_sessions_are_told_apart() {
        assert_eq!(Endpoint::of_request("PUT", "/upload/a/b"), Endpoint::Upload);
        assert_eq!(Endpoint::of_request("HEAD", "/upload/a"), Endpoint::Download);
        assert_eq!(Endpoint::of_request("DELETE", "/upload/a"), Endpoint::Delete);
        assert_eq!(
            Endpoint::of_request("GET", "/metrics/tradeoffs"),
            Endpoint::Metrics
        );
        assert_eq!(Endpoint::of_request("GET", "/nothing"), Endpoint::Other);
    }
}
