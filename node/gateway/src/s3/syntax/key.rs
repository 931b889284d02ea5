//! Bucket names and keys.
//!
//! Invariant: a [`Key`] names exactly one path below its bucket. A key that cannot be a path is rejected,
//! never rewritten.

use quorumfs_proto::Name;
use quorumfs_proto::limits::NAME_BYTES_MAX;

use super::error::{Code, S3Error};

pub use quorumfs_proto::key_listing::{KEY_BYTES_MAX, UPLOADS_DIRECTORY};

/// The key of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    text: String,
    names: Vec<Name>,
}

impl Key {
    /// Validates a percent-decoded key.
    pub fn parse(key: &[u8]) -> Result<Key, S3Error> {
        if key.len() > KEY_BYTES_MAX {
            let message = format!(
                "the key has {} bytes; at most {KEY_BYTES_MAX} are allowed",
                key.len()
            );
            return Err(Code::KeyTooLongError.because(message));
        }
        let text = str::from_utf8(key).map_err(|_| Code::InvalidKey.because("a key must be UTF-8"))?;
        let components = text.strip_suffix('/').unwrap_or(text).split('/');
        let names = components
            .map(component)
            .collect::<Result<Vec<Name>, S3Error>>()?;
        if names[0].as_bytes() == UPLOADS_DIRECTORY.as_bytes() {
            let message = format!("{UPLOADS_DIRECTORY} is reserved for multipart uploads; use another key");
            return Err(Code::InvalidKey.because(message));
        }
        let text = text.to_string();
        Ok(Key { text, names })
    }

    /// Returns the key as the client sent it.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the path below the bucket, which is never empty.
    pub fn names(&self) -> &[Name] {
        &self.names
    }

    /// Whether the key ends in a slash, and therefore names a directory.
    pub fn is_folder(&self) -> bool {
        self.text.ends_with('/')
    }
}

/// The length of the shortest bucket name that every client accepts.
const BUCKET_BYTES_MIN: usize = 3;
/// AWS reserves this suffix for aliases, so no application gives it to a bucket.
const ALIAS_SUFFIX: &str = "-s3alias";

fn component(text: &str) -> Result<Name, S3Error> {
    Name::new(text.to_string()).map_err(|_| {
        let (code, rule) = match text {
            "" => (
                Code::InvalidKey,
                "be empty, begin with '/' or contain '//'".to_string(),
            ),
            "." | ".." => (Code::InvalidKey, format!("have '{text}' as a component")),
            _ if text.contains('\0') => (Code::InvalidKey, "contain a NUL byte".to_string()),
            _ => (
                Code::KeyTooLongError,
                format!("have more than {NAME_BYTES_MAX} bytes between slashes"),
            ),
        };
        code.because(format!("a key is the path of a file, so it cannot {rule}"))
    })
}

/// Validates the name of a bucket that may exist. Directories that were created on a mount need not follow
/// the rules of AWS.
pub fn bucket_name(name: &[u8]) -> Result<Name, S3Error> {
    let is_usable = |name: &Name| {
        !name.is_of_snapshots() && str::from_utf8(name.as_bytes()).is_ok_and(|name| name != UPLOADS_DIRECTORY)
    };
    let name = Name::new(name.to_vec()).ok().filter(is_usable);
    name.ok_or_else(|| {
        Code::InvalidBucketName.because("a bucket name must be the UTF-8 name of an ordinary directory")
    })
}

/// Returns the second name of a bucket whose own is too short for clients such as restic and mc.
///
/// Listings omit it, because a sync of all buckets would take it for a surplus one, and empty it.
pub fn alias_of(bucket: &Name) -> Option<String> {
    (bucket.as_bytes().len() < BUCKET_BYTES_MIN).then(|| format!("{bucket}{ALIAS_SUFFIX}"))
}

/// Reverses [`alias_of`]. Any other name stands for itself.
pub fn without_alias(name: &Name) -> Name {
    let stem = name.as_bytes().strip_suffix(ALIAS_SUFFIX.as_bytes());
    let short = stem.filter(|stem| stem.len() < BUCKET_BYTES_MIN);
    short
        .and_then(|short| bucket_name(short).ok())
        .unwrap_or_else(|| name.clone())
}

/// Checks that every client can address a bucket with this name, also as part of a host name.
pub fn check_new_bucket(name: &Name) -> Result<(), S3Error> {
    let name = name.to_string();
    let is_label = |label: &str| {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        !label.is_empty() && label.trim_matches('-') == label && label.bytes().all(is_allowed)
    };
    if (BUCKET_BYTES_MIN..=63).contains(&name.len())
        && name.split('.').all(is_label)
        && name.parse::<std::net::Ipv4Addr>().is_err()
    {
        return Ok(());
    }
    Err(Code::InvalidBucketName.because(
        "the name of a new bucket must be a valid host name of 3 to 63 lowercase letters, digits, hyphens and dots",
    ))
}
