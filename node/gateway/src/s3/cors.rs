//! CORS: stores the rules of a bucket, answers preflights, and finds the headers for other responses.
//!
//! Invariant: CORS grants no access. It only tells a browser which pages may send a request and read its
//! response.

use axum::http::header::{ORIGIN, VARY};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::permissions::READ;
use quorumfs_proto::{Attributes, Name};

use super::options::S3Options;
use super::request::S3Request;
use super::syntax::cors::{Cors, CrossOrigin, ROOT};
use super::syntax::error::{Code, S3Error};
use super::syntax::head::{Head, text};
use super::syntax::key::without_alias;
use super::{public, stored};
use crate::files::access::{Access, Caller};

const ATTRIBUTE: &str = "user.s3.cors";

/// Returns the rules of `bucket`, or the reason why it has none.
async fn read(access: &Access, bucket: &Attributes) -> Result<Result<Cors, String>, S3Error> {
    Ok(match stored::read(access, bucket, ATTRIBUTE).await? {
        // A mount can store anything there.
        Some(stored) => {
            Cors::parse(&stored).map_err(|error| format!("the attribute {ATTRIBUTE} is ignored: {error}"))
        }
        None => Err("the bucket has no CORS rules".into()),
    })
}

pub(super) async fn get(request: S3Request) -> Result<Response, S3Error> {
    let bucket = request.find_bucket().await?;
    request.access.require(&bucket, READ).await?;
    let rules = read(&request.access, &bucket).await?;
    let rules = rules.map_err(|reason| Code::NoSuchCORSConfiguration.because(reason))?;
    Ok(rules.document().into_response())
}

pub(super) async fn put(mut request: S3Request) -> Result<Response, S3Error> {
    let rules = Cors::from_document(&request.required_xml(ROOT).await?)?;
    stored::put(&request, ATTRIBUTE, rules.document().finish()).await?;
    Ok(StatusCode::OK.into_response())
}

pub(super) async fn delete(request: S3Request) -> Result<Response, S3Error> {
    stored::delete(&request, ATTRIBUTE).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Describes a request if a browser has named its origin.
pub(super) fn cross_origin<'a>(method: &'a Method, headers: &'a HeaderMap) -> Option<CrossOrigin<'a>> {
    Some(CrossOrigin {
        origin: text(headers, ORIGIN.as_str())?,
        method: method.as_str(),
        headers: "",
    })
}

/// Returns the headers with which the bucket at `path` permits `request`, if it does.
pub(super) async fn permit(
    caller: Caller,
    path: &[Name],
    request: CrossOrigin<'_>,
) -> Result<Option<HeaderMap>, S3Error> {
    let access = caller.access().await?;
    let Some(bucket) = access.find_directory(path).await? else {
        return Ok(None);
    };
    Ok(read(&access, &bucket)
        .await?
        .ok()
        .and_then(|rules| rules.permit(request)))
}

/// A preflight has no credentials, except in a presigned URL, so it cannot tell apart the buckets that
/// several tokens have under one name. Any of them may then permit it. The request itself gets the headers of
/// its own bucket.
pub(super) async fn preflight(caller: Caller, options: &S3Options, head: &Head) -> Result<Response, S3Error> {
    let header = |name| text(&head.headers, name);
    let (Some(origin), Some(method)) = (header(ORIGIN.as_str()), header("access-control-request-method"))
    else {
        return Err(
            Code::InvalidRequest.because("a preflight needs Origin and Access-Control-Request-Method")
        );
    };
    let headers = header("access-control-request-headers").unwrap_or_default();
    let request = CrossOrigin {
        origin,
        method,
        headers,
    };
    let search = async {
        let credentials = &options.credentials;
        let paths = match (head.address.bucket(), &head.signature) {
            (None, _) => Vec::new(),
            (Some(bucket), Some(signature)) => vec![
                credentials
                    .look_up(Some(&signature.access_key))
                    .await?
                    .path_of(bucket),
            ],
            (Some(bucket), None) => credentials.buckets_named(&without_alias(bucket)).await?,
        };
        for path in paths {
            if let Some(headers) = permit(caller.clone(), &path, request).await? {
                return Ok(headers);
            }
        }
        Err(Code::AccessForbidden
            .because("no CORS rule of the bucket permits this origin, method and headers; set the rules with PutBucketCors"))
    };
    let headers = search.await.map_err(public::for_visitor)?;
    let vary = [(
        VARY,
        "Origin, Access-Control-Request-Method, Access-Control-Request-Headers",
    )];
    Ok((headers, vary).into_response())
}
