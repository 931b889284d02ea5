//! Multipart uploads.
//!
//! Invariant: all state of an upload is in the filesystem ([`upload`]), so any node can continue it, and it counts towards quotas.

mod abandoned;
mod completion;
mod upload;

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use quorumfs_proto::FsError;
use quorumfs_proto::object::{Checksum, ChecksumAlgorithm, ObjectChange, ObjectRecord};
use quorumfs_proto::path_lock::PathUse;

use super::conditions::{WriteCondition, quoted_etag};
use super::lookup::Found;
use super::request::{S3Request, no_such_bucket};
use super::syntax::checksums::{self, Digests, Expected};
use super::syntax::error::{Code, S3Error};
use super::syntax::multipart::{copied_range, part_number, requested_checksum};
use super::syntax::object_headers;
use super::syntax::uri::encode_path;
use super::syntax::xml::Xml;
use super::write::ObjectWrite;
use super::{keep_alive, write};
use crate::files::access::{fs_result, if_exists};
use crate::files::conditional::unlocked;
use crate::files::entries::Entries;
use crate::files::path::FilePath;
use crate::files::store::Parents;
use upload::{Upload, new_id, no_such_upload, part_name, prune, upload_path};

pub use abandoned::AbandonedUploads;
pub(super) use completion::complete;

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
    operations.push(unlocked(upload_path(&request, &id), PathUse::Adds));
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
    let operations = vec![
        unlocked(upload_path(&request, &upload.id), PathUse::Removes),
        upload.removal(),
    ];
    // Without this condition, the leader must recall the write leases of all mounts. It fails only if a part has just arrived.
    let if_unchanged = [vec![upload.unchanged()], operations.clone()].concat();
    if if_exists(request.access.apply(if_unchanged).await)?.is_none() {
        if_exists(request.access.apply(operations).await)?.ok_or_else(no_such_upload)?;
    }
    prune(&request.access, upload.bucket).await;
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) async fn upload_part(mut request: S3Request) -> Result<Response, S3Error> {
    let mut expected = Expected::of(&request.headers)?;
    let (mut write, algorithm) = prepare_part(&request).await?;
    if let Some(algorithm) = algorithm {
        expected = expected.requiring(algorithm)?;
    }
    let (staged, digests) = write.receive(request.payload()?, expected).await?;
    Ok(write::stored(&write.commit(&staged, part_record(digests)).await?))
}

/// The part shares the extents of its source. The data is read once, because the ETag of a part is its MD5.
pub(super) async fn copy_part(request: S3Request) -> Result<Response, S3Error> {
    let (mut write, algorithm) = prepare_part(&request).await?;
    let source = Found::copy_source(&request).await?;
    let range = copied_range(&request.headers, source.size())?;
    keep_alive::respond(async move {
        let digests = source.digests(&request.access, range.clone(), algorithm).await?;
        let (staged, file) = write.create_unnamed().await?;
        source.share(&request.access, range, file).await?;
        let part = write.commit(&staged, part_record(digests.clone())).await?;
        let mut xml = Xml::new("CopyPartResult");
        xml.time("LastModified", part.attributes.mtime)
            .text("ETag", quoted_etag(&part))
            .part_checksum(digests.checksum.as_ref());
        Ok(xml)
    })
    .await
}

/// Begins the write of a part. Also returns the checksum algorithm of its upload.
async fn prepare_part(request: &S3Request) -> Result<(ObjectWrite, Option<ChecksumAlgorithm>), S3Error> {
    let number = part_number(request.parameters.text("partNumber"))?;
    let upload = Upload::find(request).await?;
    let mut names = upload_path(request, &upload.id);
    names.push(part_name(number));
    let path = FilePath::from_names(names).ok_or_else(no_such_upload)?;
    let write = ObjectWrite::prepare(request, path, WriteCondition::default(), Parents::Required).await?;
    Ok((write, upload.record.checksum.map(|kind| kind.algorithm)))
}

fn part_record(digests: Digests) -> ObjectChange {
    ObjectChange::record(ObjectRecord {
        md5: Some(digests.md5),
        checksum: digests.checksum,
        ..ObjectRecord::default()
    })
}

pub(super) async fn list_parts(request: S3Request) -> Result<Response, S3Error> {
    let max = request.parameters.page_size("max-parts")?;
    let marker = request
        .parameters
        .number::<u32>("part-number-marker")?
        .unwrap_or(0);
    let _permit = request.access.permit(|limits| &limits.lists).await?;
    let upload = Upload::find(&request).await?;
    let (mut numbers, mut entries) = (BTreeSet::new(), Entries::of(upload.directory.inode));
    while let Some(entry) = if_exists(entries.next(&request.access).await)?.flatten() {
        numbers.extend(part_number(&entry.name.to_string()).ok());
    }
    numbers.retain(|number| u32::from(*number) > marker);
    let page = Vec::from_iter(numbers.iter().copied().take(max));
    let parts = upload.parts(&request.access, &page).await?;
    // A removed upload loses its parts gradually. If this one still exists, the page is complete.
    Upload::find(&request).await?;
    let mut xml = Xml::new("ListPartsResult");
    xml.text("Bucket", request.bucket())
        .text("Key", &upload.key)
        .text("UploadId", &upload.id)
        .text("PartNumberMarker", marker)
        .text(
            "NextPartNumberMarker",
            page.last().map_or(marker, |last| u32::from(*last)),
        )
        .text("MaxParts", max)
        .text("IsTruncated", max > 0 && numbers.len() > max);
    describe(&mut xml, upload.record.checksum.as_ref());
    for (number, part) in page.iter().zip(parts) {
        let Some(part) = part else { continue };
        xml.open("Part")
            .text("PartNumber", number)
            .time("LastModified", part.attributes.mtime)
            .text("ETag", quoted_etag(&part))
            .text("Size", part.attributes.size)
            .part_checksum(part.record.and_then(|record| record.checksum).as_ref())
            .close();
    }
    Ok(xml.into_response())
}

/// Reads the record of each unfinished upload of the bucket, but keeps only the page in memory.
pub(super) async fn list_uploads(request: S3Request) -> Result<Response, S3Error> {
    let parameters = &request.parameters;
    let max = parameters.page_size("max-uploads")?;
    let prefix = parameters.text("prefix");
    let delimiter = parameters.given("delimiter");
    let key_marker = parameters.text("key-marker");
    let id_marker = parameters.given("upload-id-marker");
    let encoding = parameters.given("encoding-type");
    if encoding.is_some_and(|encoding| encoding != "url") {
        return Err(Code::InvalidArgument.because("encoding-type must be url"));
    }
    let _permit = request.access.permit(|limits| &limits.lists).await?;
    let bucket = request.find_bucket().await?;
    // The map is ordered by key and ID. A common prefix has an empty ID.
    let (mut page, mut is_truncated) = (BTreeMap::new(), false);
    Upload::for_each(&request.access, bucket.inode, |upload| {
        let Some(rest) = upload.key.strip_prefix(prefix) else {
            return;
        };
        let (key, id) = match delimiter.and_then(|delimiter| Some(rest.find(delimiter)? + delimiter.len())) {
            Some(end) => (&upload.key[..prefix.len() + end], String::new()),
            None => (upload.key.as_str(), upload.id.to_string()),
        };
        if key > key_marker || (key == key_marker && id_marker.is_some_and(|marker| id.as_str() > marker)) {
            page.insert(
                (key.to_string(), id),
                (upload.directory.birth_time, upload.record.checksum),
            );
        }
        if page.len() > max {
            page.pop_last();
            is_truncated = max > 0;
        }
    })
    .await?;
    let encoded = |text: &str| match encoding {
        Some(_) => encode_path(text.as_bytes()),
        None => text.to_string(),
    };
    let (next_key, next_id) = page.keys().next_back().cloned().unwrap_or_default();
    let mut xml = Xml::new("ListMultipartUploadsResult");
    xml.text("Bucket", request.bucket())
        .text("KeyMarker", encoded(key_marker))
        .text("UploadIdMarker", id_marker.unwrap_or_default())
        .text("NextKeyMarker", encoded(&next_key))
        .text("NextUploadIdMarker", next_id)
        .text("Prefix", encoded(prefix))
        .optional("Delimiter", delimiter.map(encoded))
        .optional("EncodingType", encoding)
        .text("MaxUploads", max)
        .text("IsTruncated", is_truncated);
    for ((key, id), (initiated, checksum)) in page.iter().filter(|((_, id), _)| !id.is_empty()) {
        xml.open("Upload")
            .text("Key", encoded(key))
            .text("UploadId", id)
            .time("Initiated", *initiated);
        describe(&mut xml, checksum.as_ref());
        xml.close();
    }
    for (prefix, _) in page.keys().filter(|(_, id)| id.is_empty()) {
        xml.open("CommonPrefixes").text("Prefix", encoded(prefix)).close();
    }
    Ok(xml.into_response())
}

/// Writes the elements that both listings have for an upload.
fn describe(xml: &mut Xml, checksum: Option<&Checksum>) {
    xml.owner("Initiator")
        .owner("Owner")
        .text("StorageClass", "STANDARD")
        .optional(
            "ChecksumAlgorithm",
            checksum.map(|kind| checksums::name(kind.algorithm)),
        )
        .optional("ChecksumType", checksum.map(checksums::kind));
}
