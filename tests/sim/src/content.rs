//! Self-identifying file data, so that every byte that is read can be checked.

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;

const HEADER_BYTES: usize = 8;
/// The period of the pattern. A misplaced block is unlikely to be off by a multiple of it.
const PERIOD_BYTES: u32 = 251;

/// Returns a value that no other call returns. Small values are left to workloads that count, or the census
/// would take their data for replicas of another file.
pub fn unique() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(10_001);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Returns a random length; the data may be inlined in a command or stored as a chunk.
pub fn some_length() -> usize {
    rand::random_range(if rand::random_bool(0.6) {
        HEADER_BYTES..5_000
    } else {
        30_000..70_000
    })
}

pub fn of(value: u32, length: usize) -> Bytes {
    let period = Vec::from_iter(
        (0..PERIOD_BYTES)
            .map(|at| ((at + 1).wrapping_mul(value + 1).wrapping_mul(2_654_435_761) >> 24) as u8),
    );
    let mut bytes = period.repeat(length.div_ceil(period.len()));
    bytes.truncate(length);
    bytes[..HEADER_BYTES].copy_from_slice([value, length as u32].map(u32::to_le_bytes).as_flattened());
    bytes.into()
}

/// Returns the values of the pieces in the file `path`.
pub fn values_in(path: &str, mut bytes: &[u8]) -> Vec<u32> {
    let mut values = Vec::new();
    while let [value, length, ..] = bytes.as_chunks().0 {
        let value = u32::from_le_bytes(*value);
        let length = u32::from_le_bytes(*length) as usize;
        if !(HEADER_BYTES..=bytes.len()).contains(&length) || bytes[..length] != of(value, length) {
            break;
        }
        values.push(value);
        bytes = &bytes[length..];
    }
    assert!(
        bytes.is_empty(),
        "P3: {path} has {} bytes that were never written, after {values:?}",
        bytes.len()
    );
    values
}

/// Returns the values of the whole pieces that lie anywhere in `bytes`.
pub fn whole_values_in(mut bytes: &[u8]) -> Vec<u32> {
    let mut values = Vec::new();
    while let [value, length, ..] = bytes.as_chunks().0 {
        let (value, length) = (u32::from_le_bytes(*value), u32::from_le_bytes(*length) as usize);
        let is_plausible = (1..1 << 20).contains(&value) && (HEADER_BYTES..=bytes.len()).contains(&length);
        let is_whole = is_plausible && bytes[..length] == of(value, length);
        values.extend(is_whole.then_some(value));
        bytes = &bytes[if is_whole { length } else { 1 }..];
    }
    values
}
