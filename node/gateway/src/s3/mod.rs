//! The S3 API. A bucket is a directory directly in the token's directory, and an object is a file below it.
//!
//! [`serve`] authenticates and authorizes each request, and passes it to the handler of its operation. The
//! handlers share the filesystem, the transfer code and the memory budget with REST. The syntax of the
//! protocol is in [`self::syntax`].

mod buckets;
mod conditions;
mod copy;
mod cors;
mod delete;
mod errors;
mod folders;
mod form;
mod get;
pub(crate) mod hashing;
mod keep_alive;
mod list;
mod lookup;
mod multipart;
mod options;
mod public;
pub(crate) mod publication;
mod request;
mod serve;
mod settings;
mod stored;
pub mod syntax;
mod tagging;
mod write;

pub use multipart::AbandonedUploads;
pub use options::{Credentials, Identity, Intent, Permits, PublicBucket, S3Options};
pub(super) use serve::router;
