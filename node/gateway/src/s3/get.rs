//! GetObject and HeadObject.
//!
//! One query returns the attributes, the record and the first extents, so the headers and all bytes of a response belong to the
//! same version. If a write in place makes that version unreadable, the response ends short, as for REST.

use std::time::Duration;

use axum::http::header::{CONTENT_TYPE, ETAG, LAST_MODIFIED, RANGE};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use quorumfs_proto::object::{Object, ObjectDetail};

use super::conditions;
use super::lookup::{self, Found};
use super::request::{self, S3Request};
use super::syntax::error::{Code, S3Error};
use super::syntax::{object_headers, parts};
use crate::files::access::{ATTEMPTS_MAX, changed_each_time};
use crate::files::conditional::PreconditionResult;
use crate::files::range::Selected;
use crate::files::times;
use crate::rest::download::{self, ATTEMPT_PAUSE_MS, ascii};

pub(super) async fn get(request: S3Request) -> Result<Response, S3Error> {
    let at = request.object()?;
    let overrides = object_headers::overrides(&request.parameters)?;
    if request.parameters.has("partNumber") && request.headers.contains_key(RANGE) {
        return Err(Code::InvalidRequest.because("Range and partNumber cannot be combined; send only one"));
    }
    for _ in 0..ATTEMPTS_MAX {
        if let Some(mut response) = attempt(&request, &at).await? {
            response.headers_mut().extend(overrides);
            return Ok(response);
        }
        tokio::time::sleep(Duration::from_millis(ATTEMPT_PAUSE_MS)).await;
    }
    Err(changed_each_time().into())
}

/// Returns `None` if the object changed before the response began.
async fn attempt(request: &S3Request, at: &request::Object) -> Result<Option<Response>, S3Error> {
    let part_number = request.parameters.get("partNumber");
    let detail = ObjectDetail {
        parts: part_number.is_some(),
        extents: request.method != Method::HEAD,
    };
    let Found { object, parts, file } = lookup::find(&request.access, at, detail).await?;
    let (attributes, record) = (&object.attributes, object.record.as_ref());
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
    let mut checksum = record
        .and_then(|record| record.checksum.clone())
        .filter(|_| selected == Selected::Whole);
    let mut part_count = None;
    if let Some(number) = part_number {
        let range;
        (range, part_count, checksum) = parts::select(record, &parts, attributes.size, number)?;
        selected = Selected::Part {
            start: range.start,
            end: range.end,
        };
    }
    let (service, access, progress) = (&request.service, &request.access, &request.progress);
    let mut response = match selected {
        // A 206 cannot describe an empty part.
        Selected::Part { start, end } if start == end => StatusCode::OK.into_response(),
        _ => match download::respond(service, access, progress, file, attributes, selected).await? {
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
            download::media_type(&at.path).to_string()
        })
    });
    if let Some(count) = part_count {
        headers.insert("x-amz-mp-parts-count", count.into());
    }
    if let (Some(checksum), Some(record), Some(mode)) =
        (checksum, record, request.header("x-amz-checksum-mode"))
        && mode.eq_ignore_ascii_case("ENABLED")
    {
        object_headers::add_checksum(headers, &checksum, record.part_count);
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

pub(super) fn add_last_modified(headers: &mut HeaderMap, object: &Object) {
    // S3 clients fail without this header, but a mount can set a time that HTTP cannot express.
    let date = times::http_date(object.attributes.mtime);
    let date = date.unwrap_or_else(|| httpdate::fmt_http_date(std::time::UNIX_EPOCH));
    headers.insert(LAST_MODIFIED, ascii(date));
}
