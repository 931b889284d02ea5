//! The syntax of S3: parses requests, verifies their signatures, and generates XML responses. [`head`] is the
//! entry point.
//!
//! This module performs no I/O and does not depend on the filesystem or the HTTP server. The request handlers
//! are in [`crate::s3`].

pub mod access_settings;
pub mod address;
pub mod checksums;
pub mod chunked;
mod codes;
mod control_characters;
pub mod cors;
mod crc;
pub mod error;
pub mod form;
pub mod head;
pub mod key;
pub mod listing;
pub mod multipart;
pub mod object_headers;
pub mod operation;
pub mod policy;
pub mod settings;
pub mod signature;
mod signature_v2;
pub mod tags;
pub mod unsupported;
pub mod uri;
pub mod xml;

#[cfg(test)]
mod tests;
