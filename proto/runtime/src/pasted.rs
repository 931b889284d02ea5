//! Words that survive copying and pasting: a prefix, then unpadded URL-safe Base64 of some bytes and their
//! CRC-32C (little-endian).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorumfs_proto::crc::crc32c;

/// Removes what terminals and mail programs add to a long word: white space, and the marks of quoted lines.
pub fn unwrapped(text: &str) -> String {
    text.replace(|found: char| found.is_whitespace() || found == '>', "")
}

/// Returns the word for `bytes`.
pub fn encode(prefix: &str, bytes: &[u8]) -> String {
    let checked = [bytes, &crc32c(bytes).to_le_bytes()].concat();
    format!("{prefix}{}", URL_SAFE_NO_PAD.encode(checked))
}

/// Decodes what follows the prefix. Returns `None` if it is incomplete or corrupt.
pub fn decode(encoded: &str) -> Option<Vec<u8>> {
    let checked = URL_SAFE_NO_PAD.decode(encoded).ok()?;
    let (bytes, checksum) = checked.split_last_chunk()?;
    (crc32c(bytes) == u32::from_le_bytes(*checksum)).then(|| bytes.to_vec())
}
