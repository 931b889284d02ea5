//! Public buckets, whose objects anybody may read without credentials.
//!
//! Invariant: such a visitor can only get or head an object by its key. It reaches no listing, tag, snapshot or unfinished upload, and
//! chooses no header of the response.

use axum::http::StatusCode;
use quorumfs_proto::key_listing::is_in_unfinished_upload;
use quorumfs_proto::{InodeNumber, Name};

use super::options::{Credentials, Identity, Intent};
use super::request::S3Request;
use super::syntax::address::Address;
use super::syntax::error::{Code, S3Error};
use super::syntax::head::Head;
use super::syntax::object_headers;
use super::syntax::operation::Operation;
use super::syntax::settings::Readers;
use crate::files::error::ApiError;

/// If `head` is an unsigned read of an object in a public bucket, returns the visitor's identity and the bucket's directory.
pub(super) async fn visitor(
    credentials: &dyn Credentials,
    head: &Head,
) -> Result<Option<(Identity, InodeNumber)>, S3Error> {
    let (None, Operation::GetObject | Operation::HeadObject, Address::Object(name, key)) =
        (&head.signature, head.operation, &head.address)
    else {
        return Ok(None);
    };
    // The bucket may contain the buckets of other tokens, with their own uploads.
    if key.names().iter().any(Name::is_of_snapshots) || is_in_unfinished_upload(key.as_str().as_bytes()) {
        return Ok(None);
    }
    let Some(bucket) = credentials.public_bucket(name).await.map_err(for_visitor)? else {
        return Ok(None);
    };
    if !object_headers::overrides(&head.parameters)?.is_empty() {
        return Err(
            Code::InvalidRequest.because("only a signed request can override the headers of a response")
        );
    }
    let identity = Identity {
        secret: None,
        home: bucket
            .path
            .split_last()
            .map_or(&[][..], |(_, home)| home)
            .to_vec(),
        owner: None,
        permits: Box::new(move |intent, path| {
            if intent == Intent::Read && path.starts_with(&bucket.path) {
                Ok(())
            } else {
                Err(ApiError::forbidden("not_permitted", "the request must be signed"))
            }
        }),
    };
    Ok(Some((identity, bucket.directory)))
}

/// Removes the details about the cluster from an error that goes to an unauthenticated client.
pub(super) fn for_visitor(mut error: S3Error) -> S3Error {
    if error.code.status() == StatusCode::SERVICE_UNAVAILABLE {
        error.message = "the service is unavailable at the moment; try again later".into();
    }
    error
}

/// Whether anybody may read the objects of the request's bucket.
pub(super) async fn is_public(request: &S3Request) -> Result<bool, S3Error> {
    let (directory, path) = (request.find_bucket().await?.inode, &request.bucket_path);
    let Some(name) = path.last() else { return Ok(false) };
    let public = request.options.credentials.public_bucket(name).await?;
    Ok(public.is_some_and(|public| public.directory == directory && public.path == *path))
}

/// Removes the ACL `public-read` from a request for an object that is public anyway. Many applications send it with every upload.
pub(super) async fn accept_public_acl(request: &mut S3Request) -> Result<(), S3Error> {
    if request.object.is_some()
        && request.header("x-amz-acl") == Some("public-read")
        && is_public(request).await?
    {
        request.headers.remove("x-amz-acl");
        request.readers = Readers::Anybody;
    }
    Ok(())
}
