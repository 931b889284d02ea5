//! The rules of multipart uploads: which parts make an object, which MD5 and checksum that object gets, and
//! how its parts are read.
//!
//! Invariant: every digest or size that a completion states is either compared with the stored parts or
//! rejected.

use std::ops::Range;

use axum::http::HeaderMap;
use bytes::Bytes;
use quorumfs_proto::object::{Checksum, ChecksumAlgorithm, ObjectRecord, PARTS_MAX, Part};

use super::checksums;
use super::crc::Crc;
use super::error::{Code, S3Error};
use super::signature::text_in;
use super::uri::PAGE_MAX;
use super::xml::{Element, Xml};

#[cfg(test)]
mod tests;

/// The minimum size of each part but the last.
const PART_BYTES_MIN: u64 = 5 << 20;
/// The maximum size of a part.
const PART_BYTES_MAX: u64 = 5 << 30;

/// Returns the kind of checksum that a new upload requests, as a checksum with an empty digest.
pub fn requested_checksum(headers: &HeaderMap) -> Result<Option<Checksum>, S3Error> {
    let is_composite = requests_composite(headers)?;
    let Some(name) = text_in(headers, "x-amz-checksum-algorithm") else {
        return match is_composite {
            None => Ok(None),
            Some(_) => {
                Err(Code::InvalidRequest
                    .because("x-amz-checksum-type needs x-amz-checksum-algorithm as well"))
            }
        };
    };
    let algorithm = checksums::algorithm_named(name)?;
    let may_be_composite = algorithm != ChecksumAlgorithm::Crc64Nvme;
    let is_composite = is_composite.unwrap_or(may_be_composite);
    let is_possible = if is_composite {
        may_be_composite
    } else {
        Crc::of(algorithm).is_some()
    };
    if !is_possible {
        return Err(Code::InvalidRequest.because(format!(
            "{name} does not support this checksum type; omit x-amz-checksum-type"
        )));
    }
    Ok(Some(Checksum {
        algorithm,
        digest: Bytes::new(),
        is_composite,
    }))
}

fn requests_composite(headers: &HeaderMap) -> Result<Option<bool>, S3Error> {
    match text_in(headers, "x-amz-checksum-type") {
        None => Ok(None),
        Some(text) if text.eq_ignore_ascii_case("COMPOSITE") => Ok(Some(true)),
        Some(text) if text.eq_ignore_ascii_case("FULL_OBJECT") => Ok(Some(false)),
        Some(_) => Err(Code::InvalidRequest.because("x-amz-checksum-type must be COMPOSITE or FULL_OBJECT")),
    }
}

/// Returns the bytes of a source of `size` bytes that a part copy requests.
pub fn copied_range(headers: &HeaderMap, size: u64) -> Result<Range<u64>, S3Error> {
    let parse = |text: &str| {
        let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
        let (first, last) = (first.parse::<u64>().ok()?, last.parse::<u64>().ok()?);
        (first <= last && last < size).then(|| first..last + 1)
    };
    let range = text_in(headers, "x-amz-copy-source-range").map_or(Some(0..size), parse);
    let range = range.ok_or_else(|| {
        Code::InvalidArgument.because(format!(
            "x-amz-copy-source-range must be bytes=FIRST-LAST, within the {size} bytes of the source"
        ))
    })?;
    if range.end - range.start > PART_BYTES_MAX {
        return Err(Code::EntityTooLarge.because("a part has at most 5 GiB; copy a smaller range"));
    }
    Ok(range)
}

/// A part as a completion names it.
#[derive(Debug)]
struct NamedPart {
    number: u16,
    md5: [u8; 16],
    checksums: Vec<Checksum>,
}

impl NamedPart {
    fn parse(element: &Element) -> Result<NamedPart, S3Error> {
        let number = part_number(element.required("PartNumber")?)?;
        let md5 = hex::FromHex::from_hex(element.required("ETag")?.trim().trim_matches('"'))
            .map_err(|_| invalid_part(number, "has a different ETag"))?;
        let mut stated = Vec::new();
        for child in &element.children {
            // Some clients send empty elements for the algorithms that they do not use.
            if let Some(name) = child.name.strip_prefix("Checksum")
                && !child.text.trim().is_empty()
            {
                let algorithm = checksums::algorithm_named(name)?;
                let digest = checksums::decode(algorithm, &child.text)?;
                stated.push(Checksum {
                    algorithm,
                    digest,
                    is_composite: false,
                });
            }
        }
        Ok(NamedPart {
            number,
            md5,
            checksums: stated,
        })
    }
}

/// Creates the error for a part that a completion cannot use.
pub fn invalid_part(number: u16, reason: &str) -> S3Error {
    Code::InvalidPart.because(format!(
        "part {number} {reason}; compare the request with ListParts, or upload the part again"
    ))
}

/// A request to complete an upload.
#[derive(Debug)]
pub struct Completion {
    /// At least one part, in ascending order.
    parts: Vec<NamedPart>,
    size: Option<u64>,
    is_composite: Option<bool>,
    checksums: Vec<(ChecksumAlgorithm, Bytes)>,
}

impl Completion {
    /// Parses the headers and the body of a request.
    pub fn parse(headers: &HeaderMap, body: Option<Element>) -> Result<Completion, S3Error> {
        let elements = body.iter().flat_map(|body| body.all("Part"));
        let parts = elements.map(NamedPart::parse).collect::<Result<Vec<_>, _>>()?;
        if parts.is_empty() {
            return Err(Code::MalformedXML.because("the request must list at least one Part"));
        }
        if !parts.is_sorted_by(|a, b| a.number < b.number) {
            return Err(
                Code::InvalidPartOrder.because("list each part once, in ascending order of part numbers")
            );
        }
        let mut stated = Vec::new();
        for algorithm in checksums::ALGORITHMS {
            if let Some(text) = text_in(headers, checksums::header(algorithm)) {
                // Clients send a composite checksum with or without its part count.
                let text = text.strip_suffix(&format!("-{}", parts.len())).unwrap_or(text);
                stated.push((algorithm, checksums::decode(algorithm, text)?));
            }
        }
        Ok(Completion {
            parts,
            size: number_in(headers, "x-amz-mp-object-size")?,
            is_composite: requests_composite(headers)?,
            checksums: stated,
        })
    }

    /// Returns the numbers of the parts.
    pub fn numbers(&self) -> Vec<u16> {
        self.parts.iter().map(|part| part.number).collect()
    }

    /// Returns the MD5 of the MD5s of the parts.
    pub fn md5(&self) -> [u8; 16] {
        checksums::md5(&Vec::from_iter(self.parts.iter().flat_map(|part| part.md5)))
    }

    /// Compares the request with `stored`, which has the size and the record of each of
    /// [`Completion::numbers`]. Returns the checksum and the parts of the object. `requested` is the upload's
    /// [`requested_checksum`].
    pub fn verify(
        &self,
        requested: Option<&Checksum>,
        stored: &[(u64, &ObjectRecord)],
    ) -> Result<(Option<Checksum>, Vec<Part>), S3Error> {
        // Current SDKs send a checksum with each part even if the upload requested none. The object then gets
        // one too.
        let mut algorithms = stored
            .iter()
            .map(|(_, record)| Some(record.checksum.as_ref()?.algorithm));
        let first = algorithms.next().flatten();
        let common = first.filter(|first| algorithms.all(|other| other == Some(*first)));
        let mut parts = Vec::with_capacity(stored.len());
        for (named, &(size, record)) in self.parts.iter().zip(stored) {
            let number = named.number;
            let checksum = record.checksum.as_ref();
            if record.md5 != Some(named.md5) {
                return Err(invalid_part(number, "has a different ETag"));
            }
            if named.checksums.iter().any(|stated| Some(stated) != checksum) {
                return Err(invalid_part(number, "has a different checksum"));
            }
            if size < PART_BYTES_MIN && parts.len() + 1 < stored.len() {
                return Err(Code::EntityTooSmall.because(format!(
                    "part {number} has {size} bytes, but each part except the last needs at least 5 MiB"
                )));
            }
            let checksum = common
                .and(checksum)
                .map(|own| own.digest.clone())
                .unwrap_or_default();
            parts.push(Part {
                number,
                size,
                checksum,
            });
        }
        let size: u64 = parts.iter().map(|part| part.size).sum();
        if self.size.is_some_and(|stated| stated != size) {
            return Err(Code::InvalidRequest.because(format!(
                "the parts have {size} bytes, which differs from x-amz-mp-object-size"
            )));
        }
        let is_composite = requested.map(|kind| kind.is_composite).or(self.is_composite);
        let checksum = common.map(|algorithm| combined(algorithm, is_composite == Some(true), &parts));
        self.verify_checksum(checksum.as_ref())?;
        Ok((checksum, parts))
    }

    fn verify_checksum(&self, actual: Option<&Checksum>) -> Result<(), S3Error> {
        if self.is_composite.is_some() && self.is_composite != actual.map(|actual| actual.is_composite) {
            return Err(Code::BadDigest
                .because("x-amz-checksum-type must be the type with which the upload was created"));
        }
        for (algorithm, digest) in &self.checksums {
            let name = checksums::name(*algorithm);
            let Some(actual) = actual.filter(|actual| actual.algorithm == *algorithm) else {
                return Err(Code::InvalidRequest.because(format!(
                    "the parts have no {name} checksums; create the upload with that x-amz-checksum-algorithm"
                )));
            };
            if actual.digest != *digest {
                return Err(Code::BadDigest.because(format!("the {name} checksum does not match the parts; check the list of parts and the checksum type")));
            }
        }
        Ok(())
    }
}

/// Returns the checksum of an object. Only a CRC can cover the data without reading it again.
fn combined(algorithm: ChecksumAlgorithm, is_composite: bool, parts: &[Part]) -> Checksum {
    let crc = if is_composite { None } else { Crc::of(algorithm) };
    let digest = match crc {
        Some(crc) => crc.combine(parts),
        None => {
            let digests = Vec::from_iter(parts.iter().flat_map(|part| part.checksum.iter().copied()));
            checksums::digest_of(algorithm, &digests)
        }
    };
    Checksum {
        algorithm,
        digest,
        is_composite: crc.is_none(),
    }
}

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
///
/// The parts of a completed object are numbered by their position, even if the upload skipped numbers,
/// because clients read from 1 to the part count.
pub fn select_part(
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
            .text("Size", part.size)
            .part_checksum(checksum_of(record, part).as_ref())
            .close();
    }
    xml.close();
    Ok(())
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
fn number_in<T: std::str::FromStr>(headers: &HeaderMap, name: &str) -> Result<Option<T>, S3Error> {
    let number = text_in(headers, name).map(str::parse).transpose();
    number.map_err(|_| Code::InvalidArgument.because(format!("{name} must be a non-negative integer")))
}
