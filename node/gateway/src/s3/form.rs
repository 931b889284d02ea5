//! PostObject: an upload from an HTML form. Once its fields have been read and checked, it is stored like a
//! PutObject.

use std::sync::Arc;

use axum::BoxError;
use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH, LOCATION};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};

use super::conditions::quoted_etag;
use super::request::S3Request;
use super::syntax::address::Address;
use super::syntax::error::{Code, S3Error};
use super::syntax::form::{FieldReader, FileDecoder, Form, Success, no_file};
use super::syntax::head::{Encoding, Head, text};
use super::syntax::uri::encode_component;
use super::syntax::xml::Xml;
use super::write;
use crate::connections::ClientProgress;
use crate::files::error::ApiError;
use crate::files::upload_body::UploadBody;

/// Reads `body` up to the data of the file, and gives `head` the signature of the form.
pub(super) async fn receive_fields(
    head: &mut Head,
    body: &mut Body,
    progress: &Arc<ClientProgress>,
) -> Result<Form, S3Error> {
    let mut reader = FieldReader::new(text(&head.headers, "content-type").unwrap_or_default())?;
    let mut frames = UploadBody::new(std::mem::take(body), None, Arc::clone(progress));
    loop {
        let frame = frames.next_frame().await?.ok_or_else(no_file)?;
        if let Some((form, rest)) = reader.read(&frame)? {
            *body = Body::from_stream(stream::iter([Ok(rest)]).chain(frames.into_rest()));
            head.signature = form.signature()?;
            return Ok(form);
        }
    }
}

/// Checks the policy, and turns `head` and `body` into those of the upload.
pub(super) fn into_upload(
    form: Form,
    head: &mut Head,
    body: &mut Body,
    now_s: i64,
) -> Result<Success, S3Error> {
    let bucket = head.address.bucket().cloned();
    let bucket = bucket.ok_or_else(|| Code::InternalError.because("the form has no bucket"))?;
    let mut upload = form.into_upload(&bucket.to_string(), now_s)?;
    // No policy covers the request's own headers, so only those remain that cannot change what is stored.
    for name in [IF_MATCH.as_str(), IF_NONE_MATCH.as_str(), "x-forwarded-proto"] {
        if let Some((name, value)) = head.headers.iter().find(|(found, _)| *found == name) {
            upload.headers.insert(name, value.clone());
        }
    }
    head.address = Address::Object(bucket, upload.key);
    head.headers = upload.headers;
    head.encoding = Encoding::Plain(None);
    head.length = None;
    *body = Body::from_stream(file_of(std::mem::take(body), upload.decoder));
    Ok(upload.success)
}

fn file_of(body: Body, mut decoder: FileDecoder) -> impl Stream<Item = Result<Bytes, BoxError>> {
    async_stream::try_stream! {
        let mut frames = body.into_data_stream();
        while !decoder.is_complete() && let Some(frame) = frames.next().await {
            yield decoder.decode(frame?).map_err(ApiError::from)?;
        }
        decoder.finish().map_err(ApiError::from)?;
    }
}

pub(super) async fn post(mut request: S3Request, success: Option<Success>) -> Result<Response, S3Error> {
    let object = write::store(&mut request).await?;
    let key = request.object()?.key;
    let etag = quoted_etag(&object);
    let headers = write::stored(&object).into_parts().0.headers;
    let mut location = request.location(&key);
    let response = match success {
        None | Some(Success::NoContent) => StatusCode::NO_CONTENT.into_response(),
        Some(Success::Empty) => StatusCode::OK.into_response(),
        Some(Success::Document) => {
            let mut xml = Xml::new("PostResponse");
            xml.text("Location", &location)
                .echo("Bucket", request.bucket())
                .echo("Key", key.as_str())
                .text("ETag", etag);
            (StatusCode::CREATED, xml).into_response()
        }
        Some(Success::Redirect(url)) => {
            let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
            let separator = if url.contains('?') { '&' } else { '?' };
            let [bucket, key, etag] = [request.bucket(), key.as_str(), &etag].map(encode_component);
            location = format!("{url}{separator}bucket={bucket}&key={key}&etag={etag}{fragment}");
            StatusCode::SEE_OTHER.into_response()
        }
    };
    Ok((headers, [(LOCATION, location)], response).into_response())
}
