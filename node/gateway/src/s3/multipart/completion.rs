//! CompleteMultipartUpload. No data is read or written: an unnamed file shares the extents of the parts.
//!
//! Invariants:
//! - Each command that shares a part requires the inode and version whose record was verified.
//! - One command links the object and removes the upload. Until then, a failure leaves the upload as it was.
//! - The object records the upload's ID, so a repeated request succeeds on any node, even if it is conditional.

use std::collections::VecDeque;

use axum::response::Response;
use quorumfs_proto::command::{Condition, Target};
use quorumfs_proto::object::{Object, ObjectChange, ObjectRecord};
use quorumfs_proto::{Attributes, InodeNumber, Operation};

use super::upload::{Upload, part_name, prune};
use crate::files::access::{ATTEMPTS_MAX, Access, changed_each_time, if_exists};
use crate::files::conditional::{Version, unchanged};
use crate::files::copying::{OPERATIONS_MAX, processed, share};
use crate::files::error::ApiError;
use crate::files::store::Parents;
use crate::s3::conditions::{WriteCondition, quoted_etag};
use crate::s3::keep_alive;
use crate::s3::request::S3Request;
use crate::s3::syntax::error::S3Error;
use crate::s3::syntax::multipart::{Completion, invalid_part};
use crate::s3::syntax::uri::encode_path;
use crate::s3::syntax::xml::Xml;
use crate::s3::write::ObjectWrite;

/// A command is sent once it shares this many bytes. Uploaded parts have one extent per MiB, so that is about 3 ms of work.
const COMMAND_BYTES_MAX: u64 = 256 << 20;

pub(in crate::s3) async fn complete(mut request: S3Request) -> Result<Response, S3Error> {
    let body = request.xml("CompleteMultipartUpload").await?;
    let completion = Completion::parse(&request.headers, body)?;
    let permit = request.access.permit(|limits| &limits.uploads).await?;
    keep_alive::respond(async move {
        let _permit = permit;
        for _ in 0..ATTEMPTS_MAX {
            let object = match attempt(&request, &completion).await {
                Ok(None) => continue,
                Ok(Some(object)) => object,
                // A duplicate of this request may win at any step, which makes the upload, a part or a condition fail here.
                Err(error) if error.code.status().is_client_error() => {
                    completed_earlier(&request, &completion).await?.ok_or(error)?
                }
                Err(error) => return Err(error),
            };
            return describe(&request, &object);
        }
        Err(changed_each_time().into())
    })
    .await
}

/// Completes the upload. Returns `None` if the upload, the key or this node's session changed meanwhile.
async fn attempt(request: &S3Request, completion: &Completion) -> Result<Option<Object>, S3Error> {
    let access = &request.access;
    let condition = WriteCondition::of(&request.headers)?;
    let upload = Upload::find(request).await?;
    let numbers = completion.numbers();
    let found = upload.parts(access, &numbers).await?;
    let (mut stored, mut pieces, mut size) = (Vec::new(), VecDeque::new(), 0);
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
    let mut write =
        ObjectWrite::prepare(request, request.object()?.path, condition, Parents::Created).await?;
    let (staged, file) = write.create_unnamed().await?;
    if !share_parts(access, upload.directory.inode, pieces, file).await? {
        return Ok(None);
    }
    // A part with a hard link may outlive the upload, or count once for several parts, so its removal earns no room in a quota.
    let freed = found.iter().flatten().filter(|part| part.attributes.links == 1);
    let part_bytes = freed.map(|part| part.attributes.size).sum();
    let completing = Condition::Completing {
        upload: upload.directory.inode,
        part_bytes,
    };
    let before = vec![
        upload.unchanged(),
        Operation::Require(completing),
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
        let (mut batch, mut operations, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < COMMAND_BYTES_MAX
            && operations.len() < OPERATIONS_MAX
            && let Some(piece) = left.pop_front()
        {
            let (part, at) = (piece.attributes, piece.start + piece.shared);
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

fn describe(request: &S3Request, object: &Object) -> Result<Xml, S3Error> {
    let key = request.object()?.key;
    let location = format!("/{}/{}", request.bucket(), key.as_str());
    let mut xml = Xml::new("CompleteMultipartUploadResult");
    xml.text("Location", encode_path(location.as_bytes()))
        .text("Bucket", request.bucket())
        .text("Key", key.as_str())
        .text("ETag", quoted_etag(object))
        .object_checksum(object);
    Ok(xml)
}
