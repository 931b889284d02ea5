//! The encoding of domain types: a version byte followed by postcard
//! (<https://postcard.jamesmunns.com/wire-format>).
//!
//! Domain types do not use protobuf, because decoding must run their validating constructors, the log stores
//! commands as they are sent, and no third party reads them. The envelopes around them are protobuf, which
//! gives streams and peers a documented interface.
//!
//! Decoders reject unknown versions. Table rows are versioned separately, in
//! `node/metadata/src/tables/versions.rs`.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::crc::crc32c;

/// The encoding version of messages and log entries.
pub const VERSION: u8 = 1;

/// An error from decoding a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes have an encoding version that is not supported.
    #[error("encoding version {found} is not supported; upgrade QuorumFS")]
    UnknownVersion {
        /// The version in the bytes.
        found: u8,
    },
    /// The bytes are truncated or corrupt, or a value is out of bounds.
    #[error("malformed {what}: {reason}")]
    Malformed {
        /// The type that was expected.
        what: &'static str,
        /// The decoder's message.
        reason: String,
    },
    /// The bytes were corrupted in transit or on disk.
    #[error("checksum of {what} does not match")]
    Checksum {
        /// The type that was expected.
        what: &'static str,
    },
}

/// Initial buffer capacity. Typical rows and replies fit, so they need only one allocation.
const USUAL_BYTES: usize = 256;

/// Encodes `value`.
pub fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut out = Vec::with_capacity(USUAL_BYTES);
    encode_into(value, &mut out);
    Bytes::from(out)
}

/// Appends `value` to `out`, encoded like [`encode`].
pub fn encode_into<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    out.push(VERSION);
    // Writing to a Vec cannot fail, and no domain type has a sequence of unknown length.
    *out = postcard::serialize_with_flavor(value, std::mem::take(out)).expect("encoding to memory");
}

/// Returns the number of bytes of `value` in [`encode`]d form, without the version byte.
pub fn encoded_bytes<T: Serialize>(value: &T) -> usize {
    postcard::serialized_size(value).expect("counting bytes cannot fail")
}

/// Decodes bytes created by [`encode`].
///
/// # Errors
/// [`DecodeError`] if the version is not known, the bytes are malformed, or bytes are left over.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_fields(fields_of::<T>(bytes)?)
}

/// Decodes only the first field, a `T`, of bytes created by [`encode`].
///
/// # Errors
/// [`DecodeError`] if the version is not known or that field is malformed.
pub fn decode_first<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    postcard::from_bytes(fields_of::<T>(bytes)?).map_err(malformed_by::<T>)
}

fn fields_of<T>(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    match bytes.split_first() {
        None => Err(malformed::<T>("empty")),
        Some((&VERSION, fields)) => Ok(fields),
        Some((&found, _)) => Err(DecodeError::UnknownVersion { found }),
    }
}

/// Decodes the fields that follow the version byte.
///
/// # Errors
/// [`DecodeError::Malformed`] if the bytes are not a valid `T`, or bytes are left over.
pub fn decode_fields<T: DeserializeOwned>(fields: &[u8]) -> Result<T, DecodeError> {
    postcard::from_bytes_exact(fields).map_err(malformed_by::<T>)
}

fn malformed_by<T>(error: impl std::error::Error) -> DecodeError {
    // Truncated input is named only by the source of postcard's error.
    malformed::<T>(&error.source().unwrap_or(&error).to_string())
}

fn malformed<T>(reason: &str) -> DecodeError {
    DecodeError::Malformed {
        what: std::any::type_name::<T>(),
        reason: reason.to_string(),
    }
}

/// Encodes `value` as a table row: the given version, the fields, and a CRC-32C.
pub fn encode_checked_as<T: Serialize>(version: u8, value: &T) -> Bytes {
    let mut out = Vec::with_capacity(USUAL_BYTES);
    encode_into(value, &mut out);
    out[0] = version;
    let crc = crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    Bytes::from(out)
}

/// Verifies the output of [`encode_checked_as`], and returns the version and the encoded fields. `T` is used
/// only in the error.
///
/// # Errors
/// [`DecodeError::Checksum`] if the checksum does not match.
pub fn open_checked<T>(bytes: &[u8]) -> Result<(u8, &[u8]), DecodeError> {
    let whole = bytes
        .split_last_chunk::<4>()
        .filter(|(body, crc)| crc32c(body) == u32::from_le_bytes(**crc));
    let opened = whole.and_then(|(body, _)| body.split_first());
    opened
        .map(|(version, fields)| (*version, fields))
        .ok_or_else(|| DecodeError::Checksum {
            what: std::any::type_name::<T>(),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_detects_corruption() {
        let value = (7u64, String::from("seven"));
        assert_eq!(decode::<(u64, String)>(&encode(&value)), Ok(value.clone()));
        let checked = encode_checked_as(3, &value);
        let (version, fields) = open_checked::<(u64, String)>(&checked).unwrap();
        assert_eq!((version, decode_fields(fields)), (3, Ok(value.clone())));
        for at in 0..checked.len() {
            let mut damaged = checked.to_vec();
            damaged[at] ^= 1;
            assert!(open_checked::<(u64, String)>(&damaged).is_err(), "byte {at}");
        }
        let mut future = encode(&value).to_vec();
        future[0] = 9;
        assert_eq!(
            decode::<(u64, String)>(&future),
            Err(DecodeError::UnknownVersion { found: 9 })
        );
    }
}
