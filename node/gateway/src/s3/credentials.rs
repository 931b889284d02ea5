//! The interface through which the daemon supplies secrets and permissions.
//!
//! The gateway verifies signatures, but does not know tokens and decides nothing about who may do what.

use futures::future::BoxFuture;
use quorumfs_proto::Name;

use super::syntax::error::S3Error;
use crate::files::error::ApiError;

/// The source of secrets and permissions.
pub trait Credentials: Send + Sync {
    /// Returns the holder of `access_key`, which is `None` for an unsigned request. The result is never cached, so revoking a token
    /// also ends its presigned URLs.
    fn look_up<'a>(&'a self, access_key: Option<&'a str>) -> BoxFuture<'a, Result<Identity, S3Error>>;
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
    /// The secret access key; `None` if authentication is disabled, in which case no signature is verified.
    pub secret: Option<String>,
    /// The directory that contains the buckets.
    pub home: Vec<Name>,
    /// The holder's permissions.
    pub permits: Permits,
}
