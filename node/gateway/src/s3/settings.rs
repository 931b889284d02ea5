//! Reads the settings of unsupported features, such as ACLs and tags, which clients do in the course of ordinary work.
//!
//! The responses are fixed ([`unsupported`]), but only a bucket or an object that exists has them.

use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::FileKind;

use super::request::S3Request;
use super::syntax::error::{Code, S3Error};
use super::syntax::unsupported;
use crate::files::access::if_exists;

pub(super) async fn get(request: S3Request) -> Result<Response, S3Error> {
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
        unsupported::object_setting(&request.parameters)
    } else {
        request.find_bucket().await?;
        unsupported::bucket_setting(&request.parameters)
    };
    let setting = setting.ok_or_else(|| Code::InternalError.because("the request names no setting"))?;
    Ok(setting?.into_response())
}
