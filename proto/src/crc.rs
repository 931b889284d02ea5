//! CRC-32C (Castagnoli, RFC 3720 appendix B.4), the checksum of all stored formats.

use crc_fast::{CrcAlgorithm, Digest};

pub use crc_fast::crc32_iscsi as crc32c;

/// Returns the CRC-32C of the bytes whose CRC-32C is `before`, followed by `bytes`.
pub fn crc32c_append(before: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, (!before).into());
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_those_of_the_library_that_wrote_earlier_data() {
        let bytes = Vec::from_iter((0..9_000u32).map(|at| (at * 31 % 251) as u8));
        for length in (0..600).chain([4_095, 4_096, 4_097, 8_990]) {
            let part = &bytes[length % 9..][..length];
            let (first, second) = part.split_at(length / 3);
            assert_eq!(crc32c(part), crc32c::crc32c(part));
            assert_eq!(crc32c_append(crc32c(first), second), crc32c::crc32c(part));
        }
    }
}
