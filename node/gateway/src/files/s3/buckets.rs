//! The operations on buckets, which are the directories directly in the token's directory.
//!
//! Invariant: apart from unfinished uploads, DeleteBucket removes only empty directories, so it cannot take a concurrent PUT with it.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::command::{Condition, NewInode, NewKind, Target};
use quorumfs_proto::key_listing::UPLOADS_DIRECTORY;
use quorumfs_proto::limits::COMMAND_OPERATIONS_MAX;
use quorumfs_proto::object::ObjectDetail;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Operation, Query};

use super::request::S3Request;
use crate::files::access::{ATTEMPTS_MAX, Access, changed_each_time, fs_result, if_exists, is_outdated};
use crate::files::error::CallError;
use crate::files::guard::{Entry, Guard, Version};
use crate::files::locate::{display_names, kind_name};
use crate::files::store::{DIRECTORY_MODE, UMASK};
use crate::s3::error::{Code, S3Error};
use crate::s3::key::{bucket_name, check_new_bucket};
use crate::s3::listing::{decode_token, encode_token};
use crate::s3::xml::Xml;

/// The region that buckets report, which is the default of most clients. Requests may be signed for any region.
const REGION: &str = "us-east-1";
/// Maximum number of buckets in a response, as in S3.
const PAGE_BUCKETS_MAX: usize = 10_000;
/// The number of directories that one command removes. Each takes up to three operations, and the bucket needs a few more.
const REMOVED_PER_COMMAND: usize = COMMAND_OPERATIONS_MAX / 4;

pub(super) async fn list(request: S3Request) -> Result<Response, S3Error> {
    let (access, parameters) = (&request.access, &request.parameters);
    let prefix = parameters.get("prefix");
    let after = decode_token(parameters.get("continuation-token").unwrap_or_default())?;
    let buckets_max = parameters.number("max-buckets")?.unwrap_or(PAGE_BUCKETS_MAX);
    if !(1..=PAGE_BUCKETS_MAX).contains(&buckets_max) {
        return Err(
            Code::InvalidArgument.because(format!("max-buckets must be between 1 and {PAGE_BUCKETS_MAX}"))
        );
    }
    let (mut buckets, mut is_truncated) = (BTreeMap::new(), false);
    if let Some(home) = home(&request).await? {
        let reading = access.for_each_entry(home.inode, |entry| {
            let name = entry.name.to_string();
            if entry.kind == FileKind::Directory
                && bucket_name(entry.name.as_bytes()).is_ok()
                && name > after
                && name.starts_with(prefix.unwrap_or_default())
            {
                buckets.insert(
                    name,
                    entry
                        .attributes
                        .map(|bucket| bucket.birth_time)
                        .unwrap_or_default(),
                );
            }
            if buckets.len() > buckets_max {
                buckets.pop_last();
                is_truncated = true;
            }
            Ok::<(), S3Error>(())
        });
        reading.await?;
    }
    let mut xml = Xml::new("ListAllMyBucketsResult");
    xml.owner("Owner").open("Buckets");
    for (name, created) in &buckets {
        xml.open("Bucket")
            .text("Name", name)
            .time("CreationDate", *created)
            .close();
    }
    let last = buckets.keys().next_back().filter(|_| is_truncated);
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
            .find(|setting| setting.name != "LocationConstraint" && !setting.children.is_empty())
    {
        return Err(Code::NotImplemented.because(format!(
            "buckets do not support the setting {}; omit it",
            other.name
        )));
    }
    let access = &request.access;
    for _ in 0..ATTEMPTS_MAX {
        let Some(home) = home(&request).await? else {
            let home = display_names(&request.home);
            return Err(Code::AccessDenied.because(format!(
                "the token's directory '{home}' does not exist; create it first"
            )));
        };
        let entry = Entry {
            path: request.bucket_path().to_vec(),
            parent: home.inode,
            found: if_exists(access.resolve(request.bucket_path()).await)?,
        };
        // Clients such as rclone create the bucket before they upload, so an existing one need not have a valid name.
        match entry.found.as_ref().map(|found| found.kind) {
            Some(FileKind::Directory) => {
                return Err(Code::BucketAlreadyOwnedByYou.because("the bucket exists already"));
            }
            Some(kind) => {
                return Err(Code::BucketAlreadyExists
                    .because(format!("a {} has this name; choose another", kind_name(kind))));
            }
            None => check_new_bucket(&entry.name())?,
        }
        let required = Guard::default().requirements(access, &entry, PathUse::Adds)?;
        let new = NewInode {
            kind: NewKind::Directory,
            mode: DIRECTORY_MODE,
            uid: home.uid,
            gid: home.gid,
        };
        let made = access.change(|filesystem| async move {
            filesystem
                .make_node(entry.parent, entry.name().as_bytes(), new, UMASK, &required)
                .await
        });
        match fs_result(made.await)? {
            Ok(_) => return Ok([("location", format!("/{}", request.bucket()))].into_response()),
            Err(error) if is_outdated(error) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(changed_each_time().into())
}

pub(super) async fn delete(request: S3Request) -> Result<Response, S3Error> {
    for _ in 0..ATTEMPTS_MAX {
        let found = request.find_bucket().await?;
        let bucket = Entry {
            path: request.bucket_path().to_vec(),
            parent: found.parent,
            found: Some(found),
        };
        let mut required = Guard::default().requirements(&request.access, &bucket, PathUse::Removes)?;
        required.push(bucket.unchanged(Version::Any));
        match remove_empty_tree(&request.access, &bucket, &required).await {
            Ok(()) => return Ok(StatusCode::NO_CONTENT.into_response()),
            Err(Obstacle::Call(CallError::Rejected(error))) if is_outdated(error) => {}
            Err(Obstacle::Call(error)) => return Err(error.into()),
            Err(Obstacle::Boundary(key)) => {
                return Err(Code::BucketNotEmpty.because(format!(
                    "the bucket contains the directory '{key}', which has a quota or a mount token; remove that directory first"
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

/// The reason why a bucket was not removed.
enum Obstacle {
    Entry(FileKind, String),
    /// The key of a subdirectory that has a quota or a mount token.
    Boundary(String),
    Call(CallError),
}

impl From<CallError> for Obstacle {
    fn from(error: CallError) -> Obstacle {
        Obstacle::Call(error)
    }
}

/// Removes `bucket`. Nothing is removed until the entire tree is known to have no objects.
async fn remove_empty_tree(access: &Access, bucket: &Entry, required: &[Operation]) -> Result<(), Obstacle> {
    // The operations for each directory, parents first.
    let mut removals: Vec<Vec<Operation>> = Vec::new();
    let mut pending: Vec<(InodeNumber, Name, String)> = vec![(bucket.parent, bucket.name(), String::new())];
    while let Some((parent, name, key)) = pending.pop() {
        let lookup = access
            .query(Query::object(parent, vec![name.clone()], ObjectDetail::default()))
            .await?;
        let object = lookup.found.ok_or(CallError::Rejected(FsError::NotFound))?;
        let directory = object.attributes.inode;
        if object.record.is_some() && !key.is_empty() {
            return Err(Obstacle::Entry(FileKind::Directory, key));
        }
        let seen = Entry {
            path: vec![name.clone()],
            parent,
            found: Some(object.attributes),
        };
        let mut operations = vec![seen.unchanged(Version::Any)];
        if object.is_implicit {
            operations.push(Operation::Require(Condition::Implicit { directory }));
        } else if !key.is_empty() {
            if lookup.is_boundary {
                return Err(Obstacle::Boundary(key));
            }
            operations.push(Operation::Require(Condition::NoBoundary { directory }));
        }
        let reading = access.for_each_entry(directory, |entry| {
            let (name, path) = (entry.name.clone(), format!("{key}{}", entry.name));
            match entry.kind {
                FileKind::Directory if path == UPLOADS_DIRECTORY => {
                    operations.push(Operation::Remove {
                        parent: Target::Inode(directory),
                        name,
                    });
                }
                FileKind::Directory => pending.push((directory, name, path + "/")),
                kind => return Err(Obstacle::Entry(kind, path)),
            }
            Ok(())
        });
        reading.await?;
        operations.push(Operation::RemoveDirectory {
            parent: Target::Inode(parent),
            name,
        });
        removals.push(operations);
    }
    removals.reverse();
    for batch in removals.chunks(REMOVED_PER_COMMAND) {
        access.apply([required, &batch.concat()].concat()).await?;
    }
    Ok(())
}

/// Returns the token's directory, if it exists.
async fn home(request: &S3Request) -> Result<Option<Attributes>, S3Error> {
    let found = if_exists(request.access.resolve(&request.home).await)?;
    Ok(found.filter(|found| found.kind == FileKind::Directory))
}
