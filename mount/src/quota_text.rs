//! The text format of a directory's quota in the extended attribute [`ATTRIBUTE`].
//!
//! The value is a list such as `bytes=100GiB inodes=1000000`. An omitted limit, or `none`, means unlimited.
//! Reading the attribute returns the limits and the current usage.

use std::str::FromStr as _;

use bytesize::ByteSize;
use quorumfs_proto::quota::{Quota, QuotaLimits};

/// The extended attribute that holds a directory's quota. Only root may change it. It is not listed, so
/// copying tools skip it.
pub const ATTRIBUTE: &str = "user.quorumfs.quota";

/// Parses the limits in an attribute value. The error is a message for the user.
pub fn parse(value: &[u8]) -> Result<QuotaLimits, String> {
    let text = std::str::from_utf8(value).map_err(|_| "the quota is not text")?;
    let mut limits = QuotaLimits::default();
    let settings = text
        .split([' ', ',', '\n', '\0'])
        .filter(|setting| !setting.is_empty());
    let mut has_any = false;
    for setting in settings {
        let (key, value) = setting.split_once('=').unwrap_or((setting, ""));
        let limit = match (key, value) {
            (_, "none") => None,
            ("bytes", value) => Some(ByteSize::from_str(value).map_err(|_| invalid(setting))?.as_u64()),
            (_, value) => Some(value.parse().map_err(|_| invalid(setting))?),
        };
        match key {
            "bytes" => limits.bytes = limit,
            "inodes" => limits.inodes = limit,
            _ => return Err(invalid(setting)),
        }
        has_any = true;
    }
    if has_any { Ok(limits) } else { Err(invalid("")) }
}

fn invalid(setting: &str) -> String {
    format!("'{setting}' is not a quota limit; use the form bytes=100GiB inodes=1000000")
}

/// Returns the value of the attribute.
pub fn format(quota: &Quota) -> String {
    let limit = |limit: Option<u64>| limit.map_or(String::from("none"), |limit| limit.to_string());
    let QuotaLimits { bytes, inodes } = quota.limits;
    format!(
        "bytes={} inodes={} used_bytes={} used_inodes={}{}",
        limit(bytes),
        limit(inodes),
        quota.used.bytes,
        quota.used.inodes,
        if quota.is_counting { " counting" } else { "" }
    )
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::InodeNumber;
    use quorumfs_proto::quota::QuotaUse;

    use super::*;

    #[test]
    fn limits_are_read_as_people_write_them() {
        let limits = |bytes, inodes| Ok(QuotaLimits { bytes, inodes });
        assert_eq!(parse(b"bytes=1MiB inodes=10"), limits(Some(1 << 20), Some(10)));
        assert_eq!(parse(b"bytes=2000\n"), limits(Some(2000), None));
        assert_eq!(parse(b"inodes=0,bytes=none"), limits(None, Some(0)));
        for bad in [
            "",
            "10G",
            "bytes=much",
            "inodes=-1",
            "inodes=1k",
            "files=3",
            "bytes",
        ] {
            let error = parse(bad.as_bytes()).unwrap_err();
            assert!(error.contains("bytes=100GiB"), "{bad}: {error}");
        }
    }

    #[test]
    fn text_includes_usage() {
        let mut quota = Quota {
            directory: InodeNumber::ROOT,
            limits: parse(b"bytes=10").unwrap(),
            used: QuotaUse { bytes: 3, inodes: 2 },
            is_counting: false,
        };
        assert_eq!(format(&quota), "bytes=10 inodes=none used_bytes=3 used_inodes=2");
        quota.is_counting = true;
        assert!(format(&quota).ends_with(" counting"));
    }
}
