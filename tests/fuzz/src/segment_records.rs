//! Segment records and footers: an accepted record is within its bounds and represents exactly the bytes that
//! were read.

use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use quorumfs_proto::{ChunkId, SessionId, Sha256};

#[allow(dead_code, reason = "only the parser is used")]
#[path = "../../../node/content/src/record.rs"]
mod record;

use record::{Entry, Footer, Layout, Mark, RecordHeader, TRAILER_BYTES, Table};

const SALT: u64 = 0x5a17;
const POSITION: u64 = record::SEGMENT_HEADER_BYTES;

/// Checks one input.
pub fn check(input: &[u8]) {
    record::segment_version(input);
    for bytes in [input, &with_checksums(input)] {
        if let Some((header, crcs)) = RecordHeader::decode(bytes, SALT, POSITION) {
            assert!((1..=CHUNK_BYTES_MAX).contains(&header.layout.length));
            let head = ..header.layout.head_bytes();
            assert_eq!(header.encode(SALT, &crcs)[head], bytes[head]);
        }
        let trailer = &bytes[bytes.len().saturating_sub(TRAILER_BYTES)..];
        if let Some(footer) = Footer::from_trailer(trailer, SALT, bytes.len() as u64)
            && let Some(table) = footer.decode(&bytes[footer.position as usize..])
        {
            let (again, encoded) = Footer::encode(footer.position, SALT, &table);
            assert_eq!((again, footer.decode(&encoded)), (footer, Some(table)));
        }
    }
}

/// Corrects the checksums of a record at the beginning and of a footer at the end, which no mutation would
/// get past.
fn with_checksums(input: &[u8]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    if let Some(header) = RecordHeader::claimed(input, SALT, POSITION)
        && let Some(head) = bytes.get_mut(..header.layout.head_bytes())
    {
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head[8..44]), &head[48..]);
        head[44..48].copy_from_slice(&crc.to_le_bytes());
    } else if let Some((before, trailer)) = bytes.split_last_chunk_mut::<TRAILER_BYTES>() {
        let entries = before.get(..24 * usize::from(trailer[24])).unwrap_or_default();
        trailer[28..32].copy_from_slice(&crc32c::crc32c(entries).to_le_bytes());
        let crc = crc32c::crc32c(&trailer[..32]);
        trailer[32..36].copy_from_slice(&crc.to_le_bytes());
    }
    bytes
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    let id = ChunkId {
        session: SessionId(1),
        counter: 2,
    };
    let layout = Layout {
        position: POSITION,
        length: 5_000,
    };
    let header = RecordHeader {
        mark: Mark::Live,
        id,
        layout,
        flushed: POSITION,
        sha256: Sha256([3; 32]),
    };
    let mut table = Table::default();
    table.push(Entry::new(id, layout), Mark::Dead);
    vec![
        header.encode(SALT, &[4, 5]),
        Footer::encode(0, SALT, &table).1,
        record::encode_segment_header(1, SALT).to_vec(),
    ]
}
