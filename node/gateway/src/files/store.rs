//! Stores uploads atomically, by writing the data before linking the name.
//!
//! A body that is received as one chunk is stored with one command. Any other is written to an unnamed file
//! as it arrives, and that file is linked after the last byte. In both cases the same command creates missing
//! directories and replaces an existing file. If an upload fails or is dropped, its unnamed file is closed
//! and thereby removed.
//!
//! REST and WebDAV call [`Upload::run`]. S3 calls its steps, because it resolves the path differently and
//! verifies digests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::body::Body;
use bytes::Bytes;
use quorumfs_fs::{Destination, NewFile};
use quorumfs_proto::attributes::Attributes;
use quorumfs_proto::command::IfExists;
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::upload_modes::{TEAM_UMASK, mode_of_copy};
use quorumfs_proto::{Acl, AclKind, FileKind, FsError, Name, Query, Sha256, Timestamp};
use ring::digest;

use super::SMALL_BYTES_MAX;
use super::access::{
    ATTEMPTS_MAX, Access, DIRECTORY_MODE, FILE_MODE, OpenFile, Unlinked, Xattrs, changed_each_time,
    if_exists, if_present, unless_outdated,
};
use super::budget::{Purpose, Reservation, SMALL_TRANSFER_BYTES, TRANSFER_BYTES};
use super::conditional::{Entry, Guard, Version, unchanged};
use super::error::{ApiError, ErrorCode};
use super::locate::{self, Directory, display_names};
use super::path::FilePath;
use super::teams::{adapt_directories, adapt_file};
use super::upload_body::{Piece, UploadBody};
use super::upload_order::{LastUpload, is_later};

/// Age after which the target of an upload is resolved again, because it may have changed.
const TARGET_AGE_MAX: Duration = Duration::from_millis(100);

/// Mode bits that are kept from a replaced file: only the permissions. Setuid and setgid must not apply to
/// new data.
const KEPT_MODE_BITS: u16 = 0o777;

/// The maximum number and total size of the extended attributes that are kept from a replaced file.
const KEPT_ATTRIBUTES_MAX: usize = 128;
const KEPT_ATTRIBUTES_BYTES_MAX: usize = 512 << 10;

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
    pub(crate) path: FilePath,
    /// Whether to fail with 412 if the path exists (`If-None-Match: *`).
    pub(crate) wants_absent: bool,
    pub(crate) parents: Parents,
    pub(crate) guard: Guard,
    /// The modification time that the client supplied, if any.
    pub(crate) mtime: Option<Timestamp>,
    /// The permissions of the original, if the client supplied them.
    pub(crate) mode: Option<u16>,
    pub(crate) announced_bytes: Option<u64>,
}

/// A stored file.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub(crate) attributes: Attributes,
    /// SHA-256 of the file's data; only for files that fit into one chunk, where it is usually known anyway.
    pub(crate) sha256: Option<Sha256>,
    /// Whether the upload created the path rather than replacing a file.
    pub(crate) is_new: bool,
}

/// The target of an upload: where the name is created, and the attributes of the file.
pub(crate) struct Target {
    /// Its extended attributes are the replaced file's `user.` attributes and ACL, or an inherited ACL.
    pub(crate) destination: Destination,
    /// Owner and mode, which are those of the replaced file if there is one.
    pub(crate) new_file: NewFile,
    replaced: Option<Attributes>,
    /// When the lookup of the path began. `replaced` shows whatever was stored before.
    lookup_began: Instant,
    /// When it ended. A slow lookup does not make its result old.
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
    was_tried: AtomicBool,
    _memory: Option<Reservation>,
}

enum Data {
    /// At most one chunk, which the linking command will carry.
    Buffered(Piece),
    /// A file, with its SHA-256 if it would have fit into one chunk.
    Unnamed(OpenFile, Option<Sha256>),
}

impl From<OpenFile> for Staged {
    fn from(file: OpenFile) -> Staged {
        Staged {
            data: Data::Unnamed(file, None),
            was_tried: AtomicBool::new(false),
            _memory: None,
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
        // Resolve before reading the body, so that a client waiting for "100 Continue" does not send it in
        // vain.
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
        let mut body = UploadBody::new(
            body,
            self.announced_bytes,
            Arc::clone(&self.access.caller.progress),
        );
        // Receive a small body before reserving memory, so that an inactive client cannot hold any.
        let memory = if body.fits_in(SMALL_BYTES_MAX).await? {
            self.access.reserve(Purpose::Small, SMALL_TRANSFER_BYTES).await?
        } else {
            self.access.reserve(Purpose::Transfer, TRANSFER_BYTES).await?
        };
        let budget = &self.access.caller.service.memory;
        let mut piece = body.next_piece(budget).await?;
        let data = if body.has_more().await? {
            let file = self.create_within_quota(target).await?;
            let mut offset = 0;
            let chunk_bytes = u64::from(CHUNK_BYTES_MAX);
            // The response must not depend on whether a buffer was available.
            let is_short = (piece.bytes.len() as u64) < chunk_bytes;
            let mut sha256 = is_short.then(|| digest::Context::new(&digest::SHA256));
            while !piece.bytes.is_empty() {
                inspector.inspect(&piece.bytes).await?;
                let length = piece.bytes.len() as u64;
                sha256.take_if(|_| offset + length > chunk_bytes);
                if let Some(sha256) = &mut sha256 {
                    sha256.update(&piece.bytes);
                }
                let remaining_bytes = self.announced_bytes.map_or(u64::MAX, |bytes| bytes - offset);
                let written = self
                    .access
                    .write_in_turn(&file, offset, piece.bytes.clone(), remaining_bytes)
                    .await;
                drop(piece);
                written?;
                file.check_written()?;
                offset += length;
                piece = body.next_piece(budget).await?;
            }
            let sha256 = sha256.and_then(|sha256| sha256.finish().as_ref().try_into().ok());
            Data::Unnamed(file, sha256.map(Sha256))
        } else {
            inspector.inspect(&piece.bytes).await?;
            Data::Buffered(piece)
        };
        Ok(Staged {
            data,
            was_tried: AtomicBool::new(false),
            _memory: Some(memory),
        })
    }

    /// Rejects a file that is larger than an entire quota, before its body is sent. The current usage decides
    /// nothing here, because it includes deleted files that the leader frees on demand.
    ///
    /// REST does not call this, because its clients would get a broken pipe instead of the error.
    pub(crate) async fn check_announced_size(&self, target: &Target) -> Result<(), ApiError> {
        let bytes = self.announced_bytes.unwrap_or(0);
        // Usage that does not grow is allowed even above the limit.
        let replaced_bytes = target.replaced.as_ref().map_or(0, |file| file.allocated_bytes);
        if bytes <= replaced_bytes.max(CHUNK_BYTES_MAX.into()) {
            return Ok(());
        }
        let quotas = if_exists(
            self.access
                .query(Query::quotas(target.destination.directory))
                .await,
        )?;
        let mut limits = quotas.iter().flatten().filter_map(|quota| quota.limits.bytes);
        if limits.any(|limit| bytes > limit) {
            return Err(FsError::QuotaExceeded.into());
        }
        Ok(())
    }

    /// Creates the file that receives the body, limited by the quotas of its destination.
    async fn create_within_quota(&self, target: &Target) -> Result<OpenFile, ApiError> {
        let new = target.new_file;
        let mut directory = target.destination.directory;
        for _ in 0..ATTEMPTS_MAX {
            let created = self.access.create_unnamed_in(directory, new);
            if let Some(file) = if_exists(created.await)? {
                return Ok(file);
            }
            // The directory was removed meanwhile, as S3 does when its last object is deleted.
            directory = match locate::locate_directory(&self.access, self.path.split().0).await? {
                Directory::Found(nearest) | Directory::Missing { nearest, .. } => nearest.inode,
                Directory::Blocked { .. } => self.resolve_target().await?.destination.directory,
            };
        }
        Err(changed_each_time())
    }

    /// Checks the path and returns the target.
    pub(crate) async fn resolve_target(&self) -> Result<Target, ApiError> {
        let lookup_began = Instant::now();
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
                return Err(ErrorCode::NotADirectory.because(message));
            }
        };
        let existing = if_exists(existing)?;
        let default_acl = match existing {
            Some(_) => None,
            None => self.access.default_acl(&directory).await?,
        };
        self.target(lookup_began, &directory, missing, existing, default_acl)
            .await
    }

    /// Returns the target for a path whose lookup began at `lookup_began`. `directory` is its deepest
    /// existing directory, which has `default_acl`.
    pub(crate) async fn target(
        &self,
        lookup_began: Instant,
        directory: &Attributes,
        missing: Vec<Name>,
        existing: Option<Attributes>,
        mut default_acl: Option<Acl>,
    ) -> Result<Target, ApiError> {
        self.access
            .require_home(self.path.names().len() - 1 - missing.len())?;
        let Owner { uid, gid } = self.access.owner_in(directory);
        // Missing directories pass on the group and the permissions of `directory`, so one umask serves all
        // of them.
        let umask = self.access.umask_in(directory).await?;
        let is_for_team = umask == TEAM_UMASK || default_acl.is_some();
        let mode = self.mode.map(|mode| mode_of_copy(mode, is_for_team));
        let mut new_file = NewFile {
            uid,
            gid,
            mode: mode.unwrap_or(FILE_MODE & !umask),
            umask: 0,
        };
        let is_new = existing.is_none();
        let mut attributes = Vec::new();
        if let Some(found) = &existing {
            if self.wants_absent {
                return Err(exists(&self.path));
            }
            locate::require_file(&self.access, self.path.names(), found).await?;
            new_file.uid = found.uid;
            new_file.gid = found.gid;
            new_file.mode = found.mode & KEPT_MODE_BITS;
            attributes =
                kept_attributes(if_present(self.access.xattrs_to_keep(found).await)?.unwrap_or_default());
            if let Some(mode) = mode
                && self.access.owns(found.inode).await?
            {
                close_like(mode, &mut new_file.mode, &mut attributes)?;
            }
        } else if let Some(default) = &default_acl {
            let access = default.inherited(mode.unwrap_or(FILE_MODE));
            new_file.mode = access.merged_into(FILE_MODE);
            attributes.push((AclKind::Access.name(), access.encode()));
        }
        let mut new_directory = NewFile {
            mode: DIRECTORY_MODE,
            umask,
            ..new_file
        };
        if let Some(team) = self.access.caller.rights.team_at(self.path.names()) {
            adapt_directories(team, directory, &mut new_directory, &mut default_acl);
            // Replacing a colleague's file changes no permissions.
            if new_file.uid == uid {
                adapt_file(team, &mut new_file, &mut attributes);
            }
        }
        let entry = Entry {
            path: self.path.names().to_vec(),
            parent: directory.inode,
            found: existing,
        };
        let change = if is_new { PathUse::Adds } else { PathUse::Changes };
        let destination = Destination {
            directory: directory.inode,
            missing,
            new_directory,
            default_acl: if is_new { default_acl } else { None },
            name: entry.name(),
            attributes,
            mtime: self.mtime,
            object: None,
            before: self.guard.requirements(&entry, change)?,
            existing: if self.wants_absent {
                IfExists::Refuse
            } else {
                IfExists::Open
            },
        };
        self.access.require_linkable(&destination).await?;
        Ok(Target {
            destination,
            new_file,
            replaced: entry.found,
            lookup_began,
            resolved: Instant::now(),
        })
    }

    /// Gives `staged` its name. Returns `None` if the target has changed concurrently, and must be resolved
    /// again.
    pub(crate) async fn try_link(
        &self,
        staged: &Staged,
        target: &Target,
    ) -> Result<Option<Stored>, ApiError> {
        let (data, known_sha256) = match &staged.data {
            Data::Buffered(piece) => (Unlinked::Bytes(piece.bytes.clone()), None),
            Data::Unnamed(file, sha256) => (Unlinked::File(file.handle), *sha256),
        };
        let caller = &self.access.caller;
        let mut last = caller.service.upload_order.turn(self.path.names()).await;
        let Some(destination) = self.ordered(staged, target, last.as_ref())? else {
            return Ok(None);
        };
        let linked = self.access.link(data, target.new_file, destination);
        let linked = unless_outdated(linked.await)?;
        if let (None, Data::Unnamed(file, _)) = (&linked, &staged.data) {
            file.check_written()?;
        }
        if let Some((file, _)) = &linked {
            *last = caller.progress.outliving.as_ref().map(|request| LastUpload {
                file: Some(file.clone()),
                arrival: request.arrival,
                stored: Instant::now(),
            });
        }
        Ok(linked.map(|(attributes, sha256)| Stored {
            attributes,
            sha256: sha256.or(known_sha256),
            is_new: target.replaced.is_none(),
        }))
    }

    /// Returns the destination of `target`, with the condition that keeps an upload without a client from
    /// replacing a later file. Returns `None` if the target must be resolved again.
    fn ordered(
        &self,
        staged: &Staged,
        target: &Target,
        last: Option<&LastUpload>,
    ) -> Result<Option<Destination>, ApiError> {
        let mut destination = target.destination.clone();
        // A client may leave while the command waits. One that stays must not lose to other writers forever.
        let is_first = !staged.was_tried.swap(true, Ordering::Relaxed);
        let request = self.access.caller.progress.outliving.as_ref();
        let Some(request) = request.filter(|request| is_first || request.is_abandoned()) else {
            return Ok(Some(destination));
        };
        let since = last.filter(|last| last.stored > target.lookup_began);
        match since.map_or(target.replaced.as_ref(), |last| last.file.as_ref()) {
            file if request.is_abandoned() && is_later(file, last, &request.arrival) => {
                let path = display_names(self.path.names());
                tracing::info!(
                    path,
                    "dropped an upload whose client has left, because its path has changed since"
                );
                return Err(ErrorCode::ChangedMeanwhile.because("a later request has changed the file"));
            }
            None => destination.existing = IfExists::Refuse,
            Some(_) if !destination.missing.is_empty() => return Ok(None),
            file => {
                let condition = unchanged(
                    destination.directory,
                    destination.name.clone(),
                    file,
                    Version::Any,
                );
                destination.before.push(condition);
            }
        }
        Ok(Some(destination))
    }
}

/// Closes a replaced file to the group and to others, if they could not read the `original` of its new data.
fn close_like(original: u16, mode: &mut u16, attributes: &mut Xattrs) -> Result<(), FsError> {
    for class in [0o070, 0o007] {
        if original & class & 0o044 == 0 {
            *mode &= !class;
        }
    }
    for (_, value) in attributes
        .iter_mut()
        .filter(|(name, _)| AclKind::of(name).is_some())
    {
        if let Some(acl) = Acl::decode(value)? {
            *value = acl.with_mode(*mode).encode();
        }
    }
    Ok(())
}

fn exists(path: &FilePath) -> ApiError {
    let message = format!("'{}' already exists", display_names(path.names()));
    ApiError::new(
        axum::http::StatusCode::PRECONDITION_FAILED,
        ErrorCode::Exists,
        message,
    )
    .hint("with If-None-Match: * an existing file is not replaced; omit the header to replace it")
}

/// Drops the attributes that describe the old data, such as file capabilities and signatures. The rest must
/// fit into one command.
fn kept_attributes(mut found: Xattrs) -> Xattrs {
    found.retain(|(name, _)| {
        name.as_bytes().starts_with(b"user.") || AclKind::of(name) == Some(AclKind::Access)
    });
    let mut bytes = 0;
    found.retain(|(name, value)| {
        bytes += name.as_bytes().len() + value.len();
        bytes <= KEPT_ATTRIBUTES_BYTES_MAX
    });
    found.truncate(KEPT_ATTRIBUTES_MAX);
    found
}
