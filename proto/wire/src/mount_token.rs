//! The header in which a client presents its mount token. The token is opaque here, and is never printed.
//!
//! A node that does not know a token says which cluster it belongs to, because the token may be good in
//! another one.

use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status};

/// The name of the header.
pub const HEADER: &str = "quorumfs-token";

/// The header of a refusal that describes the [`Refuser`].
const REFUSER_HEADER: &str = "quorumfs-refuser";

/// The cluster that does not know a token.
#[derive(Debug, PartialEq, Eq)]
pub struct Refuser {
    /// The ID of its filesystem, as in a grant.
    pub filesystem: String,
    /// The number of its members.
    pub members: usize,
}

impl Refuser {
    /// Adds the description of a cluster to its refusal.
    pub fn attach(mut status: Status, filesystem: &str, members: usize) -> Status {
        if let Ok(value) = format!("{filesystem} {members}").parse() {
            status.metadata_mut().insert(REFUSER_HEADER, value);
        }
        status
    }

    /// Returns `None` if the refusal comes from a node that knew the token.
    pub fn of(status: &Status) -> Option<Refuser> {
        let (filesystem, members) = status
            .metadata()
            .get(REFUSER_HEADER)?
            .to_str()
            .ok()?
            .split_once(' ')?;
        Some(Refuser {
            filesystem: filesystem.to_owned(),
            members: members.parse().ok()?,
        })
    }
}

/// A mount token, ready to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountToken(AsciiMetadataValue);

impl MountToken {
    /// Returns `None` if `text` has characters that a header cannot carry.
    pub fn new(text: &str) -> Option<MountToken> {
        let mut value: AsciiMetadataValue = text.parse().ok()?;
        // This hides the value from `Debug`, and keeps it out of HTTP/2's compression tables.
        value.set_sensitive(true);
        Some(MountToken(value))
    }

    /// Adds the token to `request`.
    pub fn attach<T>(&self, mut request: Request<T>) -> Request<T> {
        request.metadata_mut().insert(HEADER, self.0.clone());
        request
    }
}
