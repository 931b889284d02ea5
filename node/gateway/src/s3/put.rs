//! PutObject. A small object costs one query and one command, and a rejected one changes nothing.

use std::sync::Arc;

use axum::http::header::ETAG;
use axum::response::{IntoResponse, Response};
use quorumfs_proto::object::{Object, ObjectChange};

use super::conditions::{WriteCondition, quoted_etag};
use super::folders;
use super::request::S3Request;
use super::syntax::checksums::Expected;
use super::syntax::error::S3Error;
use super::syntax::object_headers;
use super::write::ObjectWrite;
use crate::files::store::Parents;
use crate::files::upload_body::UploadBody;

pub(super) async fn put(mut request: S3Request) -> Result<Response, S3Error> {
    let at = request.object()?;
    let condition = WriteCondition::of(&request.headers)?;
    let expected = Expected::of(&request.headers)?;
    let mut record = object_headers::from_request(&request.headers)?;
    let object = if at.key.is_folder() {
        let payload = request.payload()?;
        let mut body = UploadBody::new(payload.body, payload.length, Arc::clone(&request.progress));
        if body.has_more().await? {
            return Err(folders::has_data());
        }
        let expected = expected.with_payload_hash(payload.sha256);
        record.checksum = expected
            .verify_bytes(b"", |name| payload.trailers.get(name))?
            .checksum;
        Box::pin(folders::put(&request.access, &at, &condition, record)).await?
    } else {
        let mut write = ObjectWrite::prepare(&request, at.path, condition, Parents::Created).await?;
        let (staged, digests) = write.receive(request.payload()?, expected).await?;
        (record.md5, record.checksum) = (Some(digests.md5), digests.checksum);
        write.commit(&staged, ObjectChange::record(record)).await?
    };
    Ok(stored(&object))
}

/// Returns the response to the upload of an object or a part.
pub(super) fn stored(object: &Object) -> Response {
    let mut response = [(ETAG, quoted_etag(object))].into_response();
    if let Some(checksum) = object.record.as_ref().and_then(|record| record.checksum.as_ref()) {
        object_headers::add_checksum(response.headers_mut(), checksum, 0);
    }
    response
}
