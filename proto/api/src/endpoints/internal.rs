//! The endpoints of chunks, which check the cluster secret themselves.

use super::declaration::endpoints;
use super::description::{Header, STARTING};
use crate::healing::{Deleted, Replicated};

endpoints! {
    tag: "internal";

    /// Stores a replica of a referenced chunk, if this node lacks it.
    ReplicateChunk<'a> {
        route: Post "/replicate/{name}",
        requires: Public,
        parameters: { name: &'a str = "The chunk ID, as reported by /repair/verify" },
        headers: [Header::required("x-content-sha256", "SHA-256 of the body, in hexadecimal")],
        raw_body: None,
        response: Replicated,
        statuses: [
            200 => "The node already has the chunk",
            201 => "The chunk is stored",
            400 => "The name is invalid, or the digest differs",
            401 => "The secret is missing",
            403 => "The secret is wrong, or the node has none",
            404 => "No file refers to the chunk",
            409 => "The data does not match the chunk's metadata",
            413 => "The body is larger than a chunk",
            STARTING,
            507 => "The disk is full",
        ],
    }

    /// Deletes this node's replica of a chunk that no file references or ever will.
    DeleteChunk<'a> {
        route: Post "/delete-content/{name}",
        requires: Public,
        parameters: { name: &'a str = "The chunk ID, as reported by /repair/verify" },
        response: Deleted,
        statuses: [
            200 => "The replica was deleted",
            400 => "The name is invalid",
            401 => "The secret is missing",
            403 => "The secret is wrong, or the node has none",
            404 => "This node has no replica",
            409 => "The chunk is referenced, or may still become referenced",
            STARTING,
        ],
    }
}
