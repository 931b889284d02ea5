//! Multipart uploads.
//!
//! Invariant: all state of an upload is in the filesystem ([`upload`]), so any node can continue it, and it counts towards quotas.

mod abandoned;
mod completion;
mod list;
mod upload;

use axum::http::StatusCode;
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use quorumfs_proto::command::Condition;
use quorumfs_proto::object::{ChecksumAlgorithm, ObjectChange, ObjectRecord};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{FsError, Name, Operation};

use super::conditions::{WriteCondition, quoted_etag};
use super::copy::Source;
use super::request::{S3Request, no_such_bucket};
use super::syntax::checksums::{self, Digests, Expected};
use super::syntax::error::{Code, S3Error};
use super::syntax::multipart::{copied_range, requested_checksum};
use super::syntax::object_headers;
use super::syntax::parts::{part_number, write_checksum};
use super::syntax::xml::Xml;
use super::write::ObjectWrite;
use super::{keep_alive, put};
use crate::files::access::{fs_result, if_exists};
use crate::files::path::FilePath;
use crate::files::store::Parents;
use upload::{Upload, new_id, no_such_upload, part_name, prune, upload_path};

pub use abandoned::AbandonedUploads;
pub(super) use completion::complete;
pub(super) use list::{list_parts, list_uploads};

pub(super) async fn create(request: S3Request) -> Result<Response, S3Error> {
    let object = request.object()?;
    if object.key.is_folder() {
        return Err(Code::InvalidKey
            .because("a key that ends in a slash is a directory, which cannot have data; remove the slash"));
    }
    let mut record = object_headers::from_request(&request.headers)?;
    record.checksum = requested_checksum(&request.headers)?;
    let headers = Vec::from_iter(record.checksum.iter().flat_map(|kind| {
        [
            ("x-amz-checksum-algorithm", checksums::name(kind.algorithm)),
            ("x-amz-checksum-type", checksums::kind(kind)),
        ]
    }));
    // A key that cannot be stored, or a condition that does not hold, is rejected now, before the client sends its data.
    let condition = WriteCondition::of(&request.headers)?;
    ObjectWrite::prepare(&request, object.path, condition, Parents::Created).await?;
    let (bucket, id) = (request.find_bucket().await?, new_id());
    let mut operations = Upload::creation(&bucket, &id, object.key.as_str(), record);
    operations.push(unlocked(&request, &id, PathUse::Adds));
    fs_result(request.access.apply(operations).await)?.map_err(|error| match error {
        FsError::NotFound | FsError::Stale => no_such_bucket(),
        FsError::Exists | FsError::NotDirectory => {
            Code::KeyConflict.because("the bucket's .s3-uploads is not a directory; remove it on a mount")
        }
        other => other.into(),
    })?;
    let mut xml = Xml::new("InitiateMultipartUploadResult");
    xml.text("Bucket", request.bucket())
        .text("Key", object.key.as_str())
        .text("UploadId", id);
    Ok((AppendHeaders(headers), xml).into_response())
}

pub(super) async fn abort(request: S3Request) -> Result<Response, S3Error> {
    let upload = Upload::find(&request).await?;
    let operations = vec![unlocked(&request, &upload.id, PathUse::Removes), upload.removal()];
    // Without this condition, the leader must recall the write leases of all mounts. It fails only if a part has just arrived.
    let if_unchanged = [vec![upload.unchanged()], operations.clone()].concat();
    if if_exists(request.access.apply(if_unchanged).await)?.is_none() {
        if_exists(request.access.apply(operations).await)?.ok_or_else(no_such_upload)?;
    }
    prune(&request.access, upload.bucket).await;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Returns the condition that no WebDAV lock covers the directory of an upload.
fn unlocked(request: &S3Request, id: &Name, change: PathUse) -> Operation {
    Operation::Require(Condition::Unlocked {
        path: upload_path(request, id),
        change,
        tokens: Vec::new(),
    })
}

pub(super) async fn upload_part(mut request: S3Request) -> Result<Response, S3Error> {
    let mut expected = Expected::of(&request.headers)?;
    let (mut write, algorithm) = prepare_part(&request).await?;
    if let Some(algorithm) = algorithm {
        expected = expected.requiring(algorithm)?;
    }
    let (staged, digests) = write.receive(request.payload()?, expected).await?;
    Ok(put::stored(&write.commit(&staged, part_record(digests)).await?))
}

/// The part shares the extents of its source. The data is read once, because the ETag of a part is its MD5.
pub(super) async fn copy_part(request: S3Request) -> Result<Response, S3Error> {
    let (mut write, algorithm) = prepare_part(&request).await?;
    let source = Source::open(&request).await?;
    let range = copied_range(&request.headers, source.size())?;
    keep_alive::respond(async move {
        let digests = source.digests(&request, range.clone(), algorithm).await?;
        let (staged, file) = write.create_unnamed().await?;
        source.share(&request.access, range, file).await?;
        let part = write.commit(&staged, part_record(digests.clone())).await?;
        let mut xml = Xml::new("CopyPartResult");
        xml.time("LastModified", part.attributes.mtime)
            .text("ETag", quoted_etag(&part));
        write_checksum(&mut xml, digests.checksum.as_ref());
        Ok(xml)
    })
    .await
}

/// Begins the write of a part. Also returns the checksum algorithm of its upload.
async fn prepare_part(request: &S3Request) -> Result<(ObjectWrite, Option<ChecksumAlgorithm>), S3Error> {
    let number = part_number(request.parameters.get("partNumber").unwrap_or_default())?;
    let upload = Upload::find(request).await?;
    let mut names = upload_path(request, &upload.id);
    names.push(part_name(number));
    let path = FilePath::from_names(names).ok_or_else(no_such_upload)?;
    let write = ObjectWrite::prepare(request, path, WriteCondition::default(), Parents::Required).await?;
    Ok((write, upload.checksum().map(|kind| kind.algorithm)))
}

fn part_record(digests: Digests) -> ObjectChange {
    ObjectChange::record(ObjectRecord {
        md5: Some(digests.md5),
        checksum: digests.checksum,
        ..ObjectRecord::default()
    })
}
