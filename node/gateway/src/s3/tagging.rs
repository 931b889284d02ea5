//! GetObjectTagging, PutObjectTagging and DeleteObjectTagging.
//!
//! Invariant: a change of tags keeps the ETag and the modification time. Its command requires the version
//! whose record was read, so it never gives that record to other data.

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::Operation;
use quorumfs_proto::command::Target;
use quorumfs_proto::object::{ObjectChange, ObjectDetail};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::permissions::READ;

use super::lookup::{self, Resolved};
use super::request::{S3Request, no_such_key};
use super::syntax::error::S3Error;
use super::syntax::tags::Tags;
use crate::files::access::{ATTEMPTS_MAX, changed_each_time, unless_outdated};
use crate::files::conditional::Version;

pub(super) async fn get(request: S3Request) -> Result<Response, S3Error> {
    let found = lookup::find(&request.access, &request.object()?, ObjectDetail::default()).await?;
    Ok(Tags::of(found.object.record.as_ref()).document().into_response())
}

pub(super) async fn put(mut request: S3Request) -> Result<Response, S3Error> {
    let tags = Tags::from_document(&request.required_xml("Tagging").await?)?;
    replace(&request, &tags).await?;
    Ok(StatusCode::OK.into_response())
}

pub(super) async fn delete(request: S3Request) -> Result<Response, S3Error> {
    replace(&request, &Tags::default()).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn replace(request: &S3Request, tags: &Tags) -> Result<(), S3Error> {
    let access = &request.access;
    let at = request.object()?;
    for _ in 0..ATTEMPTS_MAX {
        let resolved = Resolved::of(access, at.path.names(), at.bucket_path.len()).await?;
        let found = resolved.object(at.key.is_folder()).ok_or_else(no_such_key)?;
        access.require(&found.attributes, READ).await?;
        if Tags::of(found.record.as_ref()) == *tags {
            return Ok(());
        }
        let inode = found.attributes.inode;
        let mut record = found.record.clone().unwrap_or_default();
        tags.store(&mut record);
        let mut parts = Vec::new();
        if record.part_count > 0 {
            let detail = ObjectDetail {
                parts: true,
                extents: false,
            };
            let Some((lookup, _)) = unless_outdated(access.object_with(inode, Vec::new(), detail).await)?
            else {
                continue;
            };
            parts = lookup.parts;
        }
        let mut operations = resolved.unlocked(PathUse::Changes);
        // The version of a directory changes with every upload into it.
        let version = if at.key.is_folder() {
            Version::Any
        } else {
            Version::Same
        };
        operations.push(resolved.entry().unchanged(version));
        operations.push(Operation::SetObject {
            inode: Target::Inode(inode),
            change: ObjectChange::Record {
                record: Box::new(record),
                parts,
            },
        });
        if unless_outdated(access.apply(operations).await)?.is_some() {
            return Ok(());
        }
    }
    Err(changed_each_time().into())
}
