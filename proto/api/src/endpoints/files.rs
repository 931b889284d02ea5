//! The endpoints of files, quotas, share links and public buckets.

use super::declaration::endpoints;
use super::description::{
    BYTES, Declaration, Format, Header, NO_LEADER, NO_QUORUM, NO_SUCH_PATH, TAR, ZIP, json,
};
use super::request::Raw;
use super::route::Route;
use crate::access::{LinkedEntry, NewShare, ShareRequest, SharedPage};
use crate::files::{
    DirectoryQuota, FileEntry, OpenedEntries, PrivacyRequest, QuotaRequest, QuotaView, Selection, StoredFile,
    UsageReport,
};
use crate::settings::{ClusterSettingsChange, ClusterSettingsView};
use crate::status::StatusCopy;

endpoints! {
    tag: "files";

    /// Returns a directory, or some of its entries, as a tar or ZIP archive.
    ///
    /// Paths in the archive begin with the name of the directory (`files` for the root). If a file is written
    /// in place while it is read, the connection is aborted. The same happens if a ZIP archive exceeds the
    /// node's memory for indexes, which suffices for at least 100,000 entries with paths of 250 bytes. ZIP
    /// archives are not compressed. If the token may not read some entries, the archive lacks them, and ends
    /// with a file that says so.
    GetArchive<'a> {
        route: Get "/archive/{*path}",
        empty_path: ["/"],
        requires: Path(Read),
        parameters: {
            path: &'a [u8] = "The directory; empty for the root",
            only: Option<&'a [&'a [u8]]> =
                "The entries to include, relative to the directory; all by default",
            format: Option<&'a str> = "`tar`, the default, or `zip`"
                as Format::Matching("^(tar|zip)$"),
        },
        response: Raw as [TAR, ZIP],
        statuses: [
            200 => "The archive",
            400 => "A path or a parameter is invalid",
            404 => "A path does not exist",
            409 => "A parent component of a path is a symbolic link or a file",
            NO_QUORUM,
        ],
    }

    /// Like `GET`, for a selection that is too long for a URL. It requires only read access.
    ArchiveSelection<'a> {
        route: Post "/archive/{*path}",
        empty_path: ["/"],
        requires: Path(Read),
        parameters: { path: &'a [u8] = "The directory; empty for the root" },
        body: &'a Selection,
        response: Raw as [TAR, ZIP],
        statuses: [
            200 => "The archive",
            400 => "A path or a parameter is invalid",
            404 => "A path does not exist",
            409 => "A parent component of a path is a symbolic link or a file",
            NO_QUORUM,
        ],
    }

    /// Downloads a file, or a byte range of it.
    ///
    /// All bytes belong to the version in the `ETag`; if that version cannot be read to the end, the
    /// connection is aborted. `/download/{path}` and `/upload/{path}` return the same response.
    Download<'a> {
        route: Get | Head "/download/{*path}",
        empty_path: ["", "/"],
        requires: Path(Read),
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        headers: [
            Header::optional("Range", "A single byte range"),
            Header::optional("If-None-Match", "ETags of the versions that the client has cached"),
        ],
        response: Raw as [BYTES],
        statuses: [
            200 => "The whole file",
            206 => "The requested range",
            304 => "The file has not changed",
            400 => "The path or a header is invalid",
            NO_SUCH_PATH,
            409 => "The path is not a regular file",
            412 => "The file has a different version",
            416 => "The range is outside the file",
            NO_QUORUM,
        ],
    }

    /// Lists files, in path order unless `sort` is given.
    ///
    /// There is a next page if and only if the response has a `Link` header with `rel="next"`.
    ListFiles<'a> {
        derive: Default,
        route: Get "/files",
        requires: ListedDirectory(Read),
        parameters: {
            prefix: Option<&'a [u8]> = "List only paths that start with this prefix",
            limit: Option<u32> = "The maximum number of entries per page; 1,000 by default"
                as Format::Between(1, 10_000),
            after: Option<&'a [u8]> = "Only paths after this one",
            dir: Option<&'a [u8]> = "The directory to list, non-recursively; 404 if it does not exist",
            glob: Option<&'a str> = "A glob pattern, such as `*.txt` or `**/test/*`. It is matched against \
                file names or, if it contains a slash, against paths relative to the directory",
            ignore_case: Option<bool> = "Whether `glob` is case-insensitive; false by default",
            sort: Option<&'a str> = "`name` (byte order), `natural` (ignores case, compares numbers by \
                value), `size` or `mtime`; prefix with `-` for descending order. Directories come first. \
                Requires `dir`",
            offset: Option<u32> = "The number of entries to skip; requires `sort`"
                as Format::Between(0, 100_000),
            recursive: Option<bool> = "Whether to list subdirectories; true by default",
            kind: Option<&'a str> = "`all`, or a list of `file,directory,symlink,…`",
        },
        response: Vec<FileEntry>,
        response_headers: [
            Header::optional("Link", "URL of the next page"),
            Header::optional("X-Next-After", "Value of `after`, or of `offset`, for the next page"),
            Header::optional("X-Total-Count", "Number of entries on all pages, if they are sorted")
                .with_format(Format::Count),
        ],
        statuses: [
            200 => "A page of entries",
            400 => "A parameter is invalid",
            404 => "The directory does not exist",
            NO_QUORUM,
        ],
    }

    /// Returns a directory's quota and usage.
    ///
    /// An empty path selects the entire filesystem.
    GetQuota<'a> {
        route: Get "/quota/{*path}",
        empty_path: ["", "/"],
        requires: Path(Read),
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        response: QuotaView,
        statuses: [
            200 => "The quota",
            400 => "The path is invalid",
            404 => "The path does not exist, or has no quota",
            409 => "The path contains a symbolic link",
            NO_QUORUM,
        ],
    }

    /// Makes an entry of a team's folder private, or opens it to the team.
    ///
    /// Only its owner may. Opening a directory also opens that user's entries in it, except for the private
    /// ones.
    SetPrivacy<'a> {
        route: Put "/privacy/{*path}",
        requires: Path(Write),
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        body: &'a PrivacyRequest,
        response: OpenedEntries,
        statuses: [
            200 => "The permissions were set",
            400 => "The path or the body is invalid",
            NO_SUCH_PATH,
            NO_QUORUM,
        ],
    }

    /// Sets the quota of a directory tree.
    SetQuota<'a> {
        route: Put "/quota/{*path}",
        empty_path: ["", "/"],
        requires: Path(Admin),
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        body: &'a QuotaRequest,
        statuses: [
            204 => "The quota was set",
            400 => "The path or the body is invalid",
            NO_SUCH_PATH,
            409 => "The path is not a directory, or contains a symbolic link",
            NO_QUORUM,
            507 => "There are too many quotas",
        ],
    }

    /// Removes the quota of a directory.
    RemoveQuota<'a> {
        route: Delete "/quota/{*path}",
        empty_path: ["", "/"],
        requires: Path(Admin),
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        statuses: [
            204 => "The quota was removed",
            400 => "The path is invalid",
            404 => "The path does not exist, or has no quota",
            409 => "The path is not a directory, or contains a symbolic link",
            NO_QUORUM,
        ],
    }

    /// Returns the settings of the cluster.
    GetSettings {
        route: Get "/settings",
        requires: Cluster(Read),
        response: ClusterSettingsView,
        statuses: [200 => "The settings", NO_QUORUM],
    }

    /// Changes the given settings of the cluster atomically.
    ChangeSettings<'a> {
        route: Put "/settings",
        requires: Cluster(Admin),
        body: &'a ClusterSettingsChange,
        statuses: [204 => "The settings were changed", NO_QUORUM],
    }

    /// Returns the progress of the copies and restores that this node is running within a directory.
    ListCopies<'a> {
        route: Get "/copies/{*path}",
        empty_path: ["/"],
        requires: Path(Read),
        parameters: { path: &'a [u8] = "The directory; empty for the root" },
        response: Vec<StatusCopy>,
        statuses: [200 => "The copies and restores in progress", 400 => "The path is invalid"],
    }

    /// Stores the body as a file.
    ///
    /// The upload is atomic. Missing directories are created; an existing file is replaced.
    Upload<'a> {
        route: Put | Post "/upload/{*path}",
        empty_path: ["", "/"],
        requires: Path(Write),
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        headers: [
            Header::optional("If-None-Match", "`*`: store only if the path does not exist"),
            Header::optional("If-Match", "ETags: store only if the file has one of them"),
            Header::optional("X-QuorumFS-Mode", "The permissions of a new file, in octal")
                .with_format(Format::Matching("^[0-3]?[0-7]{3}$")),
            Header::optional("X-OC-Mtime", "The modification time, in Unix seconds"),
            Header::optional("Idempotency-Key", "Repeating an upload with the same key on the same node replays the \
                first response. Keys are lost when the node restarts; If-None-Match: * has no such \
                limitation"),
        ],
        raw_body: Some("The content of the file"),
        response: StoredFile,
        response_headers: [
            Header::required("ETag", "Entity tag of the content"),
            Header::required("Location", "Path for downloads"),
        ],
        statuses: [
            201 => "The file is stored on a quorum",
            400 => "The path or a header is invalid",
            409 => "The path is not a regular file, or one of its parents is not a directory",
            412 => "A precondition failed",
            413 => "The body exceeds the maximum file size",
            415 => "The body is a multipart form",
            422 => "The key was used for a different upload",
            423 => "The path is locked by a WebDAV client",
            NO_QUORUM,
            507 => "The disks are full, or a quota is exceeded",
        ],
    }

    /// Removes a file, a link or an empty directory.
    DeleteFile<'a> {
        route: Delete "/upload/{*path}",
        empty_path: ["", "/"],
        requires: Parent(Write),
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        statuses: [
            204 => "The entry was removed",
            400 => "The path is invalid",
            NO_SUCH_PATH,
            409 => "The directory is not empty, or the path contains a symbolic link",
            412 => "A precondition failed",
            423 => "The path is locked by a WebDAV client",
            NO_QUORUM,
        ],
    }

    /// Lets anybody read the objects of a directory over S3, by their keys.
    ///
    /// The last name of the path is the name of the bucket. Listings, snapshots and unfinished uploads stay
    /// private.
    PublishBucket<'a> {
        route: Put "/public-buckets/{*path}",
        empty_path: ["/"],
        requires: Cluster(Admin),
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        statuses: [
            204 => "The bucket is public",
            400 => "The path cannot be a bucket",
            NO_SUCH_PATH,
            409 => "Another public bucket has the name, there are too many, or a public access block applies",
            NO_QUORUM,
        ],
    }

    /// Makes a public bucket private, also if its directory has been moved.
    WithdrawBucket<'a> {
        route: Delete "/public-buckets/{*path}",
        empty_path: ["/"],
        requires: Cluster(Admin),
        parameters: { path: &'a [u8] = "The path with which it was made public" },
        statuses: [
            204 => "The bucket is private",
            400 => "The path is invalid",
            404 => "The path is not public",
            NO_QUORUM,
        ],
    }

    /// Downloads a shared file, or a shared directory as a tar archive.
    ///
    /// The link is the only credential, apart from its password. A browser gets a page for a directory.
    /// Ranges and conditions work as in `/download/{path}`. Each parameter takes a path below the shared
    /// directory.
    DownloadShared<'a> {
        route: Get | Head "/shared/{*link}",
        requires: Public,
        parameters: {
            link: &'a [u8] = "The rest of the link that `POST /shares/{path}` returned",
            file: Option<&'a [u8]> = "Download this file",
            zip: Option<&'a [u8]> = "Download this directory as a ZIP archive",
            list: Option<&'a [u8]> = "Describe this directory, or the link",
        },
        response: Raw as [BYTES, json::<SharedPage>()],
        statuses: [
            200 => "The file, archive or listing",
            206 => "The requested range",
            304 => "The file has not changed",
            400 => "A path is invalid",
            401 => "The password is missing or wrong",
            403 => "The link is invalid or only for uploads, or it or its token was revoked",
            404 => "The file or directory was renamed, moved or deleted",
            410 => "The link has expired",
            412 => "The file has a different version",
            416 => "The range is outside the file",
            429 => "Too many wrong passwords have come from this address",
            NO_QUORUM,
        ],
    }

    /// Stores the body as a new file, through an upload link.
    ///
    /// If the name is taken, the file gets another. The response does not tell.
    UploadShared<'a> {
        route: Put "/shared/{*link}",
        requires: Public,
        parameters: { link: &'a [u8] = "The rest of the upload link, followed by the name of the file" },
        raw_body: Some("The content of the file"),
        statuses: [
            201 => "The file is stored on a quorum",
            400 => "The name or a header is invalid",
            401 => "The password is missing or wrong",
            403 => "The link is invalid, or its directory cannot take the file",
            405 => "The link is not for uploads",
            410 => "The link has expired",
            413 => "The file is larger than what the link still accepts",
            415 => "The body is a multipart form",
            429 => "Too many wrong passwords have come from this address",
            NO_QUORUM,
        ],
    }

    /// Creates a link with which anybody can download a file or directory, or upload into a directory.
    CreateShare<'a> {
        route: Post "/shares/{*path}",
        requires: Path(Read),
        recorded: Always,
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        body: &'a ShareRequest,
        response: NewShare,
        statuses: [
            201 => "The link",
            400 => "The path or the body is invalid",
            NO_SUCH_PATH,
            409 => "The path is of another type or has just changed, or there are too many links",
            NO_LEADER,
        ],
    }

    /// Returns the entries of a directory that have working share links, whoever has created those.
    ListLinkedEntries<'a> {
        route: Get "/links/{*path}",
        empty_path: ["", "/"],
        requires: Path(Read),
        parameters: { path: &'a [u8] = "The directory; empty for the root" },
        response: Vec<LinkedEntry>,
        statuses: [
            200 => "The entries, sorted by name",
            400 => "The path is invalid",
            404 => "The directory does not exist",
            NO_LEADER,
        ],
    }

    /// Returns the disk usage of a directory and of each of its subdirectories.
    ///
    /// Totals for large directories are cached for up to a minute; `Cache-Control: max-age=0` bypasses the
    /// cache.
    GetUsage<'a> {
        route: Get "/usage/{*path}",
        empty_path: ["", "/"],
        requires: Path(Read),
        parameters: { path: &'a [u8] = "The directory; empty for the root" },
        response: UsageReport,
        statuses: [
            200 => "Bytes, files and directories, in total and for the 10,000 largest subdirectories",
            400 => "The path is invalid",
            404 => "The directory does not exist",
            NO_LEADER,
        ],
    }

    /// Lists the quotas in a directory tree, with their usage.
    ///
    /// The directories of mount tokens are included even if they have no quota.
    ListQuotas<'a> {
        route: Get "/quotas/{*path}",
        empty_path: ["", "/"],
        requires: Path(Read),
        parameters: { path: &'a [u8] = "The directory; empty for the root" },
        response: Vec<DirectoryQuota>,
        statuses: [
            200 => "The directories, sorted by path",
            400 => "The path is invalid",
            404 => "The directory does not exist",
            NO_LEADER,
        ],
    }
}

/// [`Download`] from the URL of an upload.
pub const DOWNLOAD_UPLOADED: &Route = &Route {
    path: Upload::ROUTE.path,
    ..*Download::ROUTE
};

pub(super) const ALIASES: &[Declaration] = &[Declaration {
    route: DOWNLOAD_UPLOADED,
    ..Download::DECLARATION
}];
