//! The rules of multipart uploads.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorumfs_proto::object::ChecksumAlgorithm::{Crc32, Crc32c, Crc64Nvme, Sha256};

use super::*;
use crate::s3::syntax::xml;

type Pairs<'a> = &'a [(&'a str, &'a str)];

const ALGORITHM: &str = "x-amz-checksum-algorithm";
const TYPE: &str = "x-amz-checksum-type";

fn headers(pairs: Pairs) -> HeaderMap {
    pairs
        .iter()
        .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
        .collect()
}

/// Completes an upload whose parts all have `size` bytes and the SHA-256 `[1; 32]`. `extra` is added to each
/// `Part` element.
fn complete(numbers: &[u16], extra: &str, size: u64, pairs: Pairs) -> Result<Option<Checksum>, Code> {
    let etag = "07".repeat(16);
    let element = |number| {
        format!("<Part><ETag>&quot;{etag}&quot;</ETag><PartNumber>{number}</PartNumber>{extra}</Part>")
    };
    let body = format!("<C>{}</C>", String::from_iter(numbers.iter().map(element)));
    let record = ObjectRecord {
        md5: Some([7; 16]),
        checksum: Some(Checksum {
            algorithm: Sha256,
            digest: vec![1; 32].into(),
            is_composite: false,
        }),
        ..ObjectRecord::default()
    };
    Completion::parse(&headers(pairs), Some(xml::parse(body.as_bytes(), "C").unwrap()))
        .and_then(|completion| completion.verify(None, &vec![(size, &record); numbers.len()]))
        .map(|(checksum, _)| checksum)
        .map_err(|error| error.code)
}

fn sha256_element(byte: u8) -> String {
    format!(
        "<ChecksumSHA256>{}</ChecksumSHA256>",
        BASE64_STANDARD.encode([byte; 32])
    )
}

#[test]
fn combined_crcs_equal_those_of_the_data() {
    let data = Vec::from_iter((0..70_001u32).map(|at| (at % 251) as u8));
    for algorithm in [Crc32, Crc32c, Crc64Nvme] {
        for size in [999, 4096, 70_000, 70_001] {
            let parts = Vec::from_iter(data.chunks(size).chain([&[][..]]).map(|piece| Part {
                number: 1,
                size: piece.len() as u64,
                checksum: checksums::digest_of(algorithm, piece),
            }));
            assert_eq!(
                combined(algorithm, false, &parts).digest,
                checksums::digest_of(algorithm, &data)
            );
        }
    }
}

#[test]
fn ten_thousand_parts_with_checksums_are_accepted() {
    let checksum = complete(
        &Vec::from_iter(1..=10_000),
        &sha256_element(1),
        PART_BYTES_MIN,
        &[],
    );
    assert_eq!(
        checksum.unwrap().unwrap().digest,
        checksums::digest_of(Sha256, &vec![1; 320_000])
    );
}

#[test]
fn everything_that_a_completion_states_is_checked() {
    let listing = |numbers: &[u16]| complete(numbers, "<ChecksumSHA1/>", PART_BYTES_MIN - 1, &[]).err();
    assert_eq!(listing(&[9]), None);
    assert_eq!(listing(&[]), Some(Code::MalformedXML));
    assert_eq!(listing(&[1, 2]), Some(Code::EntityTooSmall));
    assert_eq!(listing(&[1, 1]), Some(Code::InvalidPartOrder));
    assert_eq!(listing(&[10_001]), Some(Code::InvalidArgument));
    assert_eq!(complete(&[1], &sha256_element(2), 1, &[]), Err(Code::InvalidPart));

    let stating = |name, value: &str| complete(&[1], "", 3, &[(name, value)]).err();
    let right = BASE64_STANDARD.encode(checksums::digest_of(Sha256, &[1; 32]));
    assert_eq!(stating("x-amz-checksum-sha256", &right), None);
    assert_eq!(stating("x-amz-checksum-sha256", &format!("{right}-1")), None);
    assert!(stating("x-amz-checksum-sha256", &format!("{right}-2")).is_some());
    assert_eq!(
        stating("x-amz-checksum-sha256", &BASE64_STANDARD.encode([1; 32])),
        Some(Code::BadDigest)
    );
    assert_eq!(
        stating("x-amz-checksum-crc32", "AAAAAA=="),
        Some(Code::InvalidRequest)
    );
    assert_eq!(stating(TYPE, "FULL_OBJECT"), Some(Code::BadDigest));
    assert_eq!(stating("x-amz-mp-object-size", "3"), None);
    assert_eq!(stating("x-amz-mp-object-size", "4"), Some(Code::InvalidRequest));
}

#[test]
fn only_possible_checksum_types_can_be_requested() {
    let is_composite = |pairs: Pairs| {
        requested_checksum(&headers(pairs))
            .ok()
            .map(|kind| kind.unwrap().is_composite)
    };
    assert_eq!(is_composite(&[(ALGORITHM, "CRC32")]), Some(true));
    assert_eq!(is_composite(&[(ALGORITHM, "CRC64NVME")]), Some(false));
    assert_eq!(
        is_composite(&[(ALGORITHM, "CRC32C"), (TYPE, "FULL_OBJECT")]),
        Some(false)
    );
    assert_eq!(is_composite(&[(ALGORITHM, "SHA1"), (TYPE, "FULL_OBJECT")]), None);
    assert_eq!(
        is_composite(&[(ALGORITHM, "CRC64NVME"), (TYPE, "COMPOSITE")]),
        None
    );
    assert_eq!(is_composite(&[(TYPE, "COMPOSITE")]), None);
}

#[test]
fn a_copied_range_lies_within_its_source() {
    let range = |text| copied_range(&headers(&[("x-amz-copy-source-range", text)]), 10).ok();
    assert_eq!(range("bytes=2-9"), Some(2..10));
    for text in [
        "bytes=0-10",
        "bytes=3-2",
        "bytes=2-",
        "0-1",
        "bytes=0-1,3-4",
        "bytes=0-18446744073709551615",
    ] {
        assert_eq!(range(text), None, "{text}");
    }
    assert!(copied_range(&HeaderMap::new(), PART_BYTES_MAX + 1).is_err());
}
