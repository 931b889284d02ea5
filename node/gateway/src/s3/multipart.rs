//! Multipart uploads.
//!
//! Invariant: all state of an upload is in the filesystem ([`upload`]), so any node can continue it, and it
//! counts towards quotas.
//!
//! Completing an upload reads and writes no data: an unnamed file shares the extents of the parts.
//!
//! Invariants of completion:
//! - Each command that shares a part requires the inode and version whose record was verified.
//! - One command links the object and removes the upload. Until then, a failure leaves the upload as it was.
//! - The object records the upload's ID, so a repeated request succeeds on any node, even if it is
//!   conditional.

mod abandoned;
mod upload;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use axum::http::StatusCode;
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use quorumfs_proto::command::{Condition, Target};
use quorumfs_proto::object::{Checksum, ChecksumAlgorithm, Object, ObjectChange, ObjectRecord};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{Attributes, FsError, InodeNumber, Operation};

use self::upload::{Upload, new_id, no_such_upload, part_name, prune, upload_path};
use super::conditions::{WriteCondition, quoted_etag};
use super::keep_alive;
use super::lookup::Found;
use super::request::{S3Request, no_such_bucket};
use super::syntax::checksums::{self, Digests, Expected};
use super::syntax::error::{Code, S3Error};
use super::syntax::multipart::{Completion, copied_range, invalid_part, part_number, requested_checksum};
use super::syntax::object_headers;
use super::syntax::uri::encode_path;
use super::syntax::xml::Xml;
use super::write::{self, ObjectWrite};
use crate::files::access::{ATTEMPTS_MAX, Access, changed_each_time, fs_result, if_exists};
use crate::files::budget::Purpose;
use crate::files::conditional::{Version, unchanged, unlocked};
use crate::files::copying::{OPERATIONS_MAX, processed, share};
use crate::files::entries::{Entries, PAGE_BYTES};
use crate::files::error::ApiError;
use crate::files::path::FilePath;
use crate::files::store::Parents;

pub use abandoned::AbandonedUploads;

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
    // A key that cannot be stored, or a condition that does not hold, is rejected now, before the client
    // sends its data.
    let condition = WriteCondition::of(&request.headers)?;
    condition.store(&mut record);
    ObjectWrite::prepare(&request, object.path, condition, Parents::Created).await?;
    let bucket = request.find_bucket().await?;
    let id = new_id();
    let mut operations = Upload::creation(&request.access, &bucket, &id, object.key.as_str(), record).await?;
    operations.push(unlocked(upload_path(&request, &id), PathUse::Adds));
    // The permission to write the key suffices, although the upload is recorded at the top of the bucket.
    fs_result(request.access.apply_unchecked(operations).await)?.map_err(|error| match error {
        FsError::NotFound | FsError::Stale => no_such_bucket(),
        FsError::Exists | FsError::NotDirectory => {
            Code::KeyConflict.because("the bucket's .s3-uploads is not a directory; remove it on a mount")
        }
        other => other.into(),
    })?;
    let mut xml = Xml::new("InitiateMultipartUploadResult");
    xml.text("Bucket", request.bucket())
        .echo("Key", object.key.as_str())
        .text("UploadId", id);
    Ok((AppendHeaders(headers), xml).into_response())
}

pub(super) async fn abort(request: S3Request) -> Result<Response, S3Error> {
    let upload = Upload::find(&request).await?;
    let operations = vec![
        unlocked(upload_path(&request, &upload.id), PathUse::Removes),
        upload.removal(),
    ];
    // Without this condition, the leader must recall the write leases of all mounts. It fails only if a part
    // has just arrived.
    let if_unchanged = [vec![upload.unchanged()], operations.clone()].concat();
    let access = request.access.unchecked_in(upload.parent);
    if if_exists(access.apply(if_unchanged).await)?.is_none() {
        if_exists(access.apply(operations).await)?.ok_or_else(no_such_upload)?;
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
    keep_alive::respond(request.label.clone(), async move {
        let digests = source.digests(&request.access, range.clone(), algorithm).await?;
        let (staged, file) = write.create_unnamed(Vec::new()).await?;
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

/// Returns the memory for `count` records of parts or uploads, and for the queries that read them.
fn records_bytes(count: usize) -> usize {
    (2 << 20) + count * 1024
}

pub(super) async fn list_parts(request: S3Request) -> Result<Response, S3Error> {
    let max = request.parameters.page_size("max-parts")?;
    let marker = request
        .parameters
        .number::<u32>("part-number-marker")?
        .unwrap_or(0);
    let _memory = request
        .access
        .reserve(Purpose::Work, PAGE_BYTES + records_bytes(max))
        .await?;
    let upload = Upload::find(&request).await?;
    let mut numbers = BTreeSet::new();
    let mut entries = Entries::of(upload.directory.inode);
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
        .echo("Key", &upload.key)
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
    let _memory = request
        .access
        .reserve(Purpose::Work, PAGE_BYTES + records_bytes(max))
        .await?;
    let bucket = request.find_bucket().await?;
    // The map is ordered by key and ID. A common prefix has an empty ID.
    let mut page = BTreeMap::new();
    let mut is_truncated = false;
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

/// A command is sent once it shares this many bytes. Uploaded parts usually have one extent per MiB, so that
/// is about 3 ms of work.
const COMMAND_BYTES_MAX: u64 = 256 << 20;

pub(super) async fn complete(mut request: S3Request) -> Result<Response, S3Error> {
    let body = request.xml("CompleteMultipartUpload").await?;
    let completion = Completion::parse(&request.headers, body)?;
    let memory = request
        .access
        .reserve(Purpose::Completion, records_bytes(completion.numbers().len()))
        .await?;
    keep_alive::respond(request.label.clone(), async move {
        let _memory = memory;
        for _ in 0..ATTEMPTS_MAX {
            let object = match try_complete(&request, &completion).await {
                Ok(None) => continue,
                Ok(Some(object)) => object,
                // A duplicate of this request may win at any step, which makes the upload, a part or a
                // condition fail here.
                Err(error) => completed_earlier(&request, &completion).await?.ok_or(error)?,
            };
            return completed(&request, &object);
        }
        Err(changed_each_time().into())
    })
    .await
}

/// Completes the upload. Returns `None` if the upload, the key or this node's session changed meanwhile.
async fn try_complete(request: &S3Request, completion: &Completion) -> Result<Option<Object>, S3Error> {
    let access = &request.access;
    let condition = WriteCondition::of(&request.headers)?;
    let mut upload = Upload::find(request).await?;
    let condition = condition.or_stored(&mut upload.record);
    let numbers = completion.numbers();
    let found = upload.parts(access, &numbers).await?;
    let mut stored = Vec::new();
    let mut pieces = VecDeque::new();
    let mut size = 0;
    for (&number, part) in numbers.iter().zip(&found) {
        let Some(Object {
            attributes,
            record: Some(record),
            ..
        }) = part
        else {
            // If the whole upload is gone, that is the better explanation.
            Upload::find(request).await?;
            return Err(invalid_part(number, "does not exist"));
        };
        stored.push((attributes.size, record));
        if attributes.size > 0 {
            pieces.push_back(Piece {
                number,
                attributes,
                start: size,
                shared: 0,
            });
        }
        size += attributes.size;
    }
    let (checksum, parts) = completion.verify(upload.record.checksum.as_ref(), &stored)?;
    let mut write = ObjectWrite::prepare(request, request.object()?.path, condition, Parents::Created)
        .await?
        .ending_upload_in(upload.parent);
    let (staged, file) = write
        .create_unnamed(vec![completing(upload.directory.inode, 0)])
        .await?;
    if !share_parts(access, upload.directory.inode, pieces, file).await? {
        return Ok(None);
    }
    // A part with a hard link may outlive the upload, or count once for several parts, so its removal earns
    // no room in a quota.
    let freed = found.iter().flatten().filter(|part| part.attributes.links == 1);
    let part_bytes = freed.map(|part| part.attributes.size).sum();
    let before = vec![
        upload.unchanged(),
        completing(upload.directory.inode, part_bytes),
        upload.removal(),
    ];
    let record = ObjectRecord {
        md5: Some(completion.md5()),
        part_count: parts.len() as u16,
        checksum,
        headers: upload.record.headers,
        upload: Some(upload.id.to_string()),
    };
    let change = ObjectChange::Record {
        record: Box::new(record),
        parts,
    };
    let object = write.try_commit(&staged, change, before).await?;
    if object.is_some() {
        prune(access, upload.bucket).await;
    }
    Ok(object)
}

/// Marks a command as a step of a completion. The parts are already stored, so full disks must not reject it.
fn completing(upload: InodeNumber, part_bytes: u64) -> Operation {
    Operation::Require(Condition::Completing { upload, part_bytes })
}

/// A part that is not yet shared in full.
struct Piece<'a> {
    number: u16,
    attributes: &'a Attributes,
    /// The offset of the part in the object.
    start: u64,
    shared: u64,
}

/// Shares the parts in `directory` with `file`. Returns `false` if one of them has changed.
async fn share_parts(
    access: &Access,
    directory: InodeNumber,
    mut left: VecDeque<Piece<'_>>,
    file: InodeNumber,
) -> Result<bool, ApiError> {
    while !left.is_empty() {
        let mut batch = Vec::new();
        let mut operations = Vec::new();
        let mut bytes = 0;
        while bytes < COMMAND_BYTES_MAX
            && operations.len() < OPERATIONS_MAX
            && let Some(piece) = left.pop_front()
        {
            let part = piece.attributes;
            let at = piece.start + piece.shared;
            operations.push(unchanged(
                directory,
                part_name(piece.number),
                Some(part),
                Version::Same,
            ));
            operations.push(share(
                part.inode,
                piece.shared..part.size,
                Target::Inode(file),
                at,
            ));
            bytes += part.size - piece.shared;
            batch.push(piece);
        }
        operations.push(completing(directory, 0));
        let Some(outcome) = if_exists(access.apply(operations).await)? else {
            return Ok(false);
        };
        for (index, mut piece) in batch.into_iter().enumerate() {
            match processed(outcome.results.get(2 * index + 1)) {
                0 => return Err(ApiError::internal("an unchanged part ended early")),
                bytes => piece.shared += bytes,
            }
            if piece.shared < piece.attributes.size {
                left.push_front(piece);
            }
        }
    }
    Ok(true)
}

/// Returns the object at the key if this upload created it from the same parts.
async fn completed_earlier(request: &S3Request, completion: &Completion) -> Result<Option<Object>, S3Error> {
    let path = request.object()?.path.names().to_vec();
    let found = request.access.object(InodeNumber::ROOT, path).await?.found;
    let is_same = |record: &ObjectRecord| {
        record.upload.as_deref() == request.parameters.get("uploadId") && record.md5 == Some(completion.md5())
    };
    Ok(found.filter(|object| object.record.as_ref().is_some_and(is_same)))
}

fn completed(request: &S3Request, object: &Object) -> Result<Xml, S3Error> {
    let key = request.object()?.key;
    let mut xml = Xml::new("CompleteMultipartUploadResult");
    xml.text("Location", request.location(&key))
        .text("Bucket", request.bucket())
        .echo("Key", key.as_str())
        .text("ETag", quoted_etag(object))
        .object_checksum(object);
    Ok(xml)
}
