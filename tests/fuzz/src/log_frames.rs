//! Log frames: a scan returns only records that were written, and never mistakes corrupt flushed data for a
//! torn tail.

#[allow(dead_code, reason = "only the parser is used")]
#[path = "../../../node/consensus/src/wal/frame.rs"]
mod frame;

use frame::{BATCH_HEADER_BYTES, BatchWriter, Kind, scan};

const SEQUENCE: u64 = 7;

/// Checks one input.
pub fn check(input: &[u8]) {
    // With a correct checksum in the first header, the scan gets to the lengths that the input declares.
    let mut raw = input.to_vec();
    if let Some(header) = raw.get_mut(..BATCH_HEADER_BYTES) {
        let crc = crc32c::crc32c(&header[..28]);
        header[28..].copy_from_slice(&crc.to_le_bytes());
    }
    let found = scan(&raw, SEQUENCE);
    assert!(found.end <= raw.len() && found.records.iter().all(|record| record.place.end <= found.end));
    frame::other_version(input);

    let [low, high, flip @ 1..=255, payloads @ ..] = input else {
        return;
    };
    let mut file = file_of(payloads);
    let intact = scan(&file, SEQUENCE);
    assert!(
        intact
            .records
            .iter()
            .map(|record| record.payload(&file))
            .eq(payloads.split(|byte| b";,".contains(byte)))
    );
    let at = usize::from(u16::from_le_bytes([*low, *high])) % file.len();
    assert!(intact.records.starts_with(&scan(&file[..at], SEQUENCE).records));
    file[at] ^= flip;
    let corrupt = scan(&file, SEQUENCE);
    assert!(corrupt.end <= at && intact.records.starts_with(&corrupt.records));
    assert!(at >= intact.last_batch || corrupt.corrupt_below_watermark.is_some());
}

/// Returns a log file; semicolons in `payloads` separate its batches, and commas their records.
fn file_of(payloads: &[u8]) -> Vec<u8> {
    let mut file = Vec::new();
    for records in payloads.split(|byte| *byte == b';') {
        let mut batch = BatchWriter::new(SEQUENCE, file.len() as u64, Vec::new());
        for payload in records.split(|byte| *byte == b',') {
            batch.record(Kind::Entry, |out| out.extend_from_slice(payload));
        }
        file.extend(batch.finish());
    }
    file
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    let payloads = b"one,two;three;,four";
    vec![payloads.to_vec(), file_of(payloads)]
}
