//! What the S3 API needs from the node that it runs in.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorumfs_proto::{InodeNumber, Name};

use super::syntax::error::S3Error;
use super::syntax::key::without_alias;
use crate::files::Rights;
use crate::files::error::ApiError;

/// The dependencies of the S3 API.
pub struct S3Options {
    /// The source of secrets and permissions.
    pub credentials: Arc<dyn Credentials>,
    /// `http` or `https`.
    pub scheme: &'static str,
    /// The advertised `HOST:PORT`.
    pub address: String,
    /// The domains, besides `localhost`, whose subdomains name buckets.
    pub domains: Vec<String>,
}

/// The source of secrets and permissions. The gateway verifies signatures, but does not know tokens and
/// decides nothing about who may do what.
pub trait Credentials: Send + Sync {
    /// Returns the holder of `access_key`, which is `None` for an unsigned request. The result is never
    /// cached, so revoking a token also ends its presigned URLs.
    fn look_up<'a>(&'a self, access_key: Option<&'a str>) -> BoxFuture<'a, Result<Identity, S3Error>>;

    /// Returns the public bucket with this name, whichever token's directory it is in.
    fn public_bucket<'a>(&'a self, name: &'a Name) -> BoxFuture<'a, Result<Option<PublicBucket>, S3Error>>;

    /// Returns the public buckets at `path` and above it.
    fn public_buckets_along<'a>(
        &'a self,
        path: &'a [Name],
    ) -> BoxFuture<'a, Result<Vec<PublicBucket>, S3Error>>;

    /// Returns the paths of all directories that are a bucket with this name to some token.
    fn buckets_named<'a>(&'a self, name: &'a Name) -> BoxFuture<'a, Result<Vec<Vec<Name>>, S3Error>>;
}

/// A directory that an administrator has made public. It is served only while `path` leads to `directory`,
/// and no public access block applies.
#[derive(Clone, Debug)]
pub struct PublicBucket {
    /// The path from the root.
    pub path: Vec<Name>,
    /// The directory that was at that path.
    pub directory: InodeNumber,
}

/// What a request does with a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// It reads the path, or what is below it.
    Read,
    /// It changes the path, or what is below it.
    Write,
}

/// Decides whether a request may use a path, which starts at the root.
pub type Permits = Box<dyn Fn(Intent, &[Name]) -> Result<(), ApiError> + Send + Sync>;

/// The holder of an access key.
pub struct Identity {
    /// The secret access key; `None` if the request needs no credentials, in which case no signature is
    /// verified.
    pub secret: Option<String>,
    /// The holder's rights. Their directory contains the buckets.
    pub rights: Rights,
    /// The holder's scope.
    pub permits: Permits,
}

impl Identity {
    /// Returns the path of the holder's bucket with this name or alias.
    pub(super) fn path_of(&self, bucket: &Name) -> Vec<Name> {
        let bucket = &without_alias(bucket);
        let Some(folders) = self.rights.folders() else {
            return self.rights.home.iter().chain([bucket]).cloned().collect();
        };
        match folders.iter().find(|folder| folder.name == *bucket) {
            Some(folder) => folder.path.clone(),
            // No folder can lie there. The top-level directory of that name may be one with another name.
            None => vec![Name::of_snapshots(), bucket.clone()],
        }
    }
}
