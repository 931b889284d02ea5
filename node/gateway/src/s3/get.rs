//! GetObject, HeadObject and GetObjectAttributes.
//!
//! One query returns the attributes, the record and the first extents, so the headers and all bytes of a
//! response belong to the same version. If a write in place makes that version unreadable, the response ends
//! short, as for REST.

use axum::http::header::{CONTENT_TYPE, ETAG, LAST_MODIFIED, RANGE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use quorumfs_proto::object::{Object, ObjectDetail};

use super::conditions;
use super::lookup::{self, Found};
use super::request::{self, S3Request};
use super::syntax::error::{Code, S3Error};
use super::syntax::multipart::write_object_parts;
use super::syntax::operation::Operation;
use super::syntax::tags::Tags;
use super::syntax::xml::Xml;
use super::syntax::{checksums, multipart, object_headers};
use crate::files::access::changed_each_time;
use crate::files::conditional::{PreconditionResult, ascii};
use crate::files::range::Selected;
use crate::files::times;
use crate::rest::download;

const ATTRIBUTES: [&str; 5] = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];

pub(super) async fn get(request: S3Request) -> Result<Response, S3Error> {
    let at = request.object()?;
    let overrides = object_headers::overrides(&request.parameters)?;
    if request.parameters.has("partNumber") && request.headers.contains_key(RANGE) {
        return Err(Code::InvalidRequest.because("Range and partNumber cannot be combined; send only one"));
    }
    let response = download::until_unchanged(|| attempt(&request, &at)).await?;
    Ok((overrides, response.ok_or_else(changed_each_time)?).into_response())
}

/// Returns `None` if the object changed before the response began.
async fn attempt(request: &S3Request, at: &request::Object) -> Result<Option<Response>, S3Error> {
    let part_number = request.parameters.get("partNumber");
    let detail = ObjectDetail {
        parts: part_number.is_some(),
        extents: request.operation != Operation::HeadObject,
    };
    let Found { object, parts, file } = lookup::find(&request.access, at, detail).await?;
    let attributes = &object.attributes;
    let record = object.record.as_ref();
    let mut selected = match conditions::evaluate(&request.headers, "", &object) {
        PreconditionResult::Serve(selected) => selected,
        PreconditionResult::PreconditionFailed => return Err(conditions::failed(&object)),
        PreconditionResult::NotModified => {
            let mut response = StatusCode::NOT_MODIFIED.into_response();
            describe(response.headers_mut(), &object);
            return Ok(Some(response));
        }
    };
    // Clients compare a checksum with the bytes that they receive, so a range has none.
    let mut checksum = match record {
        Some(record) if selected == Selected::Whole => record.checksum.clone(),
        _ => None,
    };
    let mut part_count = None;
    if let Some(number) = part_number {
        let range;
        (range, part_count, checksum) = multipart::select_part(record, &parts, attributes.size, number)?;
        selected = Selected::Part {
            start: range.start,
            end: range.end,
        };
    }
    let mut response = match selected {
        // A 206 cannot describe an empty part.
        Selected::Part { start, end } if start == end => StatusCode::OK.into_response(),
        _ => match download::respond(&request.access, file, attributes, selected).await? {
            Some(response) => response,
            None => return Ok(None),
        },
    };
    let headers = response.headers_mut();
    describe(headers, &object);
    headers.entry(CONTENT_TYPE).or_insert_with(|| {
        ascii(if at.key.is_folder() {
            "application/x-directory".to_string()
        } else {
            download::media_type(&at.path)
        })
    });
    let tag_count = Tags::of(record).count();
    if tag_count > 0 && at.bucket_inode.is_none() {
        headers.insert("x-amz-tagging-count", tag_count.into());
    }
    if let Some(count) = part_count {
        headers.insert("x-amz-mp-parts-count", count.into());
    }
    if let (Some(checksum), Some(record), Some(mode)) =
        (checksum, record, request.header("x-amz-checksum-mode"))
        && mode.eq_ignore_ascii_case("ENABLED")
    {
        object_headers::add_checksum(headers, &checksum, record.part_count);
        // The type is that of the object, even beside the checksum of a part.
        if let Some(whole) = &record.checksum {
            headers.insert(
                "x-amz-checksum-type",
                HeaderValue::from_static(checksums::kind(whole)),
            );
        }
    }
    Ok(Some(response))
}

fn describe(headers: &mut HeaderMap, object: &Object) {
    headers.insert(ETAG, ascii(conditions::quoted_etag(object)));
    add_last_modified(headers, object);
    if let Some(record) = &object.record {
        object_headers::add_stored(headers, record);
    }
}

fn add_last_modified(headers: &mut HeaderMap, object: &Object) {
    // S3 clients fail without this header, but a mount can set a time that HTTP cannot express.
    let date = times::http_date(object.attributes.mtime);
    let date = date.unwrap_or_else(|| httpdate::fmt_http_date(std::time::UNIX_EPOCH));
    headers.insert(LAST_MODIFIED, ascii(date));
}

pub(super) async fn attributes(request: S3Request) -> Result<Response, S3Error> {
    let mut wanted = Vec::new();
    for list in request.headers.get_all("x-amz-object-attributes") {
        wanted.extend(list.to_str().unwrap_or_default().split(',').map(str::trim));
    }
    if wanted.is_empty() || !wanted.iter().all(|name| ATTRIBUTES.contains(name)) {
        let known = ATTRIBUTES.join(", ");
        return Err(Code::InvalidArgument.because(format!(
            "x-amz-object-attributes must list one or more of {known}"
        )));
    }
    let detail = ObjectDetail {
        parts: wanted.contains(&"ObjectParts"),
        extents: false,
    };
    let Found { object, parts, .. } = lookup::find(&request.access, &request.object()?, detail).await?;
    match conditions::evaluate(&request.headers, "", &object) {
        PreconditionResult::Serve(_) => {}
        PreconditionResult::NotModified => return Ok(StatusCode::NOT_MODIFIED.into_response()),
        PreconditionResult::PreconditionFailed => return Err(conditions::failed(&object)),
    }
    let record = object.record.as_ref();
    let mut xml = Xml::new("GetObjectAttributesResponse");
    // In this response alone, S3 omits the quotes of the ETag.
    xml.optional("ETag", wanted.contains(&"ETag").then(|| object.etag()));
    if record.is_some_and(|record| record.checksum.is_some()) && wanted.contains(&"Checksum") {
        xml.open("Checksum").object_checksum(&object);
        xml.close();
    }
    write_object_parts(&mut xml, record, &parts, &request.headers)?;
    xml.optional(
        "StorageClass",
        wanted.contains(&"StorageClass").then_some("STANDARD"),
    );
    xml.optional(
        "ObjectSize",
        wanted.contains(&"ObjectSize").then_some(object.attributes.size),
    );
    let mut response = xml.into_response();
    add_last_modified(response.headers_mut(), &object);
    Ok(response)
}
