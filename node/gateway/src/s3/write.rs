//! Writes a file for S3, with the steps of a REST [`Upload`].
//!
//! The length, digests and trailers of a body are verified before it can be committed. One command then stores the record, checks
//! the preconditions and links the file, so that of several conditional writers exactly one succeeds.

use std::sync::Arc;

use quorumfs_proto::object::{Object, ObjectChange};
use quorumfs_proto::{Acl, FileKind, InodeNumber, Operation};

use super::conditions::WriteCondition;
use super::folders;
use super::hashing::Hashing;
use super::lookup::Resolved;
use super::payload::Payload;
use super::request::S3Request;
use super::syntax::checksums::{Digests, Expected};
use super::syntax::error::{Code, S3Error};
use crate::files::access::{ATTEMPTS_MAX, changed_each_time};
use crate::files::guard::{Guard, Version};
use crate::files::path::FilePath;
use crate::files::store::{Parents, Replace, Staged, Target, Upload};

/// A command that directly follows the completion of an upload in the log finds its parts still counted. The leader frees them
/// before the next attempt, which clients would not make.
const QUOTA_ATTEMPTS_MAX: usize = 3;

/// A write whose key and preconditions were acceptable when it began.
pub(super) struct ObjectWrite {
    upload: Upload,
    bucket_depth: usize,
    condition: WriteCondition,
    target: Target,
    /// Whether a command was already sent for `target`.
    is_target_used: bool,
}

impl ObjectWrite {
    /// Checks the path and the condition. [`Parents::Required`] is for parts, whose directory is their upload.
    pub(super) async fn prepare(
        request: &S3Request,
        path: FilePath,
        condition: WriteCondition,
        parents: Parents,
    ) -> Result<ObjectWrite, S3Error> {
        let upload = Upload {
            access: request.access.clone(),
            service: Arc::clone(&request.service),
            progress: Arc::clone(&request.progress),
            path,
            replace: if condition.wants_absent {
                Replace::Never
            } else {
                Replace::Allowed
            },
            parents,
            guard: Guard::default(),
            mtime: None,
            announced_bytes: None,
        };
        let bucket_depth = request.bucket_path().len();
        let target = resolve(&upload, bucket_depth, &condition).await?;
        Ok(ObjectWrite {
            upload,
            bucket_depth,
            condition,
            target,
            is_target_used: false,
        })
    }

    /// Receives and verifies the body.
    pub(super) async fn receive(
        &mut self,
        payload: Payload,
        expected: Expected,
    ) -> Result<(Staged, Digests), S3Error> {
        let expected = expected.with_payload_hash(payload.sha256);
        let mut hashing = Hashing::new(&expected);
        self.upload.announced_bytes = payload.length;
        self.upload.check_announced_size(&self.target).await?;
        let staged = self
            .upload
            .receive(&self.target, payload.body, &mut hashing)
            .await?;
        let digests = expected.verify(hashing.take().await?, |name| payload.trailers.get(name))?;
        Ok((staged, digests))
    }

    /// Creates an empty file, which the caller fills by sharing extents.
    pub(super) async fn create_unnamed(&self) -> Result<(Staged, InodeNumber), S3Error> {
        let file = self.upload.create_unnamed(&self.target).await?;
        let inode = file.attributes()?.inode;
        Ok((file.into(), inode))
    }

    /// Gives `staged` its record and its name.
    pub(super) async fn commit(&mut self, staged: &Staged, change: ObjectChange) -> Result<Object, S3Error> {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(object) = self.try_commit(staged, change.clone(), Vec::new()).await? {
                return Ok(object);
            }
        }
        Err(changed_each_time().into())
    }

    /// Makes one attempt to commit, with the operations `before` in the same command. Returns `None` if the key, or something that
    /// those operations require, has changed.
    pub(super) async fn try_commit(
        &mut self,
        staged: &Staged,
        change: ObjectChange,
        before: Vec<Operation>,
    ) -> Result<Option<Object>, S3Error> {
        if self.is_target_used || !self.target.is_recent_for(staged) {
            self.target = resolve(&self.upload, self.bucket_depth, &self.condition).await?;
        }
        self.is_target_used = true;
        self.target.required.extend(before);
        self.target.object = Some(change);
        let mut attempts = 0;
        let stored = loop {
            attempts += 1;
            match self.upload.try_link(staged, &self.target).await {
                Err(error) if error.code == "quota_exceeded" && attempts < QUOTA_ATTEMPTS_MAX => {}
                linked => break linked?,
            }
        };
        Ok(stored.map(|stored| Object {
            attributes: stored.attributes,
            record: match self.target.object.take() {
                Some(ObjectChange::Record { record, .. }) => Some(*record),
                _ => None,
            },
            is_implicit: false,
        }))
    }
}

async fn resolve(
    upload: &Upload,
    bucket_depth: usize,
    condition: &WriteCondition,
) -> Result<Target, S3Error> {
    let (access, path) = (&upload.access, upload.path.names());
    let mut resolved = Resolved::of(access, path, bucket_depth).await?;
    if resolved
        .lookup
        .found
        .as_ref()
        .is_some_and(|found| found.is_implicit)
    {
        Box::pin(folders::clear_hidden(access, path, bucket_depth)).await?;
        resolved = Resolved::of(access, path, bucket_depth).await?;
    }
    resolved.require_kind(FileKind::File)?;
    let missing = resolved.missing_parents().to_vec();
    if upload.parents == Parents::Required && !missing.is_empty() {
        return Err(Code::NoSuchUpload.because("the upload was completed or aborted; start a new one"));
    }
    let existing = resolved.object(false);
    condition.check(existing)?;
    let existing = existing.map(|object| object.attributes.clone());
    let default_acl = match &resolved.lookup.default_acl {
        Some(encoded) => Acl::decode(encoded)?,
        None => None,
    };
    let mut target = upload
        .target(&resolved.directory, missing, existing, default_acl)
        .await?;
    if condition.is_about_version() {
        target.required.push(resolved.entry().unchanged(Version::Same));
    }
    Ok(target)
}
