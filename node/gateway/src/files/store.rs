//! Stores uploads atomically, by writing the data before linking the name.
//!
//! A body of at most one chunk is stored with one command. A larger one is written to an unnamed file as it arrives, and that file
//! is linked after the last byte. In both cases the same command creates missing directories and replaces an existing file. If an
//! upload fails, its unnamed file is closed and thereby removed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use bytes::Bytes;
use quorumfs_fs::{Destination, NewFile, Order, WritePosition};
use quorumfs_proto::attributes::Attributes;
use quorumfs_proto::command::{IfExists, Privileges};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{
    Acl, AclKind, FileKind, FsError, InodeNumber, Name, Operation, Sha256, Timestamp, XattrName,
};

use super::access::{ATTEMPTS_MAX, Access, OpenFile, fs_result, if_exists, is_outdated};
use super::error::{ApiError, CallError};
use super::guard::{Entry, Guard};
use super::locate::{self, Directory, display_names};
use super::path::FilePath;
use super::upload_body::UploadBody;
use super::{SMALL_BYTES_MAX, Service};
use crate::connections::ClientProgress;

/// Age after which the target of an upload is resolved again, because it may have changed.
const TARGET_AGE_MAX: Duration = Duration::from_millis(100);

pub(super) const FILE_MODE: u16 = 0o666;
pub(super) const DIRECTORY_MODE: u16 = 0o777;
/// The umask for these modes. It does not apply if the directory has a default ACL.
pub(super) const UMASK: u16 = 0o022;
/// Mode bits that are kept from a replaced file: only the permissions. Setuid and setgid must not apply to new data.
const KEPT_MODE_BITS: u16 = 0o777;

/// The maximum number and total size of the extended attributes that are kept from a replaced file.
const KEPT_ATTRIBUTES_MAX: usize = 128;
const KEPT_ATTRIBUTES_BYTES_MAX: usize = 512 << 10;

/// Whether an upload may replace a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replace {
    /// An existing file is replaced.
    Allowed,
    /// 412 if the path exists (`If-None-Match: *`).
    Never,
}

/// How an upload handles missing parent directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Parents {
    /// Create them.
    Created,
    /// Fail with 409, as WebDAV requires.
    Required,
}

/// An upload that was accepted.
pub(super) struct Upload {
    pub(super) access: Access,
    pub(super) service: Arc<Service>,
    pub(super) progress: Arc<ClientProgress>,
    pub(super) path: FilePath,
    pub(super) replace: Replace,
    pub(super) parents: Parents,
    pub(super) guard: Guard,
    /// The modification time that the client supplied, if any.
    pub(super) mtime: Option<Timestamp>,
    pub(super) announced_bytes: Option<u64>,
}

/// A stored file.
#[derive(Clone, Debug)]
pub(super) struct Stored {
    pub(super) attributes: Attributes,
    /// SHA-256 of the file's data; only for files of at most one chunk, where it is known anyway.
    pub(super) sha256: Option<Sha256>,
    /// Whether the upload created the path rather than replacing a file.
    pub(super) is_new: bool,
}

/// The target of an upload: where the name is created, and the attributes of the file.
struct Target {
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
    required: Vec<Operation>,
    is_new: bool,
}

impl Upload {
    /// Stores `body` and returns the file.
    pub(super) async fn run(self, body: Body) -> Result<Stored, ApiError> {
        // Resolve before reading the body, so that a client waiting for "100 Continue" does not send it in vain.
        let target = self.resolve_target().await?;
        let began = Instant::now();
        let mut body = UploadBody::new(body, self.announced_bytes, Arc::clone(&self.progress));
        // Receive a small body before taking a permit, so that an inactive client cannot hold one.
        let limiter = if body.fits_in(SMALL_BYTES_MAX).await? {
            &self.service.small_uploads
        } else {
            &self.service.uploads
        };
        let _permit = self.service.permit(limiter, &self.progress).await?;
        let first = body.next_chunk().await?;
        if body.has_more().await? {
            return self.store_large(target, first, body).await;
        }
        let target = match began.elapsed() {
            elapsed if elapsed > TARGET_AGE_MAX => self.resolve_target().await?,
            _ => target,
        };
        let (stored, is_new) = self
            .link_with_retry(target, None, |target, destination| {
                let (new, content) = (target.new_file, first.clone());
                self.access.change(move |filesystem| async move {
                    filesystem.store(new, content, destination).await
                })
            })
            .await?;
        Ok(Stored {
            attributes: stored.attributes,
            sha256: Some(stored.sha256),
            is_new,
        })
    }

    async fn store_large(
        &self,
        target: Target,
        first: Bytes,
        mut body: UploadBody,
    ) -> Result<Stored, ApiError> {
        let new = target.new_file;
        let file = self
            .access
            .change(|filesystem| async move {
                let handle = filesystem.create_unnamed(new).await?;
                Ok(OpenFile::new(filesystem, handle))
            })
            .await?;
        let handle = file.handle;
        let mut offset = 0;
        let mut chunk = first;
        while !chunk.is_empty() {
            let position = WritePosition::At(offset);
            offset += chunk.len() as u64;
            self.access
                .change(|filesystem| async move {
                    let written =
                        filesystem.write(handle, position, chunk, Privileges::Keep, Order::default());
                    written.await
                })
                .await?;
            check_written(&file)?;
            chunk = body.next_chunk().await?;
        }
        // The path and the replaced file may have changed since the upload began.
        let target = self.resolve_target().await?;
        let linked = self.link_with_retry(target, Some(&file), |target, destination| {
            let new = target.new_file;
            self.access
                .change(move |filesystem| async move { filesystem.link_into(handle, new, destination).await })
        });
        let (attributes, is_new) = linked.await?;
        Ok(Stored {
            attributes,
            sha256: None,
            is_new,
        })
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
            is_new: true,
        };
        let existing = if_exists(existing)?;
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
            && let Some(default) = self.access.default_acl(&directory).await?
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

    /// Links the file with `link`, and retries if the target has changed concurrently. `file` is the unnamed file,
    /// if any. Also returns whether the path was created rather than replaced.
    async fn link_with_retry<T, Linking>(
        &self,
        mut target: Target,
        file: Option<&OpenFile>,
        link: impl Fn(&Target, Destination) -> Linking,
    ) -> Result<(T, bool), ApiError>
    where
        Linking: Future<Output = Result<T, CallError>>,
    {
        for _ in 0..ATTEMPTS_MAX {
            match fs_result(link(&target, self.destination(&target)).await)? {
                Ok(linked) => return Ok((linked, target.is_new)),
                Err(error) if is_outdated(error) => {
                    file.map_or(Ok(()), check_written)?;
                    target = self.resolve_target().await?;
                }
                Err(other) => return Err(other.into()),
            }
        }
        Err(ApiError::unavailable(format!(
            "the parent directories of '{}' or this node's session kept changing during the upload",
            display_names(self.path.names())
        )))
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
            object: None,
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
