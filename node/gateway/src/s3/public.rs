//! Public buckets, whose objects anybody may read without credentials.
//!
//! Invariants:
//! - Such a visitor can only get or head an object by its key. It reaches no listing, tag, snapshot or
//!   unfinished upload, and chooses no header of the response.
//! - Below the bucket's own directory, a visitor has the permissions of "other" users.
//! - A visitor reads nothing below a directory with a public access block. Each read checks that, because a
//!   rename, a restore or a mount can bring a block into a public bucket.

use axum::http::StatusCode;
use quorumfs_proto::key_listing::is_in_unfinished_upload;
use quorumfs_proto::object::ObjectLookup;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use super::options::{Credentials, Identity, Intent, PublicBucket};
use super::request::S3Request;
use super::stored;
use super::syntax::access_settings::{Ownership, PublicAccessBlock};
use super::syntax::address::Address;
use super::syntax::error::{Code, S3Error};
use super::syntax::head;
use super::syntax::head::Head;
use super::syntax::object_headers;
use super::syntax::operation::Operation;
use super::syntax::settings::Readers;
use crate::files::access::Access;
use crate::files::error::ErrorCode;
use crate::files::{Actor, Rights};

/// If `head` is an unsigned read of an object in a public bucket, returns the visitor's identity and the
/// bucket's directory.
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
        rights: Rights {
            actor: Actor::Guests {
                like: [(None, None)].into(),
                // A bucket is closed to other users of the filesystem, so its own mode says nothing here.
                granted_depth: bucket.path.len() + 1,
            },
            ..Rights::unchecked(bucket.path.split_last().map_or(&[], |(_, home)| home))
        },
        permits: Box::new(move |intent, path| {
            if intent == Intent::Read && path.starts_with(&bucket.path) {
                Ok(())
            } else {
                Err(ErrorCode::NotPermitted.because("the request must be signed"))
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

/// If a directory on the path of `lookup` has a public access block, returns the number of names that lead to
/// it.
pub(super) async fn blocked_at(access: &Access, lookup: &ObjectLookup) -> Result<Option<usize>, S3Error> {
    // The root is no bucket.
    let inodes = Vec::from_iter(lookup.attributes().enumerate().skip(1));
    for (depth, inode) in inodes {
        if inode.kind == FileKind::Directory
            && let Some(stored) = stored::read(access, inode, PublicAccessBlock::ATTRIBUTE).await?
            && PublicAccessBlock::parse(&stored).is_some_and(PublicAccessBlock::is_on)
        {
            return Ok(Some(depth));
        }
    }
    Ok(None)
}

/// Returns the innermost public bucket that serves the request's object, or the objects of its bucket. That
/// need not be the request's bucket, because the buckets of different tokens can contain each other.
pub(super) async fn served_by(request: &S3Request) -> Result<Option<PublicBucket>, S3Error> {
    let path = match &request.object {
        Some(object) => object.path.names(),
        None => request.bucket_path.as_slice(),
    };
    let mut buckets = request.options.credentials.public_buckets_along(path).await?;
    if buckets.is_empty() {
        return Ok(None);
    }
    let lookup = request.access.object(InodeNumber::ROOT, path.to_vec()).await?;
    if blocked_at(&request.access, &lookup).await?.is_some() {
        return Ok(None);
    }
    buckets.retain(|bucket| {
        let found = lookup.attributes().nth(bucket.path.len());
        found.is_some_and(|found| found.inode == bucket.directory)
    });
    Ok(buckets.into_iter().max_by_key(|bucket| bucket.path.len()))
}

/// Whether anybody may read the request's object, or the objects of its bucket.
pub(super) async fn is_public(request: &S3Request) -> Result<bool, S3Error> {
    Ok(served_by(request).await?.is_some())
}

/// Whether the request names an object whose ACL lets anybody read it.
pub(super) async fn has_public_acl(request: &S3Request) -> Result<bool, S3Error> {
    Ok(request.object.is_some() && is_public(request).await? && has_object_acl(request).await?)
}

/// Whether the request names an object, in a bucket that has not disabled ACLs.
pub(super) async fn has_object_acl(request: &S3Request) -> Result<bool, S3Error> {
    if request.object.is_none() {
        return Ok(false);
    }
    let ownership = stored::get(request, Ownership::ATTRIBUTE).await?;
    Ok(ownership.as_deref() != Some(Ownership::ENFORCED.name().as_bytes()))
}

/// Compares the ACL in the headers with what the object has anyway. It removes `public-read` if that is true,
/// which many applications send with every upload, and rejects an upload that asks for privacy and would not
/// get it. Returns the readers that it asks for.
pub(super) async fn check_acl_headers(request: &mut S3Request) -> Result<Readers, S3Error> {
    use Operation::{CopyObject, CreateMultipartUpload, PostObject, PutObject};
    let is_upload = matches!(
        request.operation,
        PutObject | PostObject | CopyObject | CreateMultipartUpload
    );
    if request.header("x-amz-acl") == Some("public-read") && has_public_acl(request).await? {
        request.headers.remove("x-amz-acl");
        return Ok(Readers::Anybody);
    }
    if is_upload && head::asks_for_privacy(&request.headers) && is_public(request).await? {
        return Err(Code::AccessDenied.because(
            "the object cannot be private, because it would be in a public bucket; upload it without an ACL, or to another bucket",
        ));
    }
    Ok(Readers::Owner)
}
