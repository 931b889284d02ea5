//! Computes the CRC of concatenated data from the CRCs of its pieces.
//!
//! Appending `n` bytes multiplies a CRC by x^(8n) modulo its polynomial. `crc_fast::checksum_combine` squares
//! matrices for each part, which takes 4.5 s of CPU time for the CRC-64 of an upload with 10,000 parts.

use bytes::Bytes;
use quorumfs_proto::object::{ChecksumAlgorithm, Part};

/// A reflected CRC whose initial value equals its final XOR. The highest bit of a value is the coefficient of
/// x^0.
#[derive(Clone, Copy)]
pub(super) struct Crc {
    polynomial: u64,
    bits: usize,
}

impl Crc {
    /// Returns `None` if `algorithm` is not a CRC.
    pub(super) fn of(algorithm: ChecksumAlgorithm) -> Option<Crc> {
        let (polynomial, bits) = match algorithm {
            ChecksumAlgorithm::Crc32 => (0xedb8_8320, 32),
            ChecksumAlgorithm::Crc32c => (0x82f6_3b78, 32),
            ChecksumAlgorithm::Crc64Nvme => (0x9a6c_9329_ac4b_c9b5, 64),
            ChecksumAlgorithm::Sha1 | ChecksumAlgorithm::Sha256 => return None,
        };
        Some(Crc { polynomial, bits })
    }

    /// Returns the CRC of the data of all `parts`.
    pub(super) fn combine(self, parts: &[Part]) -> Bytes {
        let mut crc = 0;
        for equal in parts.chunk_by(|a, b| a.size == b.size) {
            let factor = self.factor(equal[0].size);
            for part in equal {
                let own = part
                    .checksum
                    .iter()
                    .fold(0, |own, byte| (own << 8) | u64::from(*byte));
                crc = self.multiply(crc, factor) ^ own;
            }
        }
        Bytes::copy_from_slice(&crc.to_be_bytes()[8 - self.bits / 8..])
    }

    /// Returns x^(8 * `bytes`).
    fn factor(self, mut bytes: u64) -> u64 {
        let mut factor = 1 << (self.bits - 1);
        let mut square = factor >> 8;
        while bytes > 0 {
            if bytes & 1 == 1 {
                factor = self.multiply(factor, square);
            }
            square = self.multiply(square, square);
            bytes >>= 1;
        }
        factor
    }

    fn multiply(self, a: u64, mut b: u64) -> u64 {
        let mut product = 0;
        for bit in (0..self.bits).rev() {
            product ^= ((a >> bit) & 1) * b;
            b = (b >> 1) ^ ((b & 1) * self.polynomial);
        }
        product
    }
}
