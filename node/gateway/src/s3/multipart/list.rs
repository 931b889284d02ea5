//! ListParts and ListMultipartUploads.
//!
//! A page of uploads reads the record of each unfinished upload of the bucket, but keeps only the page in memory.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::object::Checksum;

use super::upload::Upload;
use crate::files::access::if_exists;
use crate::files::entries::Entries;
use crate::s3::conditions::quoted_etag;
use crate::s3::request::S3Request;
use crate::s3::syntax::checksums;
use crate::s3::syntax::error::{Code, S3Error};
use crate::s3::syntax::parts::{PAGE_MAX, part_number, write_checksum};
use crate::s3::syntax::uri::encode_path;
use crate::s3::syntax::xml::Xml;

pub(in crate::s3) async fn list_parts(request: S3Request) -> Result<Response, S3Error> {
    let max = page_size(&request, "max-parts")?;
    let marker = request
        .parameters
        .number::<u32>("part-number-marker")?
        .unwrap_or(0);
    let _permit = request
        .service
        .permit(&request.service.lists, &request.progress)
        .await?;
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
    describe(&mut xml, upload.checksum());
    for (number, part) in page.iter().zip(parts) {
        let Some(part) = part else { continue };
        xml.open("Part")
            .text("PartNumber", number)
            .time("LastModified", part.attributes.mtime)
            .text("ETag", quoted_etag(&part))
            .text("Size", part.attributes.size);
        write_checksum(&mut xml, part.record.and_then(|record| record.checksum).as_ref());
        xml.close();
    }
    Ok(xml.into_response())
}

pub(in crate::s3) async fn list_uploads(request: S3Request) -> Result<Response, S3Error> {
    let max = page_size(&request, "max-uploads")?;
    let given = |name| request.parameters.get(name).filter(|text| !text.is_empty());
    let (prefix, delimiter) = (given("prefix").unwrap_or_default(), given("delimiter"));
    let (key_marker, id_marker) = (given("key-marker").unwrap_or_default(), given("upload-id-marker"));
    let encoding = given("encoding-type");
    if encoding.is_some_and(|encoding| encoding != "url") {
        return Err(Code::InvalidArgument.because("encoding-type must be url"));
    }
    let _permit = request
        .service
        .permit(&request.service.lists, &request.progress)
        .await?;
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

fn page_size(request: &S3Request, name: &'static str) -> Result<usize, S3Error> {
    Ok(request.parameters.number(name)?.unwrap_or(PAGE_MAX).min(PAGE_MAX))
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
