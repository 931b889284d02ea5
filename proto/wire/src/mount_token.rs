//! The header in which a client presents its mount token. The token is opaque here, and is never printed.

use tonic::Request;
use tonic::metadata::AsciiMetadataValue;

/// The name of the header.
pub const HEADER: &str = "quorumfs-token";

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
