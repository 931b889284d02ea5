//! Reads, sets and deletes the [`Setting`]s of unsupported features. Nothing is stored, but only a bucket or an object that exists has them.
//!
//! A public bucket reports that it is, and no request may claim to change that.

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::FileKind;

use super::public::is_public;
use super::request::S3Request;
use super::syntax::error::{Code, S3Error};
use super::syntax::settings::{Readers, Setting, acl, is_public_policy, public_policy, take_readers};
use super::syntax::unsupported;
use super::syntax::xml::{Element, Xml};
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
        request.find_bucket().await?;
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
        "acl" if request.object.is_some() && is_public(&request).await? => {
            acl(Readers::Anybody).into_response()
        }
        "policyStatus" if is_public(&request).await? => {
            let mut xml = Xml::new("PolicyStatus");
            xml.text("IsPublic", true);
            xml.into_response()
        }
        _ => setting.read(&request.parameters)?.into_response(),
    })
}

pub(super) async fn put(mut request: S3Request) -> Result<Response, S3Error> {
    let setting = find(&request).await?;
    match setting.name {
        "acl" => check_acl(&mut request, setting).await?,
        "policy" => {
            let policy = request.document(Ok).await?;
            if !is_public_policy(&policy, request.bucket()) || !is_public(&request).await? {
                return Err(unsupported::parameter(setting.name));
            }
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        _ => {
            let document = request.required_xml(setting.root).await?;
            setting.check(&document)?;
            let blocks = |switch: &Element| !switch.text.trim().eq_ignore_ascii_case("false");
            if setting.name == "publicAccessBlock" && document.children.iter().any(blocks) {
                require_private(&request).await?;
            }
        }
    }
    Ok(StatusCode::OK.into_response())
}

async fn check_acl(request: &mut S3Request, setting: Setting) -> Result<(), S3Error> {
    // Headers can stand for the document, and have been checked.
    let mut readers = request.readers;
    if let Some(mut document) = request.xml(setting.root).await? {
        if request.object.is_some() && is_public(request).await? {
            readers = take_readers(&mut document);
        }
        setting.check(&document)?;
    }
    match readers {
        Readers::Owner => require_private(request).await,
        Readers::Anybody => Ok(()),
    }
}

pub(super) async fn delete(request: S3Request) -> Result<Response, S3Error> {
    if find(&request).await?.name == "policy" {
        require_private(&request).await?;
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn require_private(request: &S3Request) -> Result<(), S3Error> {
    if is_public(request).await? {
        return Err(Code::AccessDenied.because(
            "the bucket is public, and only an administrator can change that, with `quorumfs public remove`",
        ));
    }
    Ok(())
}
