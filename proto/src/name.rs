//! File names, symlink targets and extended attribute names. They are byte strings, not UTF-8, and are
//! validated on construction.

use std::fmt;
use std::hash::Hasher as _;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

use crate::error::FsError;
use crate::limits::{NAME_BYTES_MAX, SYMLINK_BYTES_MAX, XATTR_NAME_BYTES_MAX};

/// The smallest cookie of an entry: 0 starts a listing, 1 and 2 are `.` and `..`.
const COOKIE_MIN: u64 = 3;
/// The fixed key for hashing names. It cannot be random, because every node must order names identically.
const COOKIE_KEY: [u8; 16] = *b"QuorumFS dirents";

/// The name of a directory entry: 1 to 255 bytes without `/` and NUL, neither `.` nor `..`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "Bytes", into = "Bytes")]
#[display("{}", String::from_utf8_lossy(_0))]
pub struct Name(Bytes);

impl Name {
    /// Validates `bytes`.
    ///
    /// # Errors
    /// [`FsError::NameTooLong`] above 255 bytes, [`FsError::InvalidArgument`] for everything else that cannot
    /// be a name.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Name, FsError> {
        let bytes = bytes.into();
        if bytes.len() > NAME_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        if matches!(&bytes[..], b"" | b"." | b"..") || bytes.iter().any(|&b| b == b'/' || b == 0) {
            return Err(FsError::InvalidArgument);
        }
        Ok(Name(bytes))
    }

    /// Returns the name's position in directory listings, from 3 to `i64::MAX`. The value is part of the
    /// on-disk format.
    pub fn cookie(&self) -> u64 {
        let mut hasher = SipHasher24::new_with_key(&COOKIE_KEY);
        hasher.write(&self.0);
        (hasher.finish() >> 1).max(COOKIE_MIN)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

/// The target of a symbolic link: 1 to 4095 bytes without NUL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Bytes", into = "Bytes")]
pub struct SymlinkTarget(Bytes);

impl SymlinkTarget {
    /// Validates `bytes`.
    ///
    /// # Errors
    /// [`FsError::NameTooLong`] above 4095 bytes, [`FsError::InvalidArgument`] with a NUL,
    /// [`FsError::NotFound`] when empty (as symlink(2)).
    pub fn new(bytes: impl Into<Bytes>) -> Result<SymlinkTarget, FsError> {
        let bytes = bytes.into();
        if bytes.is_empty() {
            return Err(FsError::NotFound);
        }
        if bytes.len() > SYMLINK_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        if bytes.contains(&0) {
            return Err(FsError::InvalidArgument);
        }
        Ok(SymlinkTarget(bytes))
    }
}

/// The extended attribute with the file capabilities (capabilities(7)), which the kernel reads before it
/// executes a file.
pub const CAPABILITY: &[u8] = b"security.capability";

/// The name of an extended attribute with its namespace (`user.…`): 1 to 255 bytes without NUL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "Bytes", into = "Bytes")]
pub struct XattrName(Bytes);

/// The extended attributes with the access control lists of an inode ([`crate::acl`]).
pub(crate) const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
pub(crate) const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

/// The namespaces of extended attributes (xattr(7)) that are stored.
const XATTR_NAMESPACES: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];

impl XattrName {
    /// Validates `bytes`.
    ///
    /// # Errors
    /// [`FsError::Range`] when empty or above 255 bytes (as setxattr(2)), `FsError::InvalidArgument` with a
    /// NUL.
    pub fn new(bytes: impl Into<Bytes>) -> Result<XattrName, FsError> {
        let bytes = bytes.into();
        if bytes.is_empty() || bytes.len() > XATTR_NAME_BYTES_MAX {
            return Err(FsError::Range);
        }
        if bytes.contains(&0) {
            return Err(FsError::InvalidArgument);
        }
        Ok(XattrName(bytes))
    }

    /// Checks that the name is in a namespace that applications may use, as local Linux filesystems do.
    ///
    /// # Errors
    /// [`FsError::NotSupported`] outside of the namespaces `user`, `trusted` and `security`, except for
    /// access control lists; [`FsError::InvalidArgument`] if nothing follows the namespace.
    pub fn require_known_namespace(&self) -> Result<(), FsError> {
        if [ACCESS_ACL, DEFAULT_ACL].contains(&self.as_bytes()) {
            return Ok(());
        }
        let rest = XATTR_NAMESPACES
            .iter()
            .find_map(|namespace| self.0.strip_prefix(*namespace));
        match rest {
            None => Err(FsError::NotSupported),
            Some([]) => Err(FsError::InvalidArgument),
            Some(_) => Ok(()),
        }
    }
}

/// Implements the conversions of types that wrap bytes which their `new` has validated.
macro_rules! validated_bytes {
    ($($wrapper:ident),+) => {$(
        impl $wrapper {
            /// Returns the bytes.
            pub fn as_bytes(&self) -> &[u8] {
                &self.0
            }
        }

        impl TryFrom<Bytes> for $wrapper {
            type Error = FsError;
            fn try_from(bytes: Bytes) -> Result<$wrapper, FsError> {
                $wrapper::new(bytes)
            }
        }

        impl From<$wrapper> for Bytes {
            fn from(wrapper: $wrapper) -> Bytes {
                wrapper.0
            }
        }
    )+};
}

validated_bytes!(Name, SymlinkTarget, XattrName);

/// Whether `text` has only ASCII letters, digits and the bytes of `punctuation`.
pub fn is_plain(text: &str, punctuation: &[u8]) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cookies_stay_where_listings_expect_them_and_never_change() {
        let name = |text: &'static str| Name::new(text.as_bytes()).unwrap();
        for text in ["a", "b", "some longer name", "\u{1}"] {
            let cookie = name(text).cookie();
            assert!((COOKIE_MIN..=i64::MAX as u64).contains(&cookie));
        }
        // If the hash changed, existing directory entries could no longer be found.
        assert_eq!(name("file").cookie(), 5_621_046_901_954_648_356);
    }

    #[test]
    fn names_that_cannot_be_are_refused() {
        for bad in [&b""[..], b".", b"..", b"a/b", b"a\0b"] {
            assert_eq!(
                Name::new(bad),
                Err(FsError::InvalidArgument),
                "{}",
                bad.escape_ascii()
            );
        }
        assert_eq!(Name::new(vec![b'x'; 256]), Err(FsError::NameTooLong));
        assert!(Name::new(vec![b'x'; 255]).is_ok());
        assert!(Name::new(&b"\xff\xfe"[..]).is_ok(), "names are bytes");
    }

    #[test]
    fn decoding_checks_like_the_constructor() {
        let slash = postcard::to_vec(&Bytes::from_static(b"a/b")).unwrap();
        assert!(postcard::from_bytes::<Name>(&slash).is_err());
    }
}
