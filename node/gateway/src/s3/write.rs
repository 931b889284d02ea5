//! PutObject, and the writing of files for all of S3, with the steps of a REST [`Upload`].
//!
//! The length, digests and trailers of a body are verified before it can be committed. One command then
//! stores the record, checks the preconditions and links the file, so that of several conditional writers
//! exactly one succeeds.

use std::sync::Arc;
use std::time::Instant;

use axum::http::header::ETAG;
use axum::response::{IntoResponse, Response};
use quorumfs_proto::object::{Object, ObjectChange};
use quorumfs_proto::{Acl, FileKind, InodeNumber, Operation};

use super::conditions::{WriteCondition, quoted_etag};
use super::folders;
use super::hashing::Hashing;
use super::lookup::Resolved;
use super::request::{Payload, S3Request};
use super::syntax::checksums::{Digests, Expected};
use super::syntax::error::{Code, S3Error};
use super::syntax::object_headers;
use crate::files::access::{ATTEMPTS_MAX, changed_each_time};
use crate::files::conditional::{Guard, Version};
use crate::files::error::ErrorCode;
use crate::files::path::FilePath;
use crate::files::store::{Parents, Staged, Target, Upload};
use crate::files::upload_body::UploadBody;

/// A command that directly follows the completion of an upload in the log finds its parts still counted. The
/// leader frees them before the next attempt, which clients would not make.
const QUOTA_ATTEMPTS_MAX: usize = 3;

/// A write whose key and preconditions were acceptable when it began.
pub(super) struct ObjectWrite {
    upload: Upload,
    bucket_depth: usize,
    condition: WriteCondition,
    target: Target,
}

impl ObjectWrite {
    /// Checks the path and the condition. [`Parents::Required`] is for parts, whose directory is their
    /// upload.
    pub(super) async fn prepare(
        request: &S3Request,
        path: FilePath,
        condition: WriteCondition,
        parents: Parents,
    ) -> Result<ObjectWrite, S3Error> {
        let upload = Upload {
            access: request.access.clone(),
            path,
            wants_absent: condition.wants_absent,
            parents,
            guard: Guard::default(),
            mtime: None,
            mode: None,
            announced_bytes: None,
        };
        let bucket_depth = request.bucket_path.len();
        let target = resolve(&upload, bucket_depth, &condition).await?;
        Ok(ObjectWrite {
            upload,
            bucket_depth,
            condition,
            target,
        })
    }

    /// Lets the command that commits the object also remove an upload from the directory `uploads`.
    pub(super) fn ending_upload_in(mut self, uploads: InodeNumber) -> ObjectWrite {
        self.upload.access = self.upload.access.unchecked_in(uploads);
        self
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

    /// Creates an empty file, which the caller fills by sharing extents. It therefore needs no quota until it
    /// is linked. The command ends with `then`.
    pub(super) async fn create_unnamed(
        &self,
        then: Vec<Operation>,
    ) -> Result<(Staged, InodeNumber), S3Error> {
        let file = self
            .upload
            .access
            .create_unnamed(self.target.new_file, then)
            .await?;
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

    /// Makes one attempt to commit, with the operations `before` in the same command. Returns `None` if the
    /// key, or something that those operations require, has changed.
    pub(super) async fn try_commit(
        &mut self,
        staged: &Staged,
        change: ObjectChange,
        before: Vec<Operation>,
    ) -> Result<Option<Object>, S3Error> {
        // A target that has a record was used by an earlier attempt.
        if self.target.destination.object.is_some() || !self.target.is_recent_for(staged) {
            self.target = resolve(&self.upload, self.bucket_depth, &self.condition).await?;
        }
        self.target.destination.before.extend(before);
        self.target.destination.object = Some(change);
        let mut attempts = 0;
        let stored = loop {
            attempts += 1;
            match self.upload.try_link(staged, &self.target).await {
                Err(error) if error.code == ErrorCode::QuotaExceeded && attempts < QUOTA_ATTEMPTS_MAX => {}
                linked => break linked?,
            }
        };
        Ok(stored.map(|stored| Object {
            attributes: stored.attributes,
            record: match self.target.destination.object.take() {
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
    let access = &upload.access;
    let path = upload.path.names();
    let began = Instant::now();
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
        .target(began, &resolved.directory, missing, existing, default_acl)
        .await?;
    if condition.is_about_version() {
        target
            .destination
            .before
            .push(resolved.entry().unchanged(Version::Same));
    }
    Ok(target)
}

pub(super) async fn put(mut request: S3Request) -> Result<Response, S3Error> {
    Ok(stored(&store(&mut request).await?))
}

/// Stores the body of `request` at its key. A small object costs one query and one command, and a rejected
/// one changes nothing.
pub(super) async fn store(request: &mut S3Request) -> Result<Object, S3Error> {
    let at = request.object()?;
    let condition = WriteCondition::of(&request.headers)?;
    let expected = Expected::of(&request.headers)?;
    let mut record = object_headers::from_request(&request.headers)?;
    let object = if at.key.is_folder() {
        let payload = request.payload()?;
        let mut body = UploadBody::new(
            payload.body,
            payload.length,
            Arc::clone(&request.access.caller.progress),
        );
        if body.has_more().await? {
            return Err(folders::has_data());
        }
        let expected = expected.with_payload_hash(payload.sha256);
        record.checksum = expected
            .verify_bytes(b"", |name| payload.trailers.get(name))?
            .checksum;
        Box::pin(folders::put(&request.access, &at, &condition, record)).await?
    } else {
        let mut write = ObjectWrite::prepare(request, at.path, condition, Parents::Created).await?;
        let (staged, digests) = write.receive(request.payload()?, expected).await?;
        record.md5 = Some(digests.md5);
        record.checksum = digests.checksum;
        write.commit(&staged, ObjectChange::record(record)).await?
    };
    Ok(object)
}

/// Returns the response to the upload of an object or a part.
pub(super) fn stored(object: &Object) -> Response {
    let mut response = [(ETAG, quoted_etag(object))].into_response();
    if let Some(checksum) = object.record.as_ref().and_then(|record| record.checksum.as_ref()) {
        object_headers::add_checksum(response.headers_mut(), checksum, 0);
    }
    response
}
