//! CopyObject, and the source of a copied part. A copy shares the extents of its source, so no data moves.
//!
//! A copy has exactly the version of the source that met the preconditions. The source stays open, so
//! replacing or deleting it has no effect. Content versions only grow, so one check after the last command
//! detects any write in place.

use std::ops::Range;
use std::sync::Arc;

use quorumfs_proto::object::{ChecksumAlgorithm, Object, ObjectChange, ObjectDetail, ObjectRecord, Part};
use quorumfs_proto::{InodeNumber, Query};

use super::conditions::{self, WriteCondition};
use super::folders;
use super::hashing::digests_of;
use super::lookup::{self, Found};
use super::request::S3Request;
use super::syntax::checksums::{self, Digests, Expected};
use super::syntax::error::{Code, S3Error};
use super::syntax::object_headers;
use super::syntax::tags::Tags;
use super::syntax::xml::Xml;
use super::write::ObjectWrite;
use crate::files::access::{ATTEMPTS_MAX, Access, changed_each_time, if_exists};
use crate::files::budget::{Purpose, TRANSFER_BYTES};
use crate::files::conditional::{PreconditionResult, Version, unchanged};
use crate::files::content::Content;
use crate::files::copying::share_range;
use crate::files::error::ApiError;
use crate::files::store::Parents;

/// The maximum amount of data that one request reads to compute digests. It is the largest source that S3
/// copies.
const HASHED_BYTES_MAX: u64 = 5 << 30;

impl Found {
    /// Opens the object in `x-amz-copy-source` and checks its preconditions.
    pub(super) async fn copy_source(request: &S3Request) -> Result<Found, S3Error> {
        let detail = ObjectDetail {
            parts: true,
            extents: true,
        };
        let source = lookup::find(&request.access, &request.copy_source()?, detail).await?;
        match conditions::evaluate(&request.headers, "x-amz-copy-source-", &source.object) {
            PreconditionResult::Serve(_) => Ok(source),
            _ => Err(conditions::failed(&source.object)),
        }
    }

    pub(super) fn size(&self) -> u64 {
        self.object.attributes.size
    }

    /// Clones `range` to the beginning of the file `to`.
    pub(super) async fn share(
        &self,
        access: &Access,
        range: Range<u64>,
        to: InodeNumber,
    ) -> Result<(), S3Error> {
        let seen = &self.object.attributes;
        if range.is_empty() {
            return Ok(());
        }
        if_exists(share_range(access, seen.inode, range, to).await)?.ok_or_else(changed)?;
        match if_exists(access.query(Query::attributes(seen.inode)).await)? {
            Some(now) if now.content_version == seen.content_version => Ok(()),
            _ => Err(changed()),
        }
    }

    /// Reads `range`, and returns its digests.
    pub(super) async fn digests(
        &self,
        access: &Access,
        range: Range<u64>,
        algorithm: Option<ChecksumAlgorithm>,
    ) -> Result<Digests, S3Error> {
        if range.end - range.start > HASHED_BYTES_MAX {
            return Err(Code::InvalidRequest
                .because("a copy can compute checksums of at most 5 GiB; copy the object in smaller parts"));
        }
        let expected = match algorithm {
            Some(algorithm) => Expected::default().requiring(algorithm)?,
            None => Expected::default(),
        };
        if range.is_empty() {
            return expected.verify_bytes(b"", |_| None);
        }
        let seen = &self.object.attributes;
        let memory = Arc::new(access.reserve(Purpose::Transfer, TRANSFER_BYTES).await?);
        let file = access.open(seen.inode).await?.ok_or_else(changed)?;
        Ok(digests_of(Content::new(access, file, seen, memory), range, &expected).await?)
    }

    /// Returns the record and the parts of a copy. The data is read only if the source lacks a checksum with
    /// `algorithm`.
    async fn describe_copy(
        &self,
        access: &Access,
        algorithm: Option<ChecksumAlgorithm>,
    ) -> Result<(ObjectRecord, Vec<Part>), S3Error> {
        let mut record = self.object.record.clone().unwrap_or_default();
        record.upload = None;
        let known = record.checksum.as_ref().filter(|checksum| !checksum.is_composite);
        if algorithm.is_none() || algorithm == known.map(|checksum| checksum.algorithm) {
            return Ok((record, self.parts.clone()));
        }
        let digests = self.digests(access, 0..self.size(), algorithm).await?;
        record.md5 = Some(digests.md5);
        record.checksum = digests.checksum;
        record.part_count = 0;
        Ok((record, Vec::new()))
    }
}

fn changed() -> S3Error {
    ApiError::unavailable("the source was modified while it was being copied").into()
}

pub(super) async fn copy(request: S3Request) -> Result<Xml, S3Error> {
    let access = &request.access;
    let at = request.object()?;
    let condition = WriteCondition::of(&request.headers)?;
    let algorithm = request
        .header("x-amz-checksum-algorithm")
        .map(checksums::algorithm_named)
        .transpose()?;
    let new_headers = match request.header("x-amz-metadata-directive") {
        None | Some("COPY") => None,
        Some("REPLACE") => Some(object_headers::from_request(&request.headers)?.headers),
        Some(_) => {
            return Err(Code::InvalidArgument.because("x-amz-metadata-directive must be COPY or REPLACE"));
        }
    };
    let new_tags = match request.header("x-amz-tagging-directive") {
        None | Some("COPY") => None,
        Some("REPLACE") => Some(object_headers::requested_tags(&request.headers)?),
        Some(_) => {
            return Err(Code::InvalidArgument.because("x-amz-tagging-directive must be COPY or REPLACE"));
        }
    };
    if request.header("x-amz-copy-source-range").is_some() {
        return Err(
            Code::InvalidArgument.because("only a part can be copied from a range; use UploadPartCopy")
        );
    }
    let is_onto_itself = request.copy_source()?.path == at.path;
    if is_onto_itself
        && new_headers.is_none()
        && new_tags.is_none()
        && algorithm.is_none()
        && request.header("x-amz-storage-class").is_none()
    {
        return Err(Code::InvalidRequest.because(
            "copying an object onto itself would change nothing; to change its metadata, set x-amz-metadata-directive to REPLACE",
        ));
    }
    for _ in 0..ATTEMPTS_MAX {
        let source = Found::copy_source(&request).await?;
        if at.key.is_folder() && source.size() > 0 {
            return Err(folders::has_data());
        }
        let (mut record, parts) = source.describe_copy(access, algorithm).await?;
        let tags = new_tags.clone().unwrap_or_else(|| Tags::of(Some(&record)));
        if let Some(headers) = &new_headers {
            record.headers.clone_from(headers);
        }
        tags.store(&mut record);
        if at.key.is_folder() {
            let record = ObjectRecord {
                headers: record.headers,
                ..ObjectRecord::default()
            };
            return Ok(copied(&folders::put(access, &at, &condition, record).await?));
        }
        let mut write =
            ObjectWrite::prepare(&request, at.path.clone(), condition.clone(), Parents::Created).await?;
        let (staged, inode) = write.create_unnamed(Vec::new()).await?;
        source.share(access, 0..source.size(), inode).await?;
        let mut before = Vec::new();
        if is_onto_itself {
            // A change of metadata must not bring back data that another client has just replaced.
            let (parents, name) = at.path.split();
            let parent = access.resolve(parents).await?.inode;
            before.push(unchanged(
                parent,
                name.clone(),
                Some(&source.object.attributes),
                Version::Same,
            ));
        }
        let change = ObjectChange::Record {
            record: Box::new(record),
            parts,
        };
        if let Some(object) = write.try_commit(&staged, change, before).await? {
            return Ok(copied(&object));
        }
    }
    Err(changed_each_time().into())
}

fn copied(object: &Object) -> Xml {
    let mut xml = Xml::new("CopyObjectResult");
    xml.time("LastModified", object.attributes.mtime)
        .text("ETag", conditions::quoted_etag(object))
        .object_checksum(object);
    xml
}
