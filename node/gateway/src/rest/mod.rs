//! The REST handlers for files. WebDAV and S3 reuse those for uploads and downloads.
//!
//! Guarantees of the REST routes:
//!
//! - **Paths** are percent-decoded bytes and are not normalized. An empty component, `.`, `..`, NUL, an
//!   encoded slash, a name over 255 bytes or a path over 4,096 bytes fails with 400.
//! - **Uploads** are atomic. Replacing a file keeps its owner, mode (except setuid, setgid, sticky), ACL and
//!   `user.` attributes; readers that have it open keep the old file. New entries belong to the token's
//!   owner, or else to that of their directory. Their modes follow a default ACL, or else
//!   [`quorumfs_proto::upload_modes`]. The upload fails with 409 if the path is not a regular file or a
//!   parent is not a directory. With `If-None-Match: *`, it fails with 412 if the path exists.
//!   `Idempotency-Key` (cached per node, in memory) replays the first response. After a 503 the outcome may
//!   be unknown, but retrying is always safe.
//! - **Preconditions** (`If-Match`, `If-None-Match`, `If-Unmodified-Since`) are checked atomically with the
//!   change, and fail with
//!   412. Changing a path that a WebDAV client has locked fails with 423.
//! - **Downloads** return exactly the version in their `ETag`. If an in-place write makes that impossible,
//!   the connection is aborted. A request may specify one range or suffix range.
//! - **Symbolic links** can be listed and deleted but are never followed, because their meaning depends on
//!   the mount point. Other requests for a path that contains a link fail with a 409 that names the target.
//! - **Deletes** are not recursive: a non-empty directory fails with 409.
//! - **Listings** ([`list`]) are in bytewise path order by default. Unless `kind` is given, a recursive
//!   listing includes only files and symbolic links. Another page exists if and only if the response has a
//!   `Link: …; rel="next"` header. A page may be short if the walk reached the request timeout.
//! - **Errors** are JSON objects `{code, message, hint}`. A timeout while waiting for a quorum is a 503 with
//!   `Retry-After`.
//! - **Memory** comes from one budget, as `node/docs/http.md` states. A request fails with 503 if it gets
//!   none within the request timeout. One client can hold at most three quarters. An inactive client loses
//!   its memory to a waiting request after 3 s, and is disconnected after 30 s. Transfers of up to 64 KiB
//!   have a reserve, which slow clients cannot hold. An S3 upload may hold one more chunk while it is hashed.

pub(crate) mod archive;
pub(crate) mod download;
pub(crate) mod journal;
pub mod list;
pub(crate) mod privacy;
pub(crate) mod quota;
pub(crate) mod settings;
pub mod share;
pub mod status;
pub(crate) mod upload;
