//! Decodes and encodes FUSE messages for the code that reads a device without fuser. The layouts are those of
//! `linux/fuse.h`.

use std::fs::File;
use std::io::Write as _;

pub(crate) const REQUEST_HEADER_BYTES: usize = 40;
const REPLY_HEADER_BYTES: usize = 16;

/// The header of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RawRequest {
    pub(crate) opcode: u32,
    pub(crate) id: u64,
    /// The calling thread, or 0 if it is outside of this PID namespace.
    pub(crate) thread: u32,
}

impl RawRequest {
    pub(crate) fn parse(buffer: &[u8]) -> RawRequest {
        RawRequest {
            opcode: u32::from_ne_bytes(field(buffer, 4)),
            id: u64::from_ne_bytes(field(buffer, 8)),
            thread: u32::from_ne_bytes(field(buffer, 32)),
        }
    }
}

pub(crate) fn field<const BYTES: usize>(buffer: &[u8], offset: usize) -> [u8; BYTES] {
    std::array::from_fn(|index| buffer[offset + index])
}

/// Returns `bytes` zeros with `fields` at their offsets.
pub(crate) fn structure(bytes: usize, fields: &[(usize, &[u8])]) -> Vec<u8> {
    let mut structure = vec![0; bytes];
    for (offset, value) in fields {
        structure[*offset..][..value.len()].copy_from_slice(value);
    }
    structure
}

pub(crate) fn reply(mut device: &File, request: u64, errno: i32, body: &[u8]) {
    let length = ((REPLY_HEADER_BYTES + body.len()) as u32).to_ne_bytes();
    // Fails if the request or the mount has ended meanwhile.
    let _ = device.write_all(&[&length[..], &(-errno).to_ne_bytes(), &request.to_ne_bytes(), body].concat());
}
