//! The operations on buckets, which are the directories directly in the token's directory.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::command::Target;
use quorumfs_proto::{Attributes, FileKind, Name};

use super::folders::{Obstacle, SETTINGS, remove_empty_tree};
use super::lookup::Resolved;
use super::request::S3Request;
use super::syntax::access_settings::Ownership;
use super::syntax::error::{Code, S3Error};
use super::syntax::key::{bucket_name, check_new_bucket};
use super::syntax::listing::{decode_token, encode_token};
use super::syntax::xml::Xml;
use super::{folders, stored};
use crate::files::access::{ATTEMPTS_MAX, CLOSED_MODE, changed_each_time, if_visible, is_outdated};
use crate::files::conditional::Entry;
use crate::files::entries::Entries;
use crate::files::error::CallError;
use crate::files::locate::kind_name;

/// The region that buckets report, which is the default of most clients. Requests may be signed for any
/// region.
const REGION: &str = "us-east-1";
/// Maximum number of buckets in a response, as in S3.
const PAGE_BUCKETS_MAX: usize = 10_000;

pub(super) async fn list(request: S3Request) -> Result<Response, S3Error> {
    let access = &request.access;
    let parameters = &request.parameters;
    let prefix = parameters.get("prefix");
    let after = decode_token(parameters.text("continuation-token"))?;
    let buckets_max = parameters.number("max-buckets")?.unwrap_or(PAGE_BUCKETS_MAX);
    if !(1..=PAGE_BUCKETS_MAX).contains(&buckets_max) {
        return Err(
            Code::InvalidArgument.because(format!("max-buckets must be between 1 and {PAGE_BUCKETS_MAX}"))
        );
    }
    let mut buckets = BTreeMap::new();
    let mut is_truncated = false;
    let mut add = |name: &Name, found: Option<Attributes>| {
        let text = name.to_string();
        if let Some(found) = found.filter(|found| found.kind == FileKind::Directory)
            && bucket_name(name.as_bytes()).is_ok()
            && text > after
            && text.starts_with(prefix.unwrap_or_default())
        {
            buckets.insert(text, found.birth_time);
        }
        if buckets.len() > buckets_max {
            buckets.pop_last();
            is_truncated = true;
        }
    };
    if let Some(folders) = access.caller.rights.folders() {
        for folder in folders {
            add(&folder.name, if_visible(access.resolve(&folder.path).await)?);
        }
    } else if let Some(home) = access.find_directory(&access.caller.rights.home).await? {
        let mut children = Entries::of(home.inode);
        while let Some(entry) = children.next(access).await? {
            add(&entry.name, entry.attributes);
        }
    }
    let mut xml = Xml::new("ListAllMyBucketsResult");
    xml.owner("Owner").open("Buckets");
    for (name, created) in &buckets {
        xml.open("Bucket")
            .text("Name", name)
            .time("CreationDate", *created)
            .close();
    }
    let last = if is_truncated {
        buckets.keys().next_back()
    } else {
        None
    };
    xml.close()
        .optional("ContinuationToken", last.map(|name| encode_token(name)))
        .optional("Prefix", prefix);
    Ok(xml.into_response())
}

pub(super) async fn head(request: S3Request) -> Result<Response, S3Error> {
    request.find_bucket().await?;
    Ok([("x-amz-bucket-region", REGION)].into_response())
}

pub(super) async fn location(request: S3Request) -> Result<Response, S3Error> {
    request.find_bucket().await?;
    // An empty constraint means `REGION`.
    Ok(Xml::new("LocationConstraint").into_response())
}

pub(super) async fn create(mut request: S3Request) -> Result<Response, S3Error> {
    if let Some(configuration) = request.xml("CreateBucketConfiguration").await?
        && let Some(other) = configuration
            .children
            .iter()
            .filter(|setting| setting.name != "LocationConstraint")
            .find(|setting| !setting.children.is_empty() || !setting.text.trim().is_empty())
    {
        return Err(Code::NotImplemented.because(format!(
            "buckets do not support the setting {}; omit it",
            other.name
        )));
    }
    let ownership = request
        .header("x-amz-object-ownership")
        .filter(|name| !name.is_empty());
    let ownership = ownership
        .map(|name| Ownership::named(name.as_bytes()))
        .transpose()?;
    let access = &request.access;
    let path = &request.bucket_path;
    for _ in 0..ATTEMPTS_MAX {
        let resolved = Resolved::of(access, path, 0).await?;
        access.require_home(resolved.lookup.directories.len() - 1)?;
        // Clients such as rclone create the bucket before they upload, so an existing one need not have a
        // valid name.
        match resolved.lookup.found.as_ref().map(|found| found.attributes.kind) {
            Some(FileKind::Directory) => {
                return Err(Code::BucketAlreadyOwnedByYou.because("the bucket exists already"));
            }
            Some(kind) => {
                return Err(Code::BucketAlreadyExists
                    .because(format!("a {} has this name; choose another", kind_name(kind))));
            }
            None => path.last().map_or(Ok(()), check_new_bucket)?,
        }
        let setting = ownership
            .map(|ownership| stored::setting(Target::Created(0), Ownership::ATTRIBUTE, ownership.name()));
        if folders::create(access, &resolved, Some(CLOSED_MODE), setting)
            .await?
            .is_some()
        {
            return Ok([("location", format!("/{}", request.bucket()))].into_response());
        }
    }
    Err(changed_each_time().into())
}

pub(super) async fn delete(request: S3Request) -> Result<Response, S3Error> {
    for _ in 0..ATTEMPTS_MAX {
        let found = request.find_bucket().await?;
        let bucket = Entry {
            path: request.bucket_path.to_vec(),
            parent: found.parent,
            found: Some(found),
        };
        match remove_empty_tree(&request.access, &bucket, "").await {
            Ok(()) => return Ok(StatusCode::NO_CONTENT.into_response()),
            Err(Obstacle::Call(CallError::Rejected(error))) if is_outdated(error) => {}
            Err(Obstacle::Call(error)) => return Err(error.into()),
            Err(Obstacle::BucketSettings) => {
                return Err(Code::AccessDenied.because(format!(
                    "the bucket has {SETTINGS}, which deleting it would discard; ask an administrator to remove that setting or the \
                     directory"
                )));
            }
            Err(Obstacle::Settings(key)) => {
                return Err(Code::BucketNotEmpty.because(format!(
                    "the bucket contains the directory '{key}', which has {SETTINGS}; remove that directory first"
                )));
            }
            Err(Obstacle::Entry(kind, key)) => {
                let place = if matches!(kind, FileKind::File | FileKind::Directory) {
                    ""
                } else {
                    " on a mount"
                };
                let message = format!(
                    "the bucket contains the {} '{key}'; delete it{place} first",
                    kind_name(kind)
                );
                return Err(Code::BucketNotEmpty.because(message));
            }
        }
    }
    Err(changed_each_time().into())
}
