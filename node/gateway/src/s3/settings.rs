//! Reads, sets and deletes the [`Setting`]s of buckets and objects.
//!
//! Invariant: a setting is either stored and enforced, or a request for it succeeds only if it asks for what
//! is already so. A public bucket reports that it is, and no request may claim to change that.

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::FileKind;
use quorumfs_proto::permissions::READ;

use super::public::{has_object_acl, has_public_acl, is_public, served_by};
use super::request::S3Request;
use super::stored;
use super::syntax::access_settings::{Ownership, PublicAccessBlock};
use super::syntax::error::{Code, S3Error};
use super::syntax::settings::{Readers, Setting, acl, is_public_policy, public_policy, take_readers};
use super::syntax::unsupported;
use super::syntax::xml::Xml;
use crate::files::access::if_exists;

/// Returns the setting that the request names.
async fn find(request: &S3Request) -> Result<Setting, S3Error> {
    let setting = if let Some(object) = &request.object {
        let kind = if object.key.is_folder() {
            FileKind::Directory
        } else {
            FileKind::File
        };
        let found = if_exists(request.access.resolve(object.path.names()).await)?;
        if found.is_none_or(|found| found.kind != kind) {
            return Err(object.missing(&request.access).await);
        }
        Setting::of_object(&request.parameters)
    } else {
        request
            .access
            .require(&request.find_bucket().await?, READ)
            .await?;
        Setting::of_bucket(&request.parameters)
    };
    setting.ok_or_else(|| Code::InternalError.because("the request names no setting"))
}

pub(super) async fn get(request: S3Request) -> Result<Response, S3Error> {
    let setting = find(&request).await?;
    Ok(match setting.name {
        "policy" if is_public(&request).await? => {
            let policy = public_policy(request.bucket());
            ([(CONTENT_TYPE, "application/json")], policy.to_string()).into_response()
        }
        "acl" if has_public_acl(&request).await? => acl(Readers::Anybody).into_response(),
        "policyStatus" if is_public(&request).await? => {
            let mut xml = Xml::new("PolicyStatus");
            xml.text("IsPublic", true);
            xml.into_response()
        }
        "publicAccessBlock" => {
            let stored = stored::get(&request, PublicAccessBlock::ATTRIBUTE).await?;
            let block = stored.and_then(|stored| PublicAccessBlock::parse(&stored));
            let absent = || {
                Code::NoSuchPublicAccessBlockConfiguration.because("the bucket has no public access block")
            };
            block.ok_or_else(absent)?.document().into_response()
        }
        "ownershipControls" => {
            let stored = stored::get(&request, Ownership::ATTRIBUTE).await?;
            let ownership = stored.and_then(|stored| Ownership::named(&stored).ok());
            let absent =
                || Code::OwnershipControlsNotFoundError.because("the bucket has no ownership controls");
            ownership.ok_or_else(absent)?.document().into_response()
        }
        _ => setting.read(&request.parameters)?.into_response(),
    })
}

pub(super) async fn put(mut request: S3Request, readers: Readers) -> Result<Response, S3Error> {
    let setting = find(&request).await?;
    match setting.name {
        "acl" => check_acl(&mut request, setting, readers).await?,
        "policy" => {
            let policy = request.document(Ok).await?;
            if !is_public_policy(&policy, request.bucket()) || !is_public(&request).await? {
                return Err(unsupported::parameter(setting.name));
            }
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        "publicAccessBlock" => {
            let block = PublicAccessBlock::from_document(&request.required_xml(setting.root).await?)?;
            if block.is_on() {
                require_blockable(&request).await?;
            }
            stored::put(&request, PublicAccessBlock::ATTRIBUTE, block.document().finish()).await?;
        }
        "ownershipControls" => {
            let ownership = Ownership::from_document(&request.required_xml(setting.root).await?)?;
            stored::put(&request, Ownership::ATTRIBUTE, ownership.name().into()).await?;
        }
        _ => setting.check(&request.required_xml(setting.root).await?)?,
    }
    Ok(StatusCode::OK.into_response())
}

async fn require_blockable(request: &S3Request) -> Result<(), S3Error> {
    // A bucket that is merely inside a public one may shield itself.
    match served_by(request).await? {
        Some(public) if public.path == request.bucket_path => Err(public_bucket()),
        _ => Ok(()),
    }
}

/// `readers` are those of the headers, which can stand for the document and have been checked.
async fn check_acl(request: &mut S3Request, setting: Setting, mut readers: Readers) -> Result<(), S3Error> {
    let document = request.xml(setting.root).await?;
    let is_public = is_public(request).await?;
    if let Some(mut document) = document {
        if is_public && has_object_acl(request).await? {
            readers = take_readers(&mut document);
        }
        setting.check(&document)?;
    }
    match readers {
        Readers::Owner if is_public => Err(public_bucket()),
        Readers::Owner | Readers::Anybody => Ok(()),
    }
}

pub(super) async fn delete(request: S3Request) -> Result<Response, S3Error> {
    match find(&request).await?.name {
        "policy" if is_public(&request).await? => return Err(public_bucket()),
        "publicAccessBlock" => stored::delete(&request, PublicAccessBlock::ATTRIBUTE).await?,
        "ownershipControls" => stored::delete(&request, Ownership::ATTRIBUTE).await?,
        _ => {}
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

fn public_bucket() -> S3Error {
    Code::AccessDenied.because(
        "the bucket is public, and only an administrator can change that, with `quorumfs public remove`",
    )
}
