//! The parts of a completed object: reads with `partNumber`, and `ObjectParts`.
//!
//! Parts are numbered by their position here, even if the upload skipped numbers, because clients read from 1 to the part count.

use std::ops::Range;

use axum::http::HeaderMap;
use quorumfs_proto::object::{Checksum, ObjectRecord, PARTS_MAX, Part};

use super::checksums;
use super::error::{Code, S3Error};
use super::xml::Xml;

/// The maximum and default number of parts or uploads in a response.
pub const PAGE_MAX: usize = 1000;

/// The bytes of a part, the number of parts if the object has any, and the part's checksum.
pub type Selected = (Range<u64>, Option<u32>, Option<Checksum>);

/// Parses a part number.
pub fn part_number(text: &str) -> Result<u16, S3Error> {
    let number = text.trim().parse::<u16>().ok();
    number
        .filter(|number| (1..=PARTS_MAX).contains(&usize::from(*number)))
        .ok_or_else(|| {
            Code::InvalidArgument.because(format!("a part number must be an integer from 1 to {PARTS_MAX}"))
        })
}

/// Finds a part of an object of `size` bytes. An object without parts is its own part 1.
pub fn select(
    record: Option<&ObjectRecord>,
    parts: &[Part],
    size: u64,
    number: &str,
) -> Result<Selected, S3Error> {
    let index = usize::from(part_number(number)?) - 1;
    if parts.is_empty() && index == 0 {
        return Ok((0..size, None, record.and_then(|record| record.checksum.clone())));
    }
    let Some(part) = parts.get(index) else {
        let last = parts.len().max(1);
        return Err(Code::InvalidPartNumber.because(format!("the object ends with part {last}")));
    };
    let start: u64 = parts[..index].iter().map(|part| part.size).sum();
    Ok((
        start..start + part.size,
        Some(parts.len() as u32),
        checksum_of(record, part),
    ))
}

/// Writes the page of `ObjectParts` that `headers` request, or nothing if the object has no parts.
pub fn write_object_parts(
    xml: &mut Xml,
    record: Option<&ObjectRecord>,
    parts: &[Part],
    headers: &HeaderMap,
) -> Result<(), S3Error> {
    let marker = number_in::<usize>(headers, "x-amz-part-number-marker")?.unwrap_or(0);
    let max = number_in(headers, "x-amz-max-parts")?
        .unwrap_or(PAGE_MAX)
        .min(PAGE_MAX);
    if parts.is_empty() {
        return Ok(());
    }
    let end = marker.saturating_add(max).min(parts.len());
    xml.open("ObjectParts")
        .text("PartsCount", parts.len())
        .text("PartNumberMarker", marker)
        .text("NextPartNumberMarker", end)
        .text("MaxParts", max)
        .text("IsTruncated", max > 0 && end < parts.len());
    for (index, part) in parts[..end].iter().enumerate().skip(marker) {
        xml.open("Part")
            .text("PartNumber", index + 1)
            .text("Size", part.size);
        write_checksum(xml, checksum_of(record, part).as_ref());
        xml.close();
    }
    xml.close();
    Ok(())
}

/// Writes the checksum of a part, if it has one.
pub fn write_checksum(xml: &mut Xml, checksum: Option<&Checksum>) {
    if let Some(checksum) = checksum {
        xml.text(
            checksums::element(checksum.algorithm),
            checksums::text(checksum, 0),
        );
    }
}

fn checksum_of(record: Option<&ObjectRecord>, part: &Part) -> Option<Checksum> {
    let algorithm = record?.checksum.as_ref()?.algorithm;
    (!part.checksum.is_empty()).then(|| Checksum {
        algorithm,
        digest: part.checksum.clone(),
        is_composite: false,
    })
}

/// Parses the header `name`, if it is present.
pub(super) fn number_in<T: std::str::FromStr>(headers: &HeaderMap, name: &str) -> Result<Option<T>, S3Error> {
    let Some(value) = headers.get(name) else {
        return Ok(None);
    };
    let number = value.to_str().ok().and_then(|text| text.parse().ok());
    number
        .map(Some)
        .ok_or_else(|| Code::InvalidArgument.because(format!("{name} must be a non-negative integer")))
}
