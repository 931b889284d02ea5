//! GetObjectAttributes. All attributes come from one query, so they describe the same version.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quorumfs_proto::object::ObjectDetail;

use super::conditions;
use super::get::add_last_modified;
use super::lookup::{self, Found};
use super::request::S3Request;
use super::syntax::checksums;
use super::syntax::error::{Code, S3Error};
use super::syntax::parts::write_object_parts;
use super::syntax::xml::Xml;
use crate::files::conditional::PreconditionResult;

const KNOWN: [&str; 5] = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];

pub(super) async fn attributes(request: S3Request) -> Result<Response, S3Error> {
    let mut wanted = Vec::new();
    for list in request.headers.get_all("x-amz-object-attributes") {
        wanted.extend(list.to_str().unwrap_or_default().split(',').map(str::trim));
    }
    if wanted.is_empty() || !wanted.iter().all(|name| KNOWN.contains(name)) {
        let known = KNOWN.join(", ");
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
    // In this response alone, S3 omits the quotes of the ETag and the part count of the checksum.
    xml.optional("ETag", wanted.contains(&"ETag").then(|| object.etag()));
    if let Some(checksum) = record.and_then(|record| record.checksum.as_ref())
        && wanted.contains(&"Checksum")
    {
        xml.open("Checksum")
            .text(
                checksums::element(checksum.algorithm),
                checksums::text(checksum, 0),
            )
            .text("ChecksumType", checksums::kind(checksum))
            .close();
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
