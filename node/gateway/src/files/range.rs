//! The `Range` header (RFC 9110, section 14): the requested bytes of a file.
//!
//! One range is served as 206. For several ranges, other units or an unparsable value, the response is the
//! entire file, as the RFC allows.
//!
//! No crate is used: `headers` 0.4 treats a suffix longer than the file as unsatisfiable and rejects
//! `BYTES=`, `http-range-header` also rejects leading zeros, and both reject positions beyond 64 bits; RFC
//! 9110 allows all of these.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selected {
    /// The entire file: 200.
    Whole,
    /// The bytes from `start` to `end` (exclusive), never empty: 206.
    Part { start: u64, end: u64 },
    /// The range is outside the file: 416.
    Unsatisfiable,
}

/// Selects the bytes of a file of `size_bytes` that `header` requests.
pub(crate) fn select(header: &str, size_bytes: u64) -> Selected {
    let Some((unit, ranges)) = header.split_once('=') else {
        return Selected::Whole;
    };
    if !unit.trim().eq_ignore_ascii_case("bytes") || ranges.contains(',') {
        return Selected::Whole;
    }
    let Some((first, last)) = ranges.trim().split_once('-') else {
        return Selected::Whole;
    };
    let (start, end) = match (position(first), position(last)) {
        (Some(start), None) if last.is_empty() => (start, size_bytes),
        (Some(start), Some(last)) if start <= last => (start, last.saturating_add(1).min(size_bytes)),
        // A suffix of an empty file is the entire file, which a 206 cannot express.
        (None, Some(1..)) if size_bytes == 0 => return Selected::Whole,
        (None, Some(suffix)) if first.is_empty() => (size_bytes.saturating_sub(suffix), size_bytes),
        _ => return Selected::Whole,
    };
    if start < size_bytes {
        Selected::Part { start, end }
    } else {
        Selected::Unsatisfiable
    }
}

fn position(text: &str) -> Option<u64> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    // A position that does not fit into a u64 is after the end of every file.
    is_number.then(|| text.parse().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::Selected::{Part, Unsatisfiable, Whole};
    use super::*;

    #[test]
    fn ranges_are_cut_to_the_file() {
        for (header, size, expected) in [
            ("bytes=0-0", 10, Part { start: 0, end: 1 }),
            ("bytes=2-5", 10, Part { start: 2, end: 6 }),
            ("BYTES=2-", 10, Part { start: 2, end: 10 }),
            ("bytes=9-99999999999999999999999", 10, Part { start: 9, end: 10 }),
            ("bytes=0-18446744073709551615", 10, Part { start: 0, end: 10 }),
            ("bytes=10-", 10, Unsatisfiable),
            ("bytes=0-", 0, Unsatisfiable),
            ("bytes=-3", 10, Part { start: 7, end: 10 }),
            ("bytes=-30", 10, Part { start: 0, end: 10 }),
            ("bytes=-0", 10, Unsatisfiable),
            ("bytes=-3", 0, Whole),
        ] {
            assert_eq!(select(header, size), expected, "{header} of {size}");
        }
    }

    #[test]
    fn unsupported_ranges_are_ignored() {
        for header in [
            "",
            "bytes",
            "bytes=",
            "bytes=-",
            "bytes=5-2",
            "bytes=a-b",
            "bytes=+1-2",
            "bytes=0-1,4-5",
            "lines=0-1",
        ] {
            assert_eq!(select(header, 10), Whole, "{header}");
        }
    }
}
