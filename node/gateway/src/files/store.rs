//! Stores uploads atomically, by writing the data before linking the name.
//!
//! A body of at most one chunk is stored with one command. A larger one is written to an unnamed file as it arrives, and that file
//! is linked after the last byte. In both cases the same command creates missing directories and replaces an existing file. If an
//! upload fails or is dropped, its unnamed file is closed and thereby removed.
//!
//! REST and WebDAV call [`Upload::run`]. S3 calls its steps, because it resolves the path differently and verifies digests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use bytes::Bytes;
use futures::FutureExt as _;
use quorumfs_fs::interrupt::interruptible;
use quorumfs_fs::{Destination, Handle, NewFile, Order, WritePosition};
use quorumfs_proto::attributes::Attributes;
use quorumfs_proto::command::{IfExists, Privileges};
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::object::ObjectChange;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{
    Acl, AclKind, FileKind, FsError, InodeNumber, Name, Operation, Query, Sha256, Timestamp, XattrName,
};

use super::access::{ATTEMPTS_MAX, Access, OpenFile, changed_each_time, fs_result, if_exists, is_outdated};
use super::error::ApiError;
use super::guard::{Entry, Guard};
use super::limiter::RequestPermit;
use super::locate::{self, Directory, display_names};
use super::path::FilePath;
use super::upload_body::UploadBody;
use super::{SMALL_BYTES_MAX, Service};
use crate::connections::ClientProgress;

/// Age after which the target of an upload is resolved again, because it may have changed.
const TARGET_AGE_MAX: Duration = Duration::from_millis(100);

pub(crate) const FILE_MODE: u16 = 0o666;
pub(crate) const DIRECTORY_MODE: u16 = 0o777;
/// The umask for these modes. It does not apply if the directory has a default ACL.
pub(crate) const UMASK: u16 = 0o022;
/// Mode bits that are kept from a replaced file: only the permissions. Setuid and setgid must not apply to new data.
const KEPT_MODE_BITS: u16 = 0o777;

/// The maximum number and total size of the extended attributes that are kept from a replaced file.
const KEPT_ATTRIBUTES_MAX: usize = 128;
const KEPT_ATTRIBUTES_BYTES_MAX: usize = 512 << 10;

/// Whether an upload may replace a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replace {
    /// An existing file is replaced.
    Allowed,
    /// 412 if the path exists (`If-None-Match: *`).
    Never,
}

/// How an upload handles missing parent directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Parents {
    /// Create them.
    Created,
    /// Fail with 409, as WebDAV requires.
    Required,
}

/// An upload that was accepted.
pub(crate) struct Upload {
    pub(crate) access: Access,
    pub(crate) service: Arc<Service>,
    pub(crate) progress: Arc<ClientProgress>,
    pub(crate) path: FilePath,
    pub(crate) replace: Replace,
    pub(crate) parents: Parents,
    pub(crate) guard: Guard,
    /// The modification time that the client supplied, if any.
    pub(crate) mtime: Option<Timestamp>,
    pub(crate) announced_bytes: Option<u64>,
}

/// A stored file.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub(crate) attributes: Attributes,
    /// SHA-256 of the file's data; only for files of at most one chunk, where it is known anyway.
    pub(crate) sha256: Option<Sha256>,
    /// Whether the upload created the path rather than replacing a file.
    pub(crate) is_new: bool,
}

/// The target of an upload: where the name is created, and the attributes of the file.
pub(crate) struct Target {
    /// The deepest existing directory.
    directory: InodeNumber,
    /// Directories to create below it.
    missing: Vec<Name>,
    /// Owner and mode. The owner is that of the replaced file, or otherwise of the directory.
    new_file: NewFile,
    /// The extended attributes to set: the replaced file's `user.` attributes and ACL, or an inherited ACL.
    attributes: Vec<(XattrName, Bytes)>,
    /// The default access control list of the directory, if the file is new.
    default_acl: Option<Acl>,
    /// The conditions to include in the command.
    pub(crate) required: Vec<Operation>,
    /// The record of an S3 object.
    pub(crate) object: Option<ObjectChange>,
    is_new: bool,
    replaced_bytes: u64,
    resolved: Instant,
}

impl Target {
    /// Whether `staged` arrived so quickly that the path need not be resolved again.
    pub(crate) fn is_recent_for(&self, staged: &Staged) -> bool {
        matches!(staged.data, Data::Buffered(_)) && self.resolved.elapsed() <= TARGET_AGE_MAX
    }
}

/// The data of a file that has no name yet. It is discarded when this is dropped, unless it was linked.
pub(crate) struct Staged {
    data: Data,
    _permit: Option<RequestPermit>,
}

enum Data {
    /// At most one chunk, which the linking command will carry.
    Buffered(Bytes),
    Unnamed(OpenFile),
}

impl From<OpenFile> for Staged {
    fn from(file: OpenFile) -> Staged {
        Staged {
            data: Data::Unnamed(file),
            _permit: None,
        }
    }
}

/// Sees the chunks of an upload in order, each before it is written.
pub(crate) trait Inspect: Send {
    fn inspect(&mut self, chunk: &Bytes) -> impl Future<Output = Result<(), ApiError>> + Send;
}

impl Inspect for () {
    async fn inspect(&mut self, _: &Bytes) -> Result<(), ApiError> {
        Ok(())
    }
}

impl Upload {
    /// Stores `body` and returns the file.
    pub(crate) async fn run(self, body: Body) -> Result<Stored, ApiError> {
        // Resolve before reading the body, so that a client waiting for "100 Continue" does not send it in vain.
        let mut target = self.resolve_target().await?;
        let staged = self.receive(&target, body, &mut ()).await?;
        if !target.is_recent_for(&staged) {
            target = self.resolve_target().await?;
        }
        for _ in 0..ATTEMPTS_MAX {
            if let Some(stored) = self.try_link(&staged, &target).await? {
                return Ok(stored);
            }
            target = self.resolve_target().await?;
        }
        Err(ApiError::unavailable(format!(
            "the parent directories of '{}' or this node's session kept changing during the upload",
            display_names(self.path.names())
        )))
    }

    /// Reads `body` to its end.
    pub(crate) async fn receive(
        &self,
        target: &Target,
        body: Body,
        inspector: &mut impl Inspect,
    ) -> Result<Staged, ApiError> {
        let mut body = UploadBody::new(body, self.announced_bytes, Arc::clone(&self.progress));
        // Receive a small body before taking a permit, so that an inactive client cannot hold one.
        let limiter = if body.fits_in(SMALL_BYTES_MAX).await? {
            &self.service.small_uploads
        } else {
            &self.service.uploads
        };
        let permit = self.service.permit(limiter, &self.progress).await?;
        let mut chunk = body.next_chunk().await?;
        let data = if body.has_more().await? {
            let file = self.create_within_quota(target).await?;
            let mut offset = 0;
            while !chunk.is_empty() {
                inspector.inspect(&chunk).await?;
                let length = chunk.len() as u64;
                let written = self.write_in_turn(file.handle, offset, chunk).await;
                if let Err(error) = written.and_then(|()| check_written(&file)) {
                    // Without the response, the client would take a lack of space for a broken connection, and try again.
                    if error.status == axum::http::StatusCode::INSUFFICIENT_STORAGE {
                        body.discard();
                    }
                    return Err(error);
                }
                offset += length;
                chunk = body.next_chunk().await?;
            }
            Data::Unnamed(file)
        } else {
            inspector.inspect(&chunk).await?;
            Data::Buffered(chunk)
        };
        Ok(Staged {
            data,
            _permit: Some(permit),
        })
    }

    /// Rejects a file that is larger than an entire quota, before its body is sent. The current usage decides nothing here,
    /// because it includes deleted files that the leader frees on demand.
    ///
    /// REST does not call this, because its clients would get a broken pipe instead of the error.
    pub(crate) async fn check_announced_size(&self, target: &Target) -> Result<(), ApiError> {
        let bytes = self.announced_bytes.unwrap_or(0);
        // Usage that does not grow is allowed even above the limit.
        if bytes <= target.replaced_bytes.max(CHUNK_BYTES_MAX.into()) {
            return Ok(());
        }
        let quotas = if_exists(self.access.query(Query::quotas(target.directory)).await)?;
        let mut limits = quotas.iter().flatten().filter_map(|quota| quota.limits.bytes);
        if limits.any(|limit| bytes > limit) {
            return Err(FsError::QuotaExceeded.into());
        }
        Ok(())
    }

    /// Writes `chunk` at `offset` when it is this upload's turn.
    async fn write_in_turn(&self, handle: Handle, offset: u64, chunk: Bytes) -> Result<(), ApiError> {
        let remaining_bytes = self.announced_bytes.map_or(u64::MAX, |bytes| bytes - offset);
        let turn = Arc::clone(&self.service.upload_turns).next(remaining_bytes);
        let written = self.access.change(|filesystem| async move {
            let permit = interruptible(turn.map(|permit| permit.ok_or(FsError::TimedOut))).await?;
            let position = WritePosition::At(offset);
            filesystem
                .write(handle, position, chunk, Privileges::Keep, Order::default())
                .await?;
            quorumfs_runtime::spawn(filesystem.latest_put(handle)?.map(|()| permit.complete()));
            Ok(())
        });
        Ok(written.await?)
    }

    /// Creates the file that receives the body, limited by the quotas of its destination.
    async fn create_within_quota(&self, target: &Target) -> Result<OpenFile, ApiError> {
        let (new, mut directory) = (target.new_file, target.directory);
        for _ in 0..ATTEMPTS_MAX {
            let created = self.access.change(|filesystem| async move {
                let handle = filesystem.create_unnamed_in(directory, new).await?;
                Ok(OpenFile::new(filesystem, handle))
            });
            if let Some(file) = if_exists(created.await)? {
                return Ok(file);
            }
            // The directory was removed meanwhile, as S3 does when its last object is deleted.
            directory = match locate::locate_directory(&self.access, self.path.split().0).await? {
                Directory::Found(nearest) | Directory::Missing { nearest, .. } => nearest.inode,
                Directory::Blocked { .. } => self.resolve_target().await?.directory,
            };
        }
        Err(changed_each_time())
    }

    /// Creates a file for a copy, which shares its data and therefore needs no quota until it is linked.
    pub(crate) async fn create_unnamed(&self, target: &Target) -> Result<OpenFile, ApiError> {
        Ok(self.access.create_unnamed(target.new_file).await?)
    }

    /// Checks the path and returns the target.
    async fn resolve_target(&self) -> Result<Target, ApiError> {
        let (parents, _) = self.path.split();
        let (directory, existing) = tokio::join!(
            locate::locate_directory(&self.access, parents),
            self.access.resolve(self.path.names()),
        );
        let (directory, missing) = match directory? {
            Directory::Found(directory) => (directory, Vec::new()),
            Directory::Missing { existing, .. } if self.parents == Parents::Required => {
                return Err(locate::no_directory(&parents[..=existing]));
            }
            Directory::Missing { nearest, existing } => (nearest, parents[existing..].to_vec()),
            Directory::Blocked { by, at } if by.kind == FileKind::Symlink => {
                return Err(locate::is_symlink(&self.access, &parents[..=at], &by).await);
            }
            Directory::Blocked { by, at } => {
                let kind = locate::kind_name(by.kind);
                let message = format!(
                    "'{}' is a {kind}, not a directory",
                    display_names(&parents[..=at])
                );
                return Err(ApiError::conflict("not_a_directory", message));
            }
        };
        let existing = if_exists(existing)?;
        let default_acl = match existing {
            Some(_) => None,
            None => self.access.default_acl(&directory).await?,
        };
        self.target(&directory, missing, existing, default_acl).await
    }

    /// Returns the target for a resolved path. `directory` is its deepest existing directory, which has `default_acl`.
    pub(crate) async fn target(
        &self,
        directory: &Attributes,
        missing: Vec<Name>,
        existing: Option<Attributes>,
        default_acl: Option<Acl>,
    ) -> Result<Target, ApiError> {
        let mut target = Target {
            directory: directory.inode,
            missing,
            new_file: NewFile {
                uid: directory.uid,
                gid: directory.gid,
                mode: FILE_MODE & !UMASK,
                umask: 0,
            },
            default_acl: None,
            attributes: Vec::new(),
            required: Vec::new(),
            object: None,
            is_new: true,
            replaced_bytes: existing.as_ref().map_or(0, |found| found.allocated_bytes),
            resolved: Instant::now(),
        };
        if let Some(found) = &existing {
            if self.replace == Replace::Never {
                return Err(exists(&self.path));
            }
            if let Some(error) = locate::reject_unless_file(&self.access, self.path.names(), found).await {
                return Err(error);
            }
            (target.new_file.uid, target.new_file.gid) = (found.uid, found.gid);
            target.new_file.mode = found.mode & KEPT_MODE_BITS;
            if found.xattr_count > 0 {
                target.attributes = self.kept_attributes(found.inode).await?;
            }
            target.is_new = false;
        }
        if target.is_new
            && let Some(default) = default_acl
        {
            let access = default.inherited(FILE_MODE);
            target.new_file.mode = access.merged_into(FILE_MODE);
            target.attributes = vec![(AclKind::Access.name(), access.encode())];
            target.default_acl = Some(default);
        }
        let entry = Entry {
            path: self.path.names().to_vec(),
            parent: target.directory,
            found: existing,
        };
        let change = if target.is_new {
            PathUse::Adds
        } else {
            PathUse::Changes
        };
        target.required = self.guard.requirements(&self.access, &entry, change)?;
        Ok(target)
    }

    async fn kept_attributes(&self, inode: InodeNumber) -> Result<Vec<(XattrName, Bytes)>, ApiError> {
        let mut found = match fs_result(self.access.xattrs(inode).await)? {
            Ok(found) => found,
            Err(FsError::Stale) => Vec::new(),
            Err(other) => return Err(other.into()),
        };
        // Drop attributes that describe the old data, such as file capabilities and signatures. The rest must fit into one command.
        let mut bytes = 0;
        found.retain(|(name, value)| {
            let is_kept = name.as_bytes().starts_with(b"user.") || AclKind::of(name) == Some(AclKind::Access);
            bytes += if is_kept {
                name.as_bytes().len() + value.len()
            } else {
                0
            };
            is_kept && bytes <= KEPT_ATTRIBUTES_BYTES_MAX
        });
        found.truncate(KEPT_ATTRIBUTES_MAX);
        Ok(found)
    }

    /// Gives `staged` its name. Returns `None` if the target has changed concurrently, and must be resolved again.
    pub(crate) async fn try_link(
        &self,
        staged: &Staged,
        target: &Target,
    ) -> Result<Option<Stored>, ApiError> {
        let (new, destination) = (target.new_file, self.destination(target));
        let linked = match &staged.data {
            Data::Buffered(content) => {
                let content = content.clone();
                let stored = self
                    .access
                    .change(|filesystem| async move { filesystem.store(new, content, destination).await });
                stored
                    .await
                    .map(|stored| (stored.attributes, Some(stored.sha256)))
            }
            Data::Unnamed(file) => {
                let handle = file.handle;
                let linked = self
                    .access
                    .change(|filesystem| async move { filesystem.link_into(handle, new, destination).await });
                linked.await.map(|attributes| (attributes, None))
            }
        };
        match fs_result(linked)? {
            Ok((attributes, sha256)) => Ok(Some(Stored {
                attributes,
                sha256,
                is_new: target.is_new,
            })),
            Err(error) if is_outdated(error) => {
                if let Data::Unnamed(file) = &staged.data {
                    check_written(file)?;
                }
                Ok(None)
            }
            Err(other) => Err(other.into()),
        }
    }

    fn destination(&self, target: &Target) -> Destination {
        let (_, name) = self.path.split();
        Destination {
            directory: target.directory,
            missing: target.missing.clone(),
            new_directory: NewFile {
                mode: DIRECTORY_MODE,
                umask: UMASK,
                ..target.new_file
            },
            default_acl: target.default_acl.clone(),
            name: name.clone(),
            attributes: target.attributes.clone(),
            mtime: self.mtime,
            object: target.object.clone(),
            before: target.required.clone(),
            existing: match self.replace {
                Replace::Allowed => IfExists::Open,
                Replace::Never => IfExists::Refuse,
            },
        }
    }
}

/// Returns an error if written bytes were lost.
fn check_written(file: &OpenFile) -> Result<(), ApiError> {
    file.failure().map_err(|failure| match failure {
        // The file has no name, so if it does not exist, the session was lost.
        FsError::NotFound => FsError::Stale.into(),
        other => other.into(),
    })
}

fn exists(path: &FilePath) -> ApiError {
    let message = format!("'{}' already exists", display_names(path.names()));
    ApiError::new(axum::http::StatusCode::PRECONDITION_FAILED, "exists", message)
        .hint("with If-None-Match: * an existing file is not replaced; omit the header to replace it")
}
