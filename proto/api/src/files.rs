//! Files and directories: listings, uploads, usage and quotas.

use std::borrow::Cow;

use quorumfs_proto::quota::Quota;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One entry of a listing.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FileEntry {
    /// The path from the root, without a leading slash; bytes that are not UTF-8 are replaced.
    pub path: String,
    /// `file`, `directory`, `symlink`, `fifo`, `socket`, `character_device` or `block_device`.
    pub kind: Cow<'static, str>,
    /// The length in bytes.
    pub size: u64,
    /// The modification time (RFC 3339).
    pub mtime: String,
    /// The twelve permission bits of the mode, in octal.
    pub mode: String,
    /// The owner's user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
    /// The number of hard links.
    pub links: u32,
    /// The inode number.
    pub inode: u64,
    /// The ETag; present only for regular files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// The path, percent-encoded; only if the path is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_encoded: Option<String>,
}

/// Who may use an entry of a team's folder.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PrivacyRequest {
    /// Whether only its owner may. Otherwise the team gets the owner's permissions.
    pub private: bool,
    /// Whether opening a directory also opens the owner's private entries in it.
    #[serde(default)]
    pub open_private_contents: bool,
}

/// The result of changing the permissions in a tree.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct OpenedEntries {
    /// The number of entries whose permissions have changed.
    pub changed: u64,
    /// The number of entries that were left private. The contents of a private directory do not count.
    pub private: u64,
}

/// The limits for a directory tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaRequest {
    /// The maximum total size of all files, in bytes; null means unlimited.
    pub bytes: Option<u64>,
    /// The maximum number of files, directories and other inodes; null means unlimited.
    pub inodes: Option<u64>,
}

/// The quota of a directory.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct QuotaView {
    /// The maximum total size of all files, in bytes; null means unlimited.
    pub bytes: Option<u64>,
    /// The maximum number of files, directories and other inodes; null means unlimited.
    pub inodes: Option<u64>,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Inodes in use.
    pub used_inodes: u64,
    /// Whether the files that existed before the quota was set are still being counted.
    pub counting: bool,
}

impl From<Quota> for QuotaView {
    fn from(quota: Quota) -> QuotaView {
        QuotaView {
            bytes: quota.limits.bytes,
            inodes: quota.limits.inodes,
            used_bytes: quota.used.bytes,
            used_inodes: quota.used.inodes,
            counting: quota.is_counting,
        }
    }
}

/// A directory whose usage the cluster tracks, for a quota or for mount tokens.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DirectoryQuota {
    /// The path from the root, without a leading slash; bytes that are not UTF-8 are replaced.
    pub path: String,
    /// Whether the directory has a quota of its own.
    pub has_quota: bool,
    /// The limits and the usage.
    #[serde(flatten)]
    pub quota: QuotaView,
}

/// A stored file.
#[derive(Debug, Serialize, ToSchema)]
pub struct StoredFile {
    /// The path from the root, without a leading slash; bytes that are not UTF-8 are replaced.
    pub path: String,
    /// The length in bytes.
    pub size: u64,
    /// The inode number.
    pub inode: u64,
    /// The file's ETag.
    pub etag: String,
    /// The SHA-256 of the file's data, in hexadecimal; present only for files of at most one chunk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
    /// The path, percent-encoded; only if the path is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_encoded: Option<String>,
}

/// The totals of a directory tree.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct DirectoryUsage {
    /// The name; empty for the root.
    pub name: String,
    /// The size of all files in bytes, excluding holes and replication. A file's size is divided equally
    /// among its hard links.
    pub bytes: u64,
    /// The number of entries other than directories.
    pub files: u64,
    /// Number of directories.
    pub directories: u64,
}

/// The response of `GET /usage/{path}`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UsageReport {
    /// The directory itself.
    pub total: DirectoryUsage,
    /// The subdirectories, the largest first; at most 10,000.
    pub largest: Vec<DirectoryUsage>,
}

/// The header with the permissions of a file or directory, in octal: in an upload, an MKCOL or a download.
pub const MODE_HEADER: &str = "x-quorumfs-mode";
/// The header in which a client supplies a modification time, in Unix seconds.
pub const MTIME_HEADER: &str = "x-oc-mtime";
/// The XML namespace of the WebDAV property `mode`, which sets permissions like [`MODE_HEADER`].
pub const PROPERTY_NAMESPACE: &str = "urn:quorumfs:";
/// The header of an archive that names the member with which it ends if it lacks unreadable entries.
pub const NOTICE_HEADER: &str = "quorumfs-notice";

/// The header with which an administrator gives the `UID:GID` of a directory that MKCOL creates. A node that
/// knows it repeats it in the response.
pub const OWNER_HEADER: &str = "x-quorumfs-owner";

/// A directory that an administrator has made public.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct StatusPublicBucket {
    /// The path at which it was made public, without a leading slash. Its last name is the name of the
    /// bucket.
    pub path: String,
    /// Whether anybody can read it: the directory is still at that path, and not blocked.
    pub served: bool,
    /// Whether the directory at that path, or one above it, has a public access block.
    pub blocked: bool,
}

/// The parameters of an archive.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Selection {
    /// The query of `GET`, such as `format=zip&only=a&only=b`.
    pub query: String,
}
