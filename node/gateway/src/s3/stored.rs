//! Reads and changes the stored settings of a bucket. Each is an extended attribute of its directory, so
//! snapshots, restores and backups keep it.

use bytes::Bytes;
use quorumfs_proto::command::{Target, XattrMode};
use quorumfs_proto::{Attributes, FsError, Operation, XattrName};

use super::request::{S3Request, no_such_bucket};
use super::syntax::error::S3Error;
use crate::files::access::{Access, fs_result};

fn name_of(attribute: &'static str) -> XattrName {
    XattrName::new(attribute).expect("the constants are valid names")
}

/// Returns the value of a setting. It fails if the directory has been removed, because the setting is then
/// unknown.
pub(super) async fn read(
    access: &Access,
    directory: &Attributes,
    attribute: &'static str,
) -> Result<Option<Bytes>, S3Error> {
    if directory.xattr_count == 0 {
        return Ok(None);
    }
    match fs_result(access.setting(directory.inode, name_of(attribute)).await)? {
        Ok(value) => Ok(Some(value)),
        Err(FsError::NoAttribute) => Ok(None),
        Err(FsError::NotFound | FsError::Stale) => Err(no_such_bucket()),
        Err(error) => Err(error.into()),
    }
}

/// Like [`read`], for the bucket of a request.
pub(super) async fn get(request: &S3Request, attribute: &'static str) -> Result<Option<Bytes>, S3Error> {
    read(&request.access, &request.find_bucket().await?, attribute).await
}

/// Returns the operation that stores a setting.
pub(super) fn setting(inode: Target, attribute: &'static str, value: impl Into<Bytes>) -> Operation {
    Operation::SetXattr {
        inode,
        name: name_of(attribute),
        value: value.into(),
        mode: XattrMode::Set,
    }
}

pub(super) async fn put(request: &S3Request, attribute: &'static str, value: String) -> Result<(), S3Error> {
    change(request, |inode| setting(inode, attribute, value)).await
}

pub(super) async fn delete(request: &S3Request, attribute: &'static str) -> Result<(), S3Error> {
    let name = name_of(attribute);
    change(request, |inode| Operation::RemoveXattr { inode, name }).await
}

async fn change(request: &S3Request, operation: impl FnOnce(Target) -> Operation) -> Result<(), S3Error> {
    let bucket = Target::Inode(request.find_bucket().await?.inode);
    match fs_result(request.access.apply(vec![operation(bucket)]).await)? {
        Ok(_) | Err(FsError::NoAttribute) => Ok(()),
        Err(FsError::NotFound | FsError::Stale) => Err(no_such_bucket()),
        Err(error) => Err(error.into()),
    }
}
