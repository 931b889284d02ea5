//! CORS: stores the rules of a bucket, answers preflights, and finds the headers for other responses.
//!
//! The rules are an extended attribute of the bucket's directory, so snapshots, restores and backups keep them.
//!
//! Invariant: CORS grants no access. It only tells a browser which pages may send a request and read its response.

use axum::http::header::{ORIGIN, VARY};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::command::{Target, XattrMode};
use quorumfs_proto::{Attributes, FsError, Name, Operation, Query, XattrName};

use super::options::S3Options;
use super::public;
use super::request::{S3Request, no_such_bucket};
use super::syntax::cors::{Cors, CrossOrigin, ROOT};
use super::syntax::error::{Code, S3Error};
use super::syntax::head::{Head, text};
use crate::files::access::{Access, Caller, fs_result};

fn attribute() -> XattrName {
    XattrName::new("user.s3.cors").expect("the constant is a valid name")
}

/// Returns the rules of `bucket`, or the reason why it has none.
async fn read(access: &Access, bucket: &Attributes) -> Result<Result<Cors, String>, S3Error> {
    let stored = if bucket.xattr_count == 0 {
        Err(FsError::NoAttribute)
    } else {
        fs_result(access.query(Query::xattr(bucket.inode, attribute())).await)?
    };
    Ok(match stored {
        // A mount can store anything there.
        Ok(stored) => {
            Cors::parse(&stored).map_err(|error| format!("the attribute user.s3.cors is ignored: {error}"))
        }
        Err(FsError::NoAttribute | FsError::Stale) => Err("the bucket has no CORS rules".into()),
        Err(error) => return Err(error.into()),
    })
}

pub(super) async fn get(request: S3Request) -> Result<Response, S3Error> {
    let rules = read(&request.access, &request.find_bucket().await?).await?;
    let rules = rules.map_err(|reason| Code::NoSuchCORSConfiguration.because(reason))?;
    Ok(rules.document().into_response())
}

pub(super) async fn put(mut request: S3Request) -> Result<Response, S3Error> {
    let rules = Cors::from_document(&request.required_xml(ROOT).await?)?;
    let (name, value, mode) = (attribute(), rules.document().finish().into(), XattrMode::Set);
    change(&request, |inode| Operation::SetXattr {
        inode,
        name,
        value,
        mode,
    })
    .await?;
    Ok(StatusCode::OK.into_response())
}

pub(super) async fn delete(request: S3Request) -> Result<Response, S3Error> {
    change(&request, |inode| Operation::RemoveXattr {
        inode,
        name: attribute(),
    })
    .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn change(request: &S3Request, operation: impl FnOnce(Target) -> Operation) -> Result<(), S3Error> {
    let bucket = Target::Inode(request.find_bucket().await?.inode);
    match fs_result(request.access.apply(vec![operation(bucket)]).await)? {
        Ok(_) | Err(FsError::NoAttribute) => Ok(()),
        Err(FsError::NotFound | FsError::Stale) => Err(no_such_bucket()),
        Err(error) => Err(error.into()),
    }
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

/// A preflight has no credentials, except in a presigned URL, so it cannot tell apart the buckets that several tokens have under one
/// name. Any of them may then permit it. The request itself gets the headers of its own bucket.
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
            (Some(bucket), None) => credentials.buckets_named(bucket).await?,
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
