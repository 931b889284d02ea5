//! The S3 API. A bucket is a directory directly in the token's directory, and an object is a file below it.
//!
//! [`serve`] authenticates and authorizes each request, and passes it to the handler of its operation. The handlers share the
//! filesystem, the transfer code and the memory limits with REST. The syntax of the protocol is in [`self::syntax`].

mod attributes;
mod buckets;
mod conditions;
mod copy;
mod credentials;
mod delete;
mod empty_tree;
mod errors;
mod folders;
mod get;
mod hashing;
mod keep_alive;
mod keys;
mod list;
mod lookup;
mod multipart;
mod payload;
mod put;
mod request;
mod serve;
mod settings;
pub mod syntax;
mod write;

pub use credentials::{Credentials, Identity, Intent, Permits};
pub use multipart::AbandonedUploads;
pub use serve::S3Options;
pub(super) use serve::router;
